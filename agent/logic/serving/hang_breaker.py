"""Spares requests the wait for a model that keeps hanging, if they have a fallback (a circuit breaker)."""

from collections.abc import Hashable
from dataclasses import dataclass
from typing import Final

from agent.logic.serving.outlier_detection import FAILURES_IN_A_ROW

PAUSE_S: Final = 5.0
"""Time between the requests that still wait for the model. They keep its health known, and find it when it is back."""
KEYS_MAX: Final = 4096
"""Beyond so many, requests simply wait for the oldest model again."""


@dataclass(slots=True)
class _Hangs:
    count: int = 0
    due_at: float = 0.0


class HangBreaker:
    """Counts hangs in a row."""

    def __init__(self) -> None:
        """Begin without hangs."""
        self._hangs: dict[Hashable, _Hangs] = {}

    def take_turn(self, key: Hashable, now: float) -> bool:
        """Return whether a request should wait for the model before it asks the fallback too."""
        hangs = self._hangs.get(key)
        if hangs is None or hangs.count < FAILURES_IN_A_ROW:
            return True
        if now < hangs.due_at:
            return False
        hangs.due_at = now + PAUSE_S
        return True

    def note(self, key: Hashable, now: float, *, has_hung: bool) -> None:
        """Take the end of an attempt."""
        hangs = self._hangs.pop(key, _Hangs())
        if has_hung:
            self._hangs[key] = _Hangs(hangs.count + 1, now + PAUSE_S)
        if len(self._hangs) > KEYS_MAX:
            del self._hangs[next(iter(self._hangs))]
