"""Copies the encrypted bytes of connections that this site relays, within ``[relay] bytes_per_s``.

The sites that send share that rate equally, however many connections each has.
"""

import asyncio
import contextlib
import socket
from collections.abc import Callable
from typing import Final

from agent.foundation.errors import Busy
from agent.foundation.ids import SiteId
from agent.gateway.core.upload_queue import UploadQueue
from agent.wire.gateway_control_messages import RelayEnded, RelayStarted

PIECE_BYTES: Final = 256 << 10
LIMITED_PIECE_BYTES: Final = 16 << 10
"""Size of a piece under a rate limit: small, so that a short request does not wait long behind other pieces."""
LIMITED_BUFFER_BYTES: Final = 64 << 10
"""Receive buffer under a rate limit. With a large buffer, the sender would see no progress and give up."""
LINGER_S: Final = 10.0
"""Time for one direction to finish after the other has ended."""


class RelayCopying:
    """The relayed connections of one site."""

    def __init__(self, bytes_per_s: float, ended: Callable[[RelayEnded], None]) -> None:
        """``bytes_per_s`` 0: no limit."""
        self._queue = UploadQueue(bytes_per_s) if bytes_per_s else None
        self._ended = ended
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self, message: RelayStarted, near: socket.socket, far: socket.socket) -> None:
        """Copy between the sockets of a caller and its target until they end."""
        task = asyncio.create_task(self._relay(message, near, far))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def close(self) -> None:
        """End all connections."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _relay(self, message: RelayStarted, near: socket.socket, far: socket.socket) -> None:
        sent = {message.caller: 0, message.site: 0}
        copies = [
            asyncio.create_task(self._copy(message.caller, near, far, sent)),
            asyncio.create_task(self._copy(message.site, far, near, sent)),
        ]
        with near, far:
            try:
                done, others = await asyncio.wait(copies, return_when=asyncio.FIRST_COMPLETED)
                if others and all(task.result() for task in done):
                    await asyncio.wait(others, timeout=LINGER_S)
            finally:
                for copy in copies:
                    copy.cancel()
                await asyncio.gather(*copies, return_exceptions=True)
                self._ended(RelayEnded(message.number, *sent.values()))

    async def _copy(
        self, sender: SiteId, source: socket.socket, target: socket.socket, sent: dict[SiteId, int]
    ) -> bool:
        """Copy one direction; return whether it has ended in order."""
        loop, queue = asyncio.get_running_loop(), self._queue
        with contextlib.suppress(OSError, Busy):
            if queue is not None:
                source.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, LIMITED_BUFFER_BYTES)
            size = PIECE_BYTES if queue is None else LIMITED_PIECE_BYTES
            while data := await loop.sock_recv(source, size):
                if queue is not None:
                    await queue.turn(sender, len(data))
                await loop.sock_sendall(target, data)
                sent[sender] += len(data)
            target.shutdown(socket.SHUT_WR)
            return True
        return False
