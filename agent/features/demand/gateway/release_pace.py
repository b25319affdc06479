"""Lets the requests that have waited for a load go a few at a time; all at once would overfill the new copy's queue."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, suppress
from typing import Final
from weakref import WeakValueDictionary

AT_ONCE: Final = 8
"""Half of the connections that lead to a site through a relay."""
TURN_S_MAX: Final = 3.0
"""A long answer does not hold up the others for longer."""


class ReleasePace:
    """One line for each model."""

    def __init__(self) -> None:
        self._lines: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    @asynccontextmanager
    async def turn(self, model: str, wait_s_max: float) -> AsyncIterator[None]:
        """Wait for a turn; after ``wait_s_max``, the request goes without one."""
        line = self._lines.setdefault(model, asyncio.Semaphore(AT_ONCE))
        with ExitStack() as held:
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s_max):
                    await line.acquire()
                held.callback(line.release)
                held.callback(asyncio.get_running_loop().call_later(TURN_S_MAX, held.close).cancel)
            yield
