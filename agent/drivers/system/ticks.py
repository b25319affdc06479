"""Lets the loops that repeat at a fixed period wake up together.

Most of an idle site's CPU time goes into waking up with cold caches, and not into the work that follows. The ticks
are multiples of the period on the monotonic clock, which all processes of a machine share, and other machines do not.
"""

import asyncio
import math

EARLY_PART = 0.05
"""A timer may fire a little early, and must not be set to the same tick again."""


def find_next_tick(now_s: float, period_s: float) -> float:
    """Return the next multiple of the period."""
    return (math.floor(now_s / period_s + EARLY_PART) + 1) * period_s if period_s else now_s


async def sleep_until_tick(period_s: float) -> None:
    """Sleep until the next tick. In a loop, only the first sleep is shorter than the period."""
    now_s = asyncio.get_running_loop().time()
    await asyncio.sleep(find_next_tick(now_s, period_s) - now_s)
