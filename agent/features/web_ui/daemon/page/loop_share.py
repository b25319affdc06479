"""Limits the share of the control process's event loop that the web UI may take.

The loop also detects failures and votes, so a page that asks without pause, or a hundred viewers, must not slow it
down. Each request waits for its turn, and the time that it takes is followed by a pause ``PAUSE`` times as long.
"""

import asyncio

from agent.foundation.errors import Busy

PAUSE = 9.0
"""The page gets a tenth of the loop."""
REQUEST_S = 0.0003
"""What parsing and answering takes besides the handler."""
COUNTED_S_MAX = 0.05
"""Most time that counts for one handler. A longer one has waited in between, and the CPU time of others is in it."""
WAIT_S_MAX = 10.0


class LoopShare:
    """Hands out turns; ``now`` is the loop's time."""

    def __init__(self) -> None:
        self._free_at = 0.0

    def take(self, now: float) -> float:
        """Reserve the next turn; returns the time until it, seconds.

        Raises:
            Busy: too many wait already.
        """
        starts_at = max(now, self._free_at)
        if starts_at - now > WAIT_S_MAX:
            raise Busy("too many requests from open pages", mend="close some of the pages")
        self._free_at = starts_at + REQUEST_S * (1 + PAUSE)
        return starts_at - now

    def spent(self, took_s: float, now: float) -> None:
        """Add the CPU time that was taken while a handler ran."""
        self._free_at = max(now, self._free_at) + PAUSE * min(took_s, COUNTED_S_MAX)

    async def turn(self) -> None:
        """Wait for the next turn."""
        if (wait_s := self.take(asyncio.get_running_loop().time())) > 0:
            await asyncio.sleep(wait_s)
