"""Adds up the histories of sites, and computes the figures that are drawn."""

from collections import Counter
from collections.abc import Callable, Mapping
from functools import reduce

from agent.features.web_ui.drivers.history_file import Period
from agent.features.web_ui.logic.answers import CurveMetrics, SiteSums, SiteTotal
from agent.features.web_ui.logic.traffic_sums import UNKNOWN_REQUESTS, shorten, sum_up
from agent.wire.history_points import NO_REQUESTS, Curve, Point, Requests, highest

RATE_MS_MIN = 5000
"""Least time over which a rate is computed, so that a few requests just before a stop do not look like a peak."""
CLOCK_OFF_S = 60
"""A site's clock counts as wrong if it differs by this much; an answer takes much less time to arrive."""
REPORTED_S = 25
"""This long after a step has begun, every running site has a point in it. Earlier, a sum would show a dip."""

_Figure = Callable[[Point], float | None]


def _per_s(amount: int, took_ms: int) -> float | None:
    return 1000 * amount / max(took_ms, RATE_MS_MIN) if took_ms else None


def _percent(part: int, whole: int) -> float | None:
    return 100 * part / whole if whole else None


_ADDED: dict[str, _Figure] = {
    "own_per_s": lambda point: _per_s(point.own.count, point.counted_ms),
    "received_per_s": lambda point: _per_s(point.received.count, point.counted_ms),
    "sent_bytes_per_s": lambda point: _per_s(point.sent_bytes, point.measured_ms),
    "received_bytes_per_s": lambda point: _per_s(point.received_bytes, point.measured_ms),
}
"""Figures that add up across sites."""
_HIGHEST: dict[str, _Figure] = {
    "cpu_percent": lambda point: _percent(point.cpu_ms, point.measured_ms),
    "slots_percent": lambda point: _percent(point.slots_ms, point.measured_ms),
    "memory_percent": lambda point: point.memory_percent,
    "temperature_c": lambda point: point.temperature_c,
}
"""Figures of which the highest site's is shown: a mean would hide the one that is in trouble."""
_OF_REQUESTS: dict[str, Callable[[Requests], float | None]] = {
    "p50_ms": lambda requests: requests.percentile_ms(50),
    "p99_ms": lambda requests: requests.percentile_ms(99),
    "failed_percent": lambda requests: _percent(requests.failed, requests.count),
    "rejected_percent": lambda requests: _percent(requests.rejected, requests.count),
}
"""Figures of the merged requests of all sites."""


class Curves:
    """The curves of one period, of the sites that were added."""

    def __init__(self, period: Period, now: float) -> None:
        """``now``: this site's wall clock, which the curves follow."""
        self._period, self._starts = period, period.starts(now)
        self._is_early = now - self._starts[-1] < REPORTED_S
        self._figures: dict[str, dict[int, float | None]] = {key: {} for key in _ADDED | _HIGHEST}
        self._own: dict[int, Requests] = {}
        self._received: dict[int, Requests] = {}
        self._recording: Counter[int] = Counter()
        self._totals: list[SiteTotal] = []

    def add(self, name: str, curve: Curve, now: float, *, is_withheld: bool = False) -> None:
        """Add a site's answer, which arrived at ``now``; ``is_withheld``: it lacks the requests.

        If its clock is wrong, its points are moved to this site's time.
        """
        step_s, ahead_s = self._period.step_s, round(curve.now_s - now)
        ahead_s = ahead_s if abs(ahead_s) >= CLOCK_OFF_S else 0
        moved = {at - step_s * round(ahead_s / step_s): point for at, point in curve.points}
        points = {at: point for at, point in moved.items() if at in self._starts}
        for at, point in points.items():
            self._recording[at] += 1
            self._own[at] = self._own.get(at, NO_REQUESTS).plus(point.own)
            self._received[at] = self._received.get(at, NO_REQUESTS).plus(point.received)
            for key, figure in _ADDED.items():
                if (value := figure(point)) is not None:
                    self._figures[key][at] = (self._figures[key].get(at) or 0) + value
            for key, figure in _HIGHEST.items():
                self._figures[key][at] = highest(self._figures[key].get(at), figure(point))
        own = reduce(Requests.plus, (sample.own for sample in points.values()), NO_REQUESTS)
        received = sum(sample.received.count for sample in points.values())
        site = SiteSums(name=name, clock_ahead_s=ahead_s, received=None if is_withheld else received)
        self._totals.append(SiteTotal.merge(site, UNKNOWN_REQUESTS if is_withheld else sum_up(own)))

    def result(self) -> CurveMetrics:
        """The curves, with None where nothing is known."""
        figures: dict[str, Mapping[int, float | None]] = {**self._figures, "sites": self._recording}
        for origin, requests in (("own", self._own), ("received", self._received)):
            for key, figure in _OF_REQUESTS.items():
                figures[f"{origin}_{key}"] = {at: figure(counts) for at, counts in requests.items()}
        shown = self._starts[:-1] if self._is_early and len(self._totals) > 1 else self._starts
        return CurveMetrics(
            first_at=self._starts[0],
            step_s=self._period.step_s,
            curves={key: [shorten(series.get(at)) for at in shown] for key, series in figures.items()},
            total=sum_up(reduce(Requests.plus, self._own.values(), NO_REQUESTS)),
            by_site=sorted(self._totals, key=lambda row: row.name),
        )
