"""Makes a burst of new connections to one site in turns. All at once would time out, or be dropped as a flood."""

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass
from typing import Final, TypeVar

from agent.drivers.system.clock import monotonic_s

STALLED_S: Final = 10.0
"""A burst keeps both sites so busy that single attempts time out. It fails once none has succeeded for this long."""

T = TypeVar("T")


@dataclass(slots=True)
class _Dials:
    places: asyncio.Semaphore
    progress_at: float
    callers: int = 0
    is_burst: bool = False

    @property
    def is_stalled(self) -> bool:
        return monotonic_s() - self.progress_at > STALLED_S


class DialQueue:
    """The connections that are being made, by destination. Callers limit their number and their wait."""

    def __init__(self, dials_max: int) -> None:
        self._dials_max = dials_max
        self._dials: dict[Hashable, _Dials] = {}

    async def run(self, destination: Hashable, connect: Callable[[], Awaitable[T]]) -> T:
        """Wait for a turn, and return what ``connect`` returns.

        Raises:
            TimeoutError: there was no connection in time.
        """
        dials = self._dials.get(destination)
        if dials is None or dials.is_stalled:
            dials = _Dials(asyncio.Semaphore(self._dials_max), monotonic_s())
            self._dials[destination] = dials
        dials.callers += 1
        dials.is_burst |= dials.callers > self._dials_max
        try:
            async with dials.places:
                return await _keep_trying(dials, connect)
        finally:
            dials.callers -= 1
            if not dials.callers and self._dials.get(destination) is dials:
                del self._dials[destination]


async def _keep_trying(dials: _Dials, connect: Callable[[], Awaitable[T]]) -> T:
    while not dials.is_stalled:
        try:
            connection = await connect()
        except TimeoutError:
            if not dials.is_burst:
                raise
        else:
            dials.progress_at = monotonic_s()
            return connection
    raise TimeoutError
