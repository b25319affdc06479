"""Makes a burst of new connections to one site in turns. All at once would time out, or be dropped as a flood."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass
from typing import Final, TypeVar

from agent.drivers.system.clock import monotonic_s

STALLED_S: Final = 20.0
"""The time limit within a burst, which keeps both sites busy. Giving handshakes up sooner would only add to that."""

T = TypeVar("T")


@dataclass(slots=True)
class _Dials:
    places: asyncio.Semaphore
    progress_at: float
    stalled_s: float
    callers: int = 0
    is_burst: bool = False

    @property
    def is_stalled(self) -> bool:
        return monotonic_s() - self.progress_at > self.stalled_s


class DialQueue:
    """The connections that are being made, by destination. Callers limit their number and their wait."""

    def __init__(self, dials_max: int) -> None:
        self._dials_max = dials_max
        self._dials: dict[Hashable, _Dials] = {}

    async def run(self, destination: Hashable, connect: Callable[[], Awaitable[T]], limit_s: float) -> T:
        """Wait for a turn, and return what ``connect`` returns; outside a burst, that may take ``limit_s``.

        Raises:
            TimeoutError: there was no connection in time.
        """
        dials = self._dials.get(destination)
        if dials is None or dials.is_stalled:
            dials = _Dials(asyncio.Semaphore(self._dials_max), monotonic_s(), max(STALLED_S, limit_s))
            self._dials[destination] = dials
        dials.callers += 1
        dials.is_burst |= dials.callers > self._dials_max
        try:
            async with dials.places:
                return await _connect(dials, connect, limit_s)
        finally:
            dials.callers -= 1
            if not dials.callers and self._dials.get(destination) is dials:
                del self._dials[destination]


async def _connect(dials: _Dials, connect: Callable[[], Awaitable[T]], limit_s: float) -> T:
    if dials.is_stalled:
        raise TimeoutError
    loop = asyncio.get_running_loop()
    limit = asyncio.timeout(dials.stalled_s)

    def end_unless_burst() -> None:
        if not (dials.is_burst or limit.expired()):
            limit.reschedule(loop.time())

    progress_at = dials.progress_at
    timer = loop.call_later(limit_s, end_unless_burst)
    try:
        async with limit:
            connection = await connect()
    except TimeoutError:
        if dials.progress_at == progress_at:  # no other has succeeded meanwhile, so those that wait fail too
            dials.progress_at = -math.inf
        raise
    finally:
        timer.cancel()
    dials.progress_at = monotonic_s()
    return connection
