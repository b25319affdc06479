"""Frees closed connections, which would otherwise pile up in a quiet process.

asyncio's transports and caught exceptions form reference cycles. Python searches old objects for cycles only after tens
of thousands of new ones have survived, no matter how large the buffers are that the garbage holds.
"""

import asyncio
import gc

from agent.drivers.system.clock import thread_cpu_s
from agent.drivers.system.memory_tuning import trim_heap

EVERY_S = 60.0
TIME_SHARE_MAX = 0.0005
"""A search stops the event loop, for longer in a large fleet. It then runs less often."""


async def keep_collecting_garbage(every_s: float = EVERY_S) -> None:
    """Collect garbage regularly, and return its memory to the system."""
    took_s = 0.0
    while True:
        await asyncio.sleep(max(every_s, took_s / TIME_SHARE_MAX))
        began = thread_cpu_s()
        if gc.collect():
            trim_heap()
        took_s = thread_cpu_s() - began
