"""Shows the catalog's documents, current and former."""

import base64
from collections.abc import Callable, Iterable, Mapping

from aiohttp import web

from agent.daemon.api.json_bodies import answer
from agent.daemon.api.logins import LOGIN
from agent.daemon.api.roles import LoginRoute
from agent.daemon.core.store_queries import read_rows
from agent.drivers.database.store import Store
from agent.foundation.errors import NotFound, Refused, UsageError
from agent.foundation.letter_case import suggest_other_case
from agent.logic.catalog.catalog import Catalog
from agent.logic.catalog.history import TABLE
from agent.logic.identity.publishers import names_by_key
from agent.logic.site.mesh.removed_keys import RemovedKeys
from agent.wire.answers.catalog import DocumentHistory, DocumentRow, Documents
from agent.wire.catalog_documents import Document, Key
from agent.wire.documents.applied_file import FILE
from agent.wire.documents.kinds import FILE_KINDS, KINDS, key_of
from agent.wire.documents.publisher import KEY_CLAIM, PUBLISHER
from agent.wire.documents.shared_dataset import DATASET
from agent.wire.messagepack_codec import unpack

KINDS_FOR_EVERY_LOGIN = frozenset(
    {"model", "deployment", "fallback", "stream", "policy", "application", "job", DATASET, FILE}
    | {"submitter", "reviewer", "review", PUBLISHER, KEY_CLAIM}
)
"""Publishing and training need these. The others have settings, or the hashes of tokens."""


class AdminCatalog:
    """Reads one site's catalog."""

    def __init__(self, catalog: Catalog, store: Store, admin_names: Callable[[], Mapping[bytes, str]] = dict) -> None:
        self._catalog, self._store, self._admin_names = catalog, store, admin_names

    def _named_rows(self, documents: Iterable[tuple[Key, Document]]) -> list[DocumentRow]:
        names = {**names_by_key(self._catalog), **self._admin_names()}
        rows = []
        for key, document in documents:
            row = _row(key, document)
            if name := names.get(document.author):
                row.author_name = name
            rows.append(row)
        return rows

    def documents(self, kind: str, name: str) -> list[DocumentRow]:
        """The newest document of each key; empty texts match all."""
        keyed = ((key_of(entry.body), entry.document) for entry in self._catalog)
        return self._named_rows(
            (key, document) for key, document in keyed if kind in ("", key.kind) and name in ("", key.name)
        )

    async def history(self, key: Key) -> list[DocumentRow]:
        """Former versions of the document that this site knows, newest first.

        Raises:
            NotFound: there is no such document.
        """
        present = self._catalog.get(key)
        if present is None:
            keys = (key_of(entry.body) for entry in self._catalog)
            mend = suggest_other_case(key.name, (other.name for other in keys if other.kind == key.kind))
            raise NotFound(f"there is no {key.kind} {key.name!r}", mend=mend or "atoll get shows all")
        query = f"SELECT document FROM {TABLE} WHERE kind = ? AND name = ?"  # noqa: S608 - constant
        rows = await read_rows(self._store, query, key.kind, key.name)
        documents = [unpack(Document, row["document"]) for row in rows]
        documents.sort(key=lambda document: document.stamp, reverse=True)
        return self._named_rows((key, document) for document in (present.document, *documents))

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def show(request: web.Request) -> web.Response:
            kind = request.query.get("kind", "")
            _check_kind(kind, "", *KINDS)
            rows = self.documents(kind, request.query.get("name", ""))
            return answer(Documents(documents=[row for row in rows if _may_read(row.kind)]))

        async def history(request: web.Request) -> web.Response:
            kind, name = request.query.get("kind", ""), request.query.get("name", "")
            _check_kind(kind, *KINDS)
            return answer(DocumentHistory(history=await self.history(Key(kind, name))))

        return [
            LoginRoute("viewer", web.get("/1/documents", show)),
            LoginRoute("viewer", web.get("/1/documents/history", history)),
        ]


def orphan_routes(removed: RemovedKeys) -> list[web.RouteDef]:
    """The route that lists the documents of removed keys, in the catalog or not."""

    async def show(_: web.Request) -> web.Response:
        found = (*removed.orphans, *((entry.document, entry.body) for entry in removed.without_signer()))
        return answer(Documents(documents=[_row(key_of(body), document) for document, body in found]))

    return [LoginRoute("admin", web.get("/1/documents/orphans", show))]


def _row(key: Key, document: Document) -> DocumentRow:
    return DocumentRow(
        kind=key.kind,
        name=key.name,
        wall_ms=document.stamp.wall_ms,
        count=document.stamp.count,
        author=document.author.hex(),
        body=base64.b64encode(document.body).decode(),
        signature=document.signature.hex(),
    )


def _may_read(kind: str) -> bool:
    login = LOGIN.get()
    return login is None or login.is_admin or kind in KINDS_FOR_EVERY_LOGIN


def _check_kind(kind: str, *known: str) -> None:
    if kind in KINDS and not _may_read(kind):
        raise Refused(f"from another machine, only admins may read resources of the kind {kind}", mend="ask an admin")
    if kind not in known:
        raise UsageError(f"kind: {kind!r:.80} is unknown", why=f"known: {', '.join(FILE_KINDS)}")
