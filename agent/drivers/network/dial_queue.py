"""Makes a burst of new connections to one site in turns. All at once would time out, or be dropped as a flood."""

import asyncio
from collections.abc import AsyncIterator, Hashable
from contextlib import asynccontextmanager
from dataclasses import dataclass


@dataclass(slots=True)
class _Dials:
    places: asyncio.Semaphore
    callers: int = 0


class DialQueue:
    """The connections that are being made, by destination. Callers limit their number and their wait."""

    def __init__(self, dials_max: int) -> None:
        self._dials_max = dials_max
        self._dials: dict[Hashable, _Dials] = {}

    @asynccontextmanager
    async def turn(self, destination: Hashable) -> AsyncIterator[None]:
        """Wait for a turn. If connecting fails, all that wait try at once, so that none learns of an outage late."""
        if destination not in self._dials:
            self._dials[destination] = _Dials(asyncio.Semaphore(self._dials_max))
        dials = self._dials[destination]
        dials.callers += 1
        try:
            async with dials.places:
                yield
        except Exception:
            if self._dials.get(destination) is dials:
                del self._dials[destination]
                for _ in range(dials.callers):
                    dials.places.release()
            raise
        finally:
            dials.callers -= 1
            if not dials.callers and self._dials.get(destination) is dials:
                del self._dials[destination]
