"""Delays uploads as ``agent.logic.distribution.upload_rate_limit`` decides."""

import asyncio
from math import inf

from agent.foundation.ids import SiteId
from agent.logic.distribution.upload_rate_limit import UploadRateLimit


class UploadQueue:
    """Delays chunks so that uploads stay within their rate limit."""

    def __init__(self, bytes_per_s: float) -> None:
        """Needs a running loop when it is used."""
        self._limit: UploadRateLimit[asyncio.Future[None]] = UploadRateLimit(bytes_per_s)
        self._timer: asyncio.TimerHandle | None = None

    async def turn(self, receiver: SiteId, size: int) -> None:
        """Return when ``size`` bytes may go to ``receiver``; ``Busy`` if that would take long."""
        mine: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._limit.ask(receiver, size, mine)
        self._release()
        await mine

    def _release(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        loop = asyncio.get_running_loop()
        for waiter in self._limit.ready(loop.time()):
            if not waiter.done():  # else the receiver has hung up, and its share stays unused
                waiter.set_result(None)
        wake_at = self._limit.wake_at()
        self._timer = loop.call_at(wake_at, self._release) if wake_at < inf else None
