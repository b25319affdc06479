"""The time limit of a command that waits for sites."""

import time
from collections.abc import Hashable
from typing import Self

from agent.cli.shared.output import span

WORK_S_MAX = 3600.0
"""Work whose progress cannot be measured, such as loading a model, counts as progress for so long."""


class WaitLimit:
    """A limit that the user has given is hard. A default one counts only the time without progress."""

    def __init__(self, seconds: float, *, is_hard: bool) -> None:
        self.seconds = seconds
        self._is_hard = is_hard
        self._counts_from = self._progressed_at = time.monotonic()
        self._most: dict[Hashable, int] = {}

    @classmethod
    def given_or(cls, given_s: float | None, default_s: float) -> Self:
        """Return the limit for an option that may be absent."""
        return cls(default_s if given_s is None else given_s, is_hard=given_s is not None)

    @property
    def left_s(self) -> float:
        """Time until the limit, if nothing moves."""
        return self._counts_from + self.seconds - time.monotonic()

    @property
    def is_over(self) -> bool:
        """Whether it is time to give up."""
        return self.left_s <= 0

    def note_count(self, what: Hashable, count: int) -> None:
        """Only a new highest count is progress, so that work that keeps beginning anew ends the wait."""
        if count > self._most.get(what, 0):
            self._most[what] = count
            self._progressed_at = time.monotonic()
            self.note_work()

    def note_work(self) -> None:
        """A site says that it is busy, but not how far it is."""
        if not self._is_hard and time.monotonic() < self._progressed_at + WORK_S_MAX:
            self._counts_from = time.monotonic()

    def __str__(self) -> str:
        """The words after "not ready after"."""
        return span(self.seconds) if self._is_hard else f"{span(self.seconds)} without progress"
