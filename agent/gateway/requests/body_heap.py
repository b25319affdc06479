"""Keeps the freed memory of large bodies on the heap while more of them come.

Memory that has been returned to the system is cleared and mapped again page by page, which takes several times as long
as reading a body into it.
"""

import asyncio

from agent.drivers.system.memory_tuning import keep_free, trim_heap

KEPT_FREE_BYTES = 4 << 20
"""Freed memory that the heap always keeps for the next request."""
BUSY_FREE_BYTES = 32 << 20
"""The same while large bodies come: a body of 16 MiB, in chunks and joined."""
IDLE_S = 10.0
"""The memory is returned one to two times this long after the last one: cameras send a picture every few seconds."""


class BodyHeap:
    """Switches the process between the two limits."""

    def __init__(self) -> None:
        self._is_keeping = self._was_used = False

    def keep(self) -> None:
        """Note a large body; needs a running loop."""
        self._was_used = True
        if not self._is_keeping:
            self._is_keeping = True
            keep_free(BUSY_FREE_BYTES)
            self._release_if_idle()

    def _release_if_idle(self) -> None:
        if self._was_used:
            self._was_used = False
            asyncio.get_running_loop().call_later(IDLE_S, self._release_if_idle)
        else:
            self._is_keeping = False
            keep_free(KEPT_FREE_BYTES)
            trim_heap()
