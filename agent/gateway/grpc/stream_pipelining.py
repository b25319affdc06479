"""Reads the requests of a gRPC stream while earlier ones are being answered.

Requests are answered in order, so a request that has arrived may wait for those before it. When the site stops, all
requests that have arrived are answered, and then the stream ends.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Any

from agent.gateway.core.shutdown import Shutdown


class _ReadAhead:
    """Requests that have arrived and are not answered yet."""

    def __init__(self, bytes_max: int) -> None:
        self.waiting: deque[Any] = deque()
        self.is_over = self.is_cut = False
        """``is_over``: no more requests will arrive; ``is_cut``: because reading was stopped."""
        self.changed = asyncio.Event()
        """Set when a request has arrived or no more will."""
        self._bytes_max, self._bytes = bytes_max, 0
        self._has_room = asyncio.Event()

    async def read(self, requests: AsyncIterator[Any]) -> None:
        """Receive requests while there is room."""
        try:
            async for request in requests:
                self.waiting.append(request)
                self._bytes += request.ByteSize()
                self.changed.set()
                while self._bytes >= self._bytes_max:
                    self._has_room.clear()
                    await self._has_room.wait()
        except asyncio.CancelledError:
            self.is_cut = True
            raise
        finally:
            self.is_over = True
            self.changed.set()

    def take(self) -> Any:
        """Remove the first request and return it."""
        request = self.waiting.popleft()
        self._bytes -= request.ByteSize()
        self._has_room.set()
        return request


async def received(requests: AsyncIterator[Any], shutdown: Shutdown, ahead_bytes_max: int) -> AsyncGenerator[Any, None]:
    """Yield the requests of a stream.

    Args:
        requests: the library's iterator, which reads one message at each step.
        shutdown: waits until the requests that have arrived are answered.
        ahead_bytes_max: reading pauses while requests of so many bytes wait.

    Raises:
        Busy: the site is stopping, and all requests that had arrived are answered.
    """
    ahead = _ReadAhead(ahead_bytes_max)
    reader = asyncio.create_task(ahead.read(requests))
    refusing = asyncio.create_task(shutdown.refusing.wait())
    refusing.add_done_callback(lambda _: reader.cancel())
    try:
        while True:
            ahead.changed.clear()
            if ahead.waiting:
                with shutdown.request(has_begun=True):
                    while ahead.waiting:
                        yield ahead.take()
            elif ahead.is_cut:
                raise shutdown.refusal()
            elif ahead.is_over:
                return
            else:
                await ahead.changed.wait()
    finally:
        refusing.cancel()  # and with it the reader
        await asyncio.gather(reader, refusing, return_exceptions=True)
