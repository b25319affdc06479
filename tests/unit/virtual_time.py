"""A monotonic clock that does not depend on the machine's load, and waits for conditions."""

import asyncio
import math
import os
import threading
import time
from functools import partial
from pathlib import Path
from unittest.mock import patch

READING_S = 1e-6
"""Each reading advances the clock by this much, because code divides by durations and orders by times."""
STEP_S = 0.005
"""The interval at which conditions, threads and child processes are polled."""
BUSY = {"R", "D"}
"""The states of a thread that computes, or waits for a processor or a disk."""
BUSY_POLL_S_MAX = 0.1
"""Polls of busy threads become rarer, to leave them the CPU."""
WAIT_S_MAX = 60.0
"""Only a failing test waits this long for a condition."""
LISTS_CHILDREN = Path("/proc/thread-self/children").exists()
"""On a kernel without CONFIG_PROC_CHILDREN, the clock does not wait for child processes."""

real_monotonic = time.monotonic


class VirtualClock:
    """Replaces ``time.monotonic``, and stands still unless the test or an idle event loop advances it."""

    def __init__(self):
        self._now, self._pid, self._busy_polls = real_monotonic(), None, 0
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

    def driving(self, loop):
        """Return a context in which ``loop`` advances this clock."""
        return patch.object(loop._selector, "select", partial(self._select, loop._selector))

    def _select(self, selector, timeout: float | None) -> list:
        """Wait for I/O in place of an event loop's selector, and advance the clock if nothing else can happen."""
        select = type(selector).select
        if (ready := select(selector, 0)) or timeout == 0:
            return ready
        states = self._states()
        if states & BUSY:
            self._busy_polls += 1
            return select(selector, min(self._busy_polls * STEP_S, BUSY_POLL_S_MAX))
        self._busy_polls = 0
        if timeout is not None and not states and len(selector.get_map()) == 1:  # only the loop's wake-up socket
            step_s = timeout
        else:  # TCP, threads and processes have real timers, which the clock must not overtake
            step_s = min(timeout or math.inf, STEP_S)
            if (ready := select(selector, step_s)) or self._states() & BUSY:
                return ready
        if not (ready := select(selector, 0)):  # a thread may have finished since the last call
            self.advance(step_s)
        return ready

    def _states(self) -> set[str]:
        """Return the states of the threads and processes that the test has started."""
        return set(_threads(os.getpid(), self._earlier_threads).values())


def with_slow_threads(loop):
    """Return a context in which a thread's result never arrives before the loop's next turn.

    With Python 3.14 it does if the thread ends at once, and a test could not act "while the thread works".
    """
    run_in_executor = loop.run_in_executor

    async def deliver(finished):
        return finished.result()

    def run(*arguments):
        future = run_in_executor(*arguments)
        return loop.create_task(deliver(future)) if future.done() else future

    return patch.object(loop, "run_in_executor", run)


def _threads(pid, left_out=frozenset()) -> dict[str, str]:
    """Return the state of each thread of a process and of its descendants, by thread ID; see proc(5)."""
    states, this_thread = {}, str(threading.get_native_id())
    try:
        for thread in os.listdir(f"/proc/{pid}/task"):  # noqa: PTH208 - earlier tests leave hundreds of threads
            if thread not in left_out:
                states[thread] = Path(f"/proc/{pid}/task/{thread}/stat").read_text().rpartition(") ")[2][0]
            if LISTS_CHILDREN and (thread in states or thread == this_thread):
                for child in set(Path(f"/proc/{pid}/task/{thread}/children").read_text().split()) - left_out:
                    states |= _threads(child, left_out)
    except (FileNotFoundError, ProcessLookupError):
        states["ended"] = "R"  # just now, so look again
    return states


async def until(condition, limit_s: float = 5.0) -> None:
    """Let the event loop run until ``condition()`` is true, for at most ``limit_s`` on the loop's clock."""
    async with asyncio.timeout(limit_s):
        while not condition():  # noqa: ASYNC110 - for code that has no event to wait for
            await asyncio.sleep(STEP_S)


def block_until(condition) -> None:
    """Block until another thread or process has made ``condition()`` true."""
    deadline = real_monotonic() + WAIT_S_MAX
    while not condition():
        assert real_monotonic() < deadline, "the condition never became true"
        time.sleep(STEP_S)
