"""Orphans: documents that this site took while their key could sign, and that nobody took over when it was removed.

A site cannot prove to others that such a document is older than the removal, so it passes on none, and what an orphan
grants is void. What it forbids stays forbidden at this site, until an admin signs a newer document of that name.
"""

from collections.abc import Iterator
from typing import TypeVar

from agent.foundation.database_write_requests import Delete, Put
from agent.logic.catalog.document_lifetime import is_withdrawn, withdrawn
from agent.wire.catalog_documents import Body, Document, Key
from agent.wire.documents.kinds import key_of, kind_of
from agent.wire.messagepack_codec import pack

B = TypeVar("B", bound=Body)


class Orphans:
    """The newest orphan of each name; there are at most as many as the catalog once held."""

    def __init__(self) -> None:
        """Start without any."""
        self._found: dict[Key, tuple[Document, Body]] = {}

    def __iter__(self) -> Iterator[tuple[Document, Body]]:
        """Iterate over the documents with their bodies."""
        return iter(self._found.values())

    def of_kind(self, kind: type[B]) -> list[tuple[Document, B]]:
        """Return those of one kind."""
        return [(document, body) for document, body in self if isinstance(body, kind)]

    def add(self, document: Document, body: Body) -> None:
        """Remember a document whose key was removed."""
        known = self._found.get(key_of(body))
        if known is None or known[0].stamp < document.stamp:
            self._found[key_of(body)] = document, body

    def limited(self, document: Document, body: Body) -> Body:
        """Return the body as it counts here.

        A valid document that an orphan has ended or replaced must not come back.
        """
        known = self._found.get(key_of(body)) if self._found else None
        if known is None or known[0].stamp <= document.stamp or known[1] == body:
            return body
        # A new token in the place of an old one revokes that, too.
        effect = kind_of(body).effect
        is_ended = effect == "grants" or (effect == "runs" and is_withdrawn(known[1]))
        return withdrawn(body) if is_ended else body

    def valid_arrived(self, document: Document, body: Body) -> list[Put | Delete]:
        """Forget the orphan that a valid document replaces; return the rows to change.

        An older document takes the orphan's row, so the orphan gets another. Earlier releases ignore that row.
        """
        key = key_of(body)
        if (known := self._found.get(key)) is None:
            return []
        kind = f"orphan {key.kind}"
        if document.stamp < known[0].stamp:
            return [Put("documents", {"kind": kind, "name": key.name, "document": pack(known[0])})]
        del self._found[key]
        return [Delete("documents", (kind, key.name))]
