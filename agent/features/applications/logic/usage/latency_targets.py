"""Finds the applications that keep missing their latency target."""

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from agent.features.applications.logic.usage.sums import add_figures
from agent.wire.documents.application import ApplicationEntry
from agent.wire.usage_records import Figures

WINDOW_MINUTES: Final = 15
REQUESTS_MIN: Final = 20
"""If the window has fewer, it reaches further back, so that a quiet application has an alert too."""
WINDOW_MINUTES_MAX: Final = 360
MISSES_MIN: Final = 3
"""One or two slow requests, as after loading a model, wake nobody."""


class Shortfall(NamedTuple):
    """An application whose recent requests have missed its target too often."""

    entry: ApplicationEntry
    met: int
    missed: int


class RecentVerdicts:
    """Counts met and missed targets by application and minute. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._minutes: dict[str, dict[int, Figures]] = {}

    def __bool__(self) -> bool:
        """Whether any request was judged."""
        return bool(self._minutes)

    def note(self, application: str, verdicts: Figures, now: float) -> None:
        """Add the numbers of met and missed targets."""
        if any(verdicts):
            minutes = self._minutes.setdefault(application, {})
            add_figures(minutes, int(now // 60), verdicts)
            if len(minutes) > max(WINDOW_MINUTES, REQUESTS_MIN):
                del minutes[min(minutes)]

    def find_shortfalls(self, entries: Mapping[str, ApplicationEntry], now: float) -> Iterator[Shortfall]:
        """Yield the applications below their ``target_share``, and forget those that no longer have a target."""
        for application in sorted(self._minutes):
            entry = entries.get(application)
            if entry is None or not (entry.first_token_ms or entry.answer_ms):
                del self._minutes[application]
                continue
            met, missed = self._sum_window(application, now)
            if missed >= MISSES_MIN and met / (met + missed) < entry.target_share:
                yield Shortfall(entry, met, missed)

    def _sum_window(self, application: str, now: float) -> tuple[int, int]:
        met = missed = 0
        for minute, (its_met, its_missed) in reversed(self._minutes[application].items()):
            age = now // 60 - minute
            if age >= WINDOW_MINUTES_MAX or (age >= WINDOW_MINUTES and met + missed >= REQUESTS_MIN):
                break
            met += its_met
            missed += its_missed
        return met, missed
