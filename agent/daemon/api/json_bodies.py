"""JSON bodies of the admin API's requests and responses."""

from collections.abc import Collection, Mapping
from typing import Any

import orjson
from aiohttp import web

from agent.daemon.api.data_provenance import encode
from agent.foundation.errors import UsageError
from agent.foundation.ids import ID_BYTES, Digest

Json = dict[str, Any]


async def read_object(request: web.Request, known: Collection[str] | None = None) -> Mapping[str, Any]:
    """The request's body, a JSON object with no other keys than ``known``.

    The server bounds its length (``agent.daemon.api.http_server.BODY_BYTES_MAX``).

    Raises:
        UsageError: it is no JSON object, or has another key.
    """
    try:
        value = orjson.loads(await request.read())
    except orjson.JSONDecodeError as error:
        raise UsageError("the request's body is not JSON", why=str(error)) from None
    if not isinstance(value, dict):
        raise UsageError("the request's body is not a JSON object")
    if known is not None and (unknown := sorted(set(value) - set(known))):
        raise UsageError(f"unknown key {unknown[0]!r:.80}", why=f"known: {', '.join(sorted(known))}")
    return value


def read_hex(given: object, length: int, key: str) -> bytes:
    """The ``length`` bytes that a request gives in hexadecimal as ``key``.

    Raises:
        UsageError: it is anything else.
    """
    try:
        found = bytes.fromhex(given) if isinstance(given, str) else b""
    except ValueError:
        found = b""
    if len(found) != length:
        raise UsageError(f"{key}: expected {2 * length} hexadecimal digits")
    return found


def read_digest(given: object) -> Digest:
    """A blob's digest in a body; raises as ``read_hex``."""
    return Digest(read_hex(given, ID_BYTES, "digest"))


def answer(value: Mapping[str, Any], status: int = 200) -> web.Response:
    """The answer with a JSON body."""
    return web.Response(body=encode(value), status=status, content_type="application/json")
