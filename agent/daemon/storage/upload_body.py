"""Reads the body of an upload to the admin socket; a large one outside the event loop.

aiohttp would copy each byte three times on the loop, in buffers that this process maps and unmaps one by one.
"""

import asyncio
import select
import socket
from collections.abc import AsyncGenerator
from typing import Final

from aiohttp import hdrs, web

from agent.foundation.errors import Malformed

DIRECT_BYTES_MIN: Final = 8 << 20
"""A smaller body is not worth the connection, which cannot be used again afterwards."""
PIECE_BYTES: Final = 2 << 20
WAIT_MS_MAX: Final = 500
"""A thread waits no longer for a silent client, so that the upload can be cancelled."""


def _is_read_directly(request: web.Request, size: int) -> bool:
    is_plain = request.get_extra_info("ssl_object") is None and hdrs.CONTENT_ENCODING not in request.headers
    return is_plain and size >= DIRECT_BYTES_MIN


async def read_upload(request: web.Request, size: int) -> AsyncGenerator[bytes | memoryview]:
    """Yield the body in pieces, each valid until the next; ``Malformed`` if it breaks off, never a shorter blob."""
    received = 0
    pieces = _read_directly(request, size) if _is_read_directly(request, size) else request.content.iter_any()
    try:
        async for piece in pieces:
            received += len(piece)
            yield piece
    except (web.RequestPayloadError, ConnectionError) as error:
        raise Malformed("the upload broke off", why=f"{received:,} of {size:,} bytes") from error
    finally:
        if isinstance(pieces, AsyncGenerator):
            await pieces.aclose()
    if received != size:
        raise Malformed("the upload broke off", why=f"{received:,} of {size:,} bytes")


async def _read_directly(request: web.Request, size: int) -> AsyncGenerator[bytes | memoryview]:
    transport = request.transport
    if transport is None:
        raise ConnectionResetError
    # Nothing is awaited from here to the pause, so aiohttp has read no more than this.
    start = b"".join(iter(request.content.read_nowait, b""))
    transport.pause_reading()
    left, buffer = size - len(start), memoryview(bytearray(PIECE_BYTES))
    try:
        yield start
        while left:
            # The thread has a descriptor of its own, which stays valid if this task is cancelled.
            count = await asyncio.to_thread(_fill, transport.get_extra_info("socket").dup(), buffer[:left])
            left -= count
            yield buffer[:count]
    finally:
        request.protocol.close()  # its parser has lost its place; the response is still sent
        if left:
            transport.resume_reading()  # a client reads the error only when it has sent all
        else:
            request.content.feed_eof()


def _fill(connection: socket.socket, buffer: memoryview) -> int:
    """Read until the buffer is full or the client pauses; return the number of bytes. Closes ``connection``."""
    filled, readable = 0, select.poll()
    with connection:
        readable.register(connection, select.POLLIN)
        while filled < len(buffer) and readable.poll(WAIT_MS_MAX):
            if not (count := connection.recv_into(buffer[filled:])):
                raise ConnectionResetError
            filled += count
    return filled
