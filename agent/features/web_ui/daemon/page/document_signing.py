"""Signs the documents that the web UI drafts, with the site's own admin key or an admin's key in the browser.

======  ==============  =====================================================================
POST    /sign           ``{"bodies": [base64]}`` -> ``{"results"}``; only after ``atoll ui``
POST    /sign/prepare   ``{"bodies", "admin": hex}`` -> ``{"unsigned": [base64]}``, the bytes to sign
POST    /sign/submit    ``{"documents": [{"unsigned", "signature": hex}]}`` -> ``{"results"}``
======  ==============  =====================================================================

A body is ``wire.documents.kinds.BODIES.pack(...)``. Whatever the browser sends, the site checks the signature as
it does for every document. The browser signs no version of the agent: every site installs that for root, and a page is
only as honest as the site that serves it. So the page names the command, which checks what it signs.
"""

import base64
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol, TypeVar

from aiohttp import web
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.daemon.api.json_bodies import answer, read_hex, read_object
from agent.daemon.api.roles import PageRoute
from agent.drivers.system import keystore
from agent.features.web_ui.daemon.page.server import SESSION
from agent.features.web_ui.logic.answers import UnsignedDocuments
from agent.foundation.errors import Refused, UsageError
from agent.foundation.ids import ID_BYTES
from agent.logic.identity.document_signing import sign_packed
from agent.wire.answers.catalog import SubmittedDocument, SubmittedDocuments
from agent.wire.catalog_documents import Document, Stamp, Unsigned
from agent.wire.documents.kinds import BODIES, kind_of
from agent.wire.limits import DOCUMENT_BYTES_MAX
from agent.wire.messagepack_codec import pack, unpack

DOCUMENTS_MAX = 16
"""One action on the page changes a few documents at most."""
UNSIGNED_BYTES_MAX = DOCUMENT_BYTES_MAX + 128
SIGNATURE_BYTES = 64

T = TypeVar("T")


def own_key(request: web.Request, path: Path) -> Ed25519PrivateKey:
    """The site's own admin key, for somebody who could also use it on the command line.

    Raises:
        Refused: the session did not begin with ``atoll ui``.
        ConfigError: there is no such key here.
    """
    if not request[SESSION].is_local:
        raise Refused("this site's admin key signs only for people who ran `atoll ui`", mend="sign with your own key")
    return keystore.load_admin(path)


class DocumentOperations(Protocol):
    """What the daemon does with documents."""

    def stamp(self) -> Stamp:
        """A stamp newer than every document that is known."""
        ...

    async def submit(self, documents: Sequence[bytes]) -> list[SubmittedDocument]:
        """Take signed documents; one result for each."""
        ...


def routes(operations: DocumentOperations, admin_key: Path) -> list[web.RouteDef]:
    """Routes of this module; ``admin_key`` is the site's own, if it has one."""

    async def sign(request: web.Request) -> web.Response:
        key = own_key(request, admin_key)
        bodies = _listed(await read_object(request), "bodies", _decoded)
        return await submitted(
            [sign_packed(key, stamp, body) for stamp, body in zip(stamps(len(bodies)), bodies, strict=True)]
        )

    async def prepare(request: web.Request) -> web.Response:
        given = await read_object(request)
        bodies = _listed(given, "bodies", _for_browser)
        author = read_hex(given.get("admin"), ID_BYTES, "admin")
        unsigned = [Unsigned(stamp, author, body) for stamp, body in zip(stamps(len(bodies)), bodies, strict=True)]
        return answer(UnsignedDocuments(unsigned=[base64.b64encode(pack(draft)).decode() for draft in unsigned]))

    async def submit(request: web.Request) -> web.Response:
        return await submitted(_listed(await read_object(request), "documents", _signed))

    def stamps(count: int) -> list[Stamp]:
        first = operations.stamp()
        return [Stamp(first.wall_ms, first.count + index) for index in range(count)]

    async def submitted(documents: Sequence[Document]) -> web.Response:
        results = await operations.submit([pack(document) for document in documents])
        for row in results:
            if not row.accepted:
                raise Refused(
                    f"the site did not accept {row.kind} {row.name}",
                    why=row.reason,
                    mend="somebody may have changed it at the same time: check, then try again",
                )
        return answer(SubmittedDocuments(results=results))

    return [
        web.post("/sign", sign),
        PageRoute("reviewer", web.post("/sign/prepare", prepare)),
        PageRoute("reviewer", web.post("/sign/submit", submit)),
    ]


def _listed(body: Mapping[str, Any], key: str, read: Callable[[object], T]) -> list[T]:
    given = body.get(key)
    if not isinstance(given, list) or not 0 < len(given) <= DOCUMENTS_MAX:
        raise UsageError(f"{key}: expected a list of 1 to {DOCUMENTS_MAX}")
    return [read(text) for text in given]


def _decoded(given: object) -> bytes:
    try:
        data = base64.b64decode(given, validate=True) if isinstance(given, str) else b""
    except ValueError:
        data = b""
    if not 0 < len(data) <= UNSIGNED_BYTES_MAX:
        raise UsageError("expected a resource in base64")
    return data


def _for_browser(given: object) -> bytes:
    body = _decoded(given)
    if kind_of(BODIES.unpack(body, DOCUMENT_BYTES_MAX)).signer == "admin without browser":
        raise Refused(
            "browsers do not sign versions of the agent",
            why="a page cannot prove which version it shows",
            mend="use the command: atoll upgrade --help",
        )
    return body


def _signed(given: object) -> Document:
    if not isinstance(given, dict):
        raise UsageError("documents: expected objects with unsigned and signature")
    part = unpack(Unsigned, _decoded(given.get("unsigned")), UNSIGNED_BYTES_MAX)
    signature = read_hex(given.get("signature"), SIGNATURE_BYTES, "signature")
    return Document(part.stamp, part.author, part.body, signature)
