"""Detects a process that hangs, by its progress and not by its speed.

The process is checked once a second: whether it has answered, used the processor, or waits for something.
Elapsed time proves nothing: a suspended or overloaded machine delays the checks as much as the answers.
"""

from dataclasses import dataclass
from typing import Final, Literal

LOOK_S: Final = 1.0
"""Seconds between two checks."""
STOPPED_LOOKS: Final = 3
"""A process that a signal has stopped (SIGSTOP) counts as hanging after this many unanswered checks."""
IDLE_LOOKS: Final = 5
"""A process that does no work counts as hanging after this many unanswered checks."""
PATIENCE_MAX: Final = 10
"""A time limit grows at most by this factor while the processor is short, so a process that spins is still ended."""

Condition = Literal["idle", "working", "stopped", "traced"]
"""State of a process at a check. Working: it computes, is ready to, or waits for a disk. Traced: stopped by a
debugger."""
STOPPED: Final = "it was stopped by a signal"


@dataclass(slots=True)
class Liveness:
    """Counts the unanswered checks of one process."""

    idle_looks: int = IDLE_LOOKS
    """It counts as hanging after this many unanswered checks in a row without work."""
    working_looks: float = 60
    """It counts as hanging after this many unanswered checks in a row, even if it works. The time that it waits for a
    processor does not count."""
    stopped_looks: int = STOPPED_LOOKS
    idle: int = 0
    stopped: int = 0
    silent: int = 0
    waited_s: float = 0.0
    is_answered: bool = False
    """Set by an answer."""

    def answered(self) -> None:
        """The process has answered."""
        self.idle = self.stopped = self.silent = 0
        self.waited_s, self.is_answered = 0.0, True

    def look(self, condition: Condition, waited_s: float = 0.0) -> str:
        """Count an unanswered check; returns why the process hangs, or an empty text.

        ``waited_s``: how long it has waited for a processor since the last check.
        """
        if condition == "traced":  # a debugger has stopped it on purpose
            self.answered()
            return ""
        self.silent += 1
        self.waited_s += waited_s
        self.idle = self.idle + 1 if condition == "idle" else 0
        self.stopped = self.stopped + 1 if condition == "stopped" else 0
        if self.stopped >= self.stopped_looks:
            return STOPPED
        if self.idle >= self.idle_looks:
            return f"it has neither responded nor computed anything for {self.idle} s"
        own_looks = max(self.silent - self.waited_s / LOOK_S, self.silent / PATIENCE_MAX)
        if own_looks >= self.working_looks:
            return f"it has not responded for {self.silent} s"
        return ""
