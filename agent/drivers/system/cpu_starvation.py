"""Time limits that do not count the time in which a process waits for a processor.

On an overloaded machine everything takes longer. Work that is given up for that reason is done again, which adds to the
load. The kernel knows how long a process was ready to run but not running (``schedstat`` in proc(5)).
"""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Callable

from agent.drivers.system.clock import monotonic_s
from agent.foundation.hang_criteria import PATIENCE_MAX

SLACK = 0.05
"""A time limit expires when less than this share of it is left.

Otherwise a starved process would get ever shorter extensions without end.
"""
MEASURED_S_MIN = 1.0
"""The kernel counts a wait only when it ends, so shorter times say little."""


def cpu_wait_s(pid: int | None = None) -> float:
    """Seconds that the main thread of a process (None: this one) has waited for a processor; 0 if unknown."""
    try:
        descriptor = os.open(f"/proc/{pid or 'self'}/schedstat", os.O_RDONLY)
        try:
            return int(os.read(descriptor, 128).split()[1]) / 1e9
        finally:
            os.close(descriptor)
    except (OSError, IndexError, ValueError):
        return 0.0


class CpuWait:
    """How long a process has waited for a processor since it was last asked."""

    def __init__(self, pid: int | None = None) -> None:
        """``pid``: as for ``cpu_wait_s``."""
        self._pid, self._total_s = pid, cpu_wait_s(pid)

    def take_s(self) -> float:
        """Return the seconds since the last call."""
        before_s, self._total_s = self._total_s, max(self._total_s, cpu_wait_s(self._pid))
        return self._total_s - before_s


class Slowdown:
    """How many times longer than usual this process takes for its work, for limits that cannot be extended later."""

    def __init__(self) -> None:
        self._wait, self._measured_at, self._factor = CpuWait(), monotonic_s(), 1.0

    def factor(self) -> float:
        """From 1 to ``PATIENCE_MAX``, over the time since it was last measured."""
        now = monotonic_s()
        if (took_s := now - self._measured_at) >= MEASURED_S_MIN:
            self._factor = took_s / max(took_s - self._wait.take_s(), took_s / PATIENCE_MAX)
            self._measured_at = now
        return self._factor


@contextlib.asynccontextmanager
async def patient_timeout(
    limit_s: float | None, pid: int | None = None, extra_s: Callable[[], float] = lambda: 0.0
) -> AsyncIterator[None]:
    """As ``asyncio.timeout``, but longer by what the process waits for a processor, up to ``PATIENCE_MAX`` times.

    ``extra_s`` is asked for further time whenever the limit would expire.
    """
    if limit_s is None:
        yield
        return
    loop, wait = asyncio.get_running_loop(), CpuWait(pid)
    last_at = loop.time() + PATIENCE_MAX * limit_s
    timer: asyncio.TimerHandle

    def check(due_at: float) -> None:
        nonlocal timer
        due_at = min(due_at + wait.take_s(), last_at)
        extended_at = due_at + extra_s()
        if extended_at > loop.time() + SLACK * limit_s:
            timer = loop.call_at(extended_at, check, due_at)
        else:
            limit.reschedule(loop.time())

    async with asyncio.timeout(None) as limit:
        timer = loop.call_later(limit_s, check, loop.time() + limit_s)
        try:
            yield
        finally:
            timer.cancel()
