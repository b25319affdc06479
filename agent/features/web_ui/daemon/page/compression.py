"""Compresses what the web UI sends more than once; over a slow link that is most of the waiting."""

import gzip
from collections.abc import Mapping

from aiohttp import web

BYTES_MIN = 2048
"""Less fits into two packets anyway."""
LEVEL = 1
"""A tenth of the time of the best level for nine tenths of its effect."""


def packed(body: bytes) -> bytes:
    """The compressed body; empty if it is not worth it."""
    return gzip.compress(body, LEVEL, mtime=0) if len(body) >= BYTES_MIN else b""


def response(
    request: web.Request, body: bytes, compressed: bytes, headers: Mapping[str, str], status: int = 200
) -> web.Response:
    """The response with the compressed body, if there is one and the browser takes it (RFC 9110, section 12.5.3)."""
    if compressed and "gzip" in request.headers.get("Accept-Encoding", ""):
        more = {**headers, "Content-Encoding": "gzip", "Vary": "Accept-Encoding"}
        return web.Response(body=compressed, headers=more, status=status)
    return web.Response(body=body, headers=headers, status=status)
