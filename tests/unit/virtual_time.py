"""A monotonic clock that does not depend on the machine's load, and waits for conditions."""

import asyncio
import math
import os
import threading
import time
from pathlib import Path

READING_S = 1e-6
"""Each reading advances the clock by this much, because code divides by durations and orders by times."""
STEP_S = 0.005
"""The interval at which conditions, threads and child processes are polled."""
WAIT_S_MAX = 60.0
"""Only a failing test waits this long for a condition."""

real_monotonic = time.monotonic


class VirtualClock:
    """Replaces ``time.monotonic``, and stands still unless the test or an idle event loop advances it."""

    def __init__(self):
        self._now, self._pid = real_monotonic(), None
        self._earlier_threads = set(_threads(os.getpid()))

    def __enter__(self):
        time.monotonic, self._pid = self.read, os.getpid()
        return self

    def __exit__(self, *_):
        time.monotonic, self._pid = real_monotonic, None

    def read(self) -> float:
        if self._pid != os.getpid():  # in a forked child, or in a module that was first imported during the test
            return real_monotonic()
        self._now += READING_S
        return self._now

    def advance(self, seconds: float) -> None:
        self._now += seconds

    def select(self, selector, timeout: float | None) -> list:
        """Wait for I/O in place of an event loop's selector, and advance the clock if nothing else can happen."""
        select = type(selector).select
        if (ready := select(selector, 0)) or timeout == 0:
            return ready
        before = self._new_threads()
        if timeout is not None and not before and len(selector.get_map()) == 1:  # only the loop's wake-up socket
            step_s, ready = timeout, []
        else:  # TCP, threads and processes have real timers, which the clock must not overtake
            step_s = min(timeout or math.inf, STEP_S)
            ready = select(selector, step_s)
        if ready or any(state in "RD" for state, _ in before.values()) or before != self._new_threads():
            return ready
        if not (ready := select(selector, 0)):
            self.advance(step_s)
        return ready

    def _new_threads(self) -> dict:
        return _threads(os.getpid(), self._earlier_threads)


def _threads(pid, left_out=frozenset()) -> dict:
    """Return the state and the scheduler's counters of each thread of a process and its descendants; see proc(5)."""
    found = {}
    try:
        for thread in Path(f"/proc/{pid}/task").iterdir():
            is_new = thread.name not in left_out
            if is_new:
                state = (thread / "stat").read_text().rpartition(") ")[2][0]
                found[thread.name] = state, (thread / "schedstat").read_text()
            if is_new or int(thread.name) == threading.get_native_id():
                for child in set((thread / "children").read_text().split()) - left_out:
                    found |= _threads(child, left_out)
    except (FileNotFoundError, ProcessLookupError):
        found["ended"] = "R", ""  # just now, so look again
    return found


async def until(condition) -> None:
    """Let the event loop run until ``condition()`` is true."""
    async with asyncio.timeout(WAIT_S_MAX):
        while not condition():  # noqa: ASYNC110 - for code that has no event to wait for
            await asyncio.sleep(STEP_S)


def block_until(condition) -> None:
    """Block until another thread or process has made ``condition()`` true."""
    deadline = real_monotonic() + WAIT_S_MAX
    while not condition():
        assert real_monotonic() < deadline, "the condition never became true"
        time.sleep(STEP_S)
