"""Keeps a client waiting for an answer that may take hours.

Unlike ``response_keepalive``, this leaves the status and the body as they are, so it also suits files, and routes whose
clients expect a late error to have its status.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final

from aiohttp import HttpVersion11, web

INTERIM_S: Final = 120.0
"""Well below the shortest time that a command waits for such an answer."""


@asynccontextmanager
async def keeping_client_waiting(request: web.Request) -> AsyncIterator[None]:
    """Send interim responses during the block, so that the client's time limit only finds an agent that hangs.

    The block must end by itself when its work stalls, and must not begin the response. The status is 100, because
    ``http.client`` takes every other one for the final response.
    """

    async def send() -> None:
        with suppress(ConnectionError):
            while request.version >= HttpVersion11:
                await asyncio.sleep(INTERIM_S)
                await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
                request.writer.output_size = 0  # or aiohttp would refuse to send an error after this

    sending = asyncio.create_task(send())
    try:
        yield
    finally:
        sending.cancel()
