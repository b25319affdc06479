"""Detects a hanging process by its CPU use and thread states (proc(5): ``stat`` of each thread, ``status``)."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.cpu_starvation import CpuWait
from agent.drivers.system.ticks import sleep_until_tick
from agent.foundation.hang_criteria import LOOK_S, Condition, Liveness

LATE_S = 0.5
"""A check that is later than this is ignored: this process was delayed as well."""
TICKS_MIN = 1
"""Clock ticks (10 ms) per second that count as work; threads that only wake up and sleep use less."""
_TRACED, _STOPPED, _WORKING = "t", "T", frozenset("RD")


class Progress:
    """Compares a process's state with the previous check."""

    def __init__(self, pid: int) -> None:
        """``pid``: of a child that was not reaped yet, so the number is not reused."""
        self._folder = Path(f"/proc/{pid}")
        self._ticks = self._used()

    def look(self) -> Condition:
        """Return what it has done since the last check; ``working`` if unknown."""
        before, self._ticks = self._ticks, self._used()
        has_computed, states = self._ticks >= before + TICKS_MIN, self._states()
        if _TRACED in states or self._is_traced():
            return "traced"
        if _STOPPED in states:
            return "stopped"
        return "working" if has_computed or not states or states & _WORKING else "idle"

    def _used(self) -> int:
        """Return the clock ticks used by its threads, including ended ones."""
        with suppress(OSError):
            fields = stat_fields(self._folder / "stat")
            return int(fields[11]) + int(fields[12])  # utime and stime
        return 0

    def _states(self) -> set[str]:
        """Return the states of its threads."""
        states = set()
        with suppress(OSError):
            for thread in (self._folder / "task").iterdir():
                with suppress(OSError):
                    states.add(stat_fields(thread / "stat")[0])
        return states

    def _is_traced(self) -> bool:
        with suppress(OSError):
            for line in (self._folder / "status").read_text().splitlines():
                if line.startswith("TracerPid:"):
                    return line.split()[1] != "0"
        return False


async def hang_of(pid: int, liveness: Liveness, ask: Callable[[], object] = lambda: None) -> str:
    """Wait until the process hangs; return the reason.

    Args:
        pid: as for ``Progress``.
        liveness: the caller reports the process's answers to it.
        ask: called before each check; sends a ping.
    """
    progress: Progress | None = Progress(pid)
    wait = CpuWait(pid)
    while True:
        liveness.is_answered = False
        ask()
        looked_at = monotonic_s()
        # A process that has not answered gets the whole time.
        await (sleep_until_tick(LOOK_S) if progress is None else asyncio.sleep(LOOK_S))
        if liveness.is_answered:
            # Reading /proc each second would take a twentieth of an idle site's CPU time.
            progress = None
            continue
        if progress is None:
            progress, wait = Progress(pid), CpuWait(pid)
        condition, waited_s = progress.look(), wait.take_s()
        if monotonic_s() - looked_at > LOOK_S + LATE_S:
            continue
        if reason := liveness.look(condition, waited_s):
            return reason


def stat_fields(path: Path) -> list[str]:
    """Split a ``stat`` file after the name, which may contain spaces and brackets."""
    return path.read_text(errors="replace").rpartition(") ")[2].split()
