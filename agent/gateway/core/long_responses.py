"""Makes responses that list every model in small parts, so that requests for inference run in between."""

import asyncio
from collections.abc import AsyncIterator, Iterable
from itertools import islice
from typing import Any, TypeVar

import orjson
from aiohttp import web

from agent.logic.serving.plain_output_conversion import JSON

AT_ONCE = 32
"""Models in one part; each takes some tens of microseconds."""
WHOLE_BYTES_MAX = 256 << 10
"""Longer responses are sent while they are made, without ``Content-Length``."""

T = TypeVar("T")


async def in_turns(items: Iterable[T]) -> AsyncIterator[list[T]]:
    """Yield some items at a time, and let other tasks run after each part; ``items`` must not change meanwhile."""
    rest = iter(items)
    while some := list(islice(rest, AT_ONCE)):
        yield some
        await asyncio.sleep(0)


async def json_list(parts: AsyncIterator[list[Any]], before: bytes = b"", after: bytes = b"") -> web.Response:
    """Return a response with all parts as one JSON array, between two pieces of JSON text."""

    async def pieces() -> AsyncIterator[bytes]:
        yield before + b"["
        comma = b""
        async for some in parts:
            if some:
                yield comma + orjson.dumps(some)[1:-1]
                comma = b","
        yield b"]" + after

    return await long_response(pieces(), JSON)


async def long_response(pieces: AsyncIterator[bytes], content_type: str) -> web.Response:
    """Return a response whose body is all pieces."""
    first = bytearray()

    async def all_pieces() -> AsyncIterator[bytes]:
        yield bytes(first)
        async for piece in pieces:
            yield piece

    headers = {"Content-Type": content_type}
    async for piece in pieces:
        first += piece
        if len(first) > WHOLE_BYTES_MAX:
            return web.Response(body=all_pieces(), headers=headers)
    return web.Response(body=bytes(first), headers=headers)
