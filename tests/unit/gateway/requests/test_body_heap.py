"""The memory of large bodies is used again, and returned when no more come."""

import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = """
import asyncio, os
from agent.drivers.system.memory_tuning import keep_free, resident_bytes
from agent.gateway.requests import body_heap

def held_mib():
    return (resident_bytes(os.getpid()) - before) >> 20

async def main():
    heap, size = body_heap.BodyHeap(), 20 << 20
    for _ in range(2):
        len(b"x" * size)
        assert held_mib() < 8
        heap.keep()
        len(b"x" * size)
        assert held_mib() > 16
        while held_mib() >= 8:
            await asyncio.sleep(0.01)

body_heap.IDLE_S = 0.01
keep_free(body_heap.KEPT_FREE_BYTES)
before = resident_bytes(os.getpid())
asyncio.run(main())
"""


@pytest.mark.process
def test_freed_memory_stays_only_while_large_bodies_come() -> None:
    subprocess.run([sys.executable, "-c", SCRIPT], check=True, timeout=50, cwd=Path(__file__).parents[4])
