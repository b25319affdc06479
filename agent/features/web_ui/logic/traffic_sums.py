"""Adds up the last minutes' requests of several sites. Each request counts once, at the site of its application."""

from collections.abc import Sequence
from functools import reduce

from agent.features.web_ui.logic.answers import RequestSums
from agent.features.web_ui.logic.traffic_answers import RecentTraffic, TrafficSums
from agent.wire.history_points import LIVE_STEP_S, LIVE_STEPS, NO_REQUESTS, LiveCurve, Requests

MINUTE_STEPS = 60 // LIVE_STEP_S
RATE_MS_MIN = 1000
"""Least time over which a rate is computed, so that one request just after a step has begun is no peak."""
MODELS_MAX = 50
"""In an answer. The overview lists fewer."""


class _Rates:
    """Rates are added, and not counts, because each site has measured for a time of its own."""

    def __init__(self) -> None:
        self.requests = NO_REQUESTS
        self.last_minute = 0.0
        self.by_step = [0.0] * LIVE_STEPS

    def add(self, requests: Requests, counts: Sequence[int], counted_ms: Sequence[int]) -> None:
        self.requests = self.requests.plus(requests)
        self.last_minute += _per_s(sum(counts[-MINUTE_STEPS:]), sum(counted_ms[-MINUTE_STEPS:]))
        for number, (count, took_ms) in enumerate(zip(counts, counted_ms, strict=True)):
            if count:
                self.by_step[number] += _per_s(count, took_ms)


def is_complete(curve: LiveCurve) -> bool:
    """Whether another site's curve has all steps."""
    return {len(curve.steps), *(len(model.counts) for model in curve.models)} == {LIVE_STEPS}


def is_counting(curve: LiveCurve) -> bool:
    """Whether the site's gateway has reported lately. If not, nobody knows how many requests there are now."""
    return any(counted_ms for counted_ms, _ in curve.steps[-2:])


class TrafficAdder:
    """The sums of the curves that were added."""

    def __init__(self) -> None:
        self._all = _Rates()
        self._models: dict[str, _Rates] = {}
        self._steps = [NO_REQUESTS] * LIVE_STEPS
        self._is_measured = [False] * LIVE_STEPS
        self._has_more_models = False

    def add(self, curve: LiveCurve) -> None:
        """Add a curve that ``is_complete``."""
        counted_ms = [took_ms for took_ms, _ in curve.steps]
        steps = [requests for _, requests in curve.steps]
        self._all.add(reduce(Requests.plus, steps), [requests.count for requests in steps], counted_ms)
        for number, (took_ms, requests) in enumerate(curve.steps):
            self._steps[number] = self._steps[number].plus(requests)
            self._is_measured[number] |= took_ms > 0
        for model in curve.models:
            self._models.setdefault(model.name, _Rates()).add(model.requests, model.counts, counted_ms)
        self._has_more_models |= curve.has_more_models

    def result(self) -> TrafficSums:
        """Return the figures."""
        busiest = sorted(self._models, key=lambda name: (-self._models[name].requests.count, name))
        whole = self._describe(self._all)
        return TrafficSums(
            total=whole.total,
            per_s=whole.per_s,
            per_s_by_step=whole.per_s_by_step,
            step_s=LIVE_STEP_S,
            p50_ms_by_step=[shorten(step.percentile_ms(50)) for step in self._steps],
            p99_ms_by_step=[shorten(step.percentile_ms(99)) for step in self._steps],
            errors_percent_by_step=[
                shorten(100 * step.failed / step.count) if step.count else None for step in self._steps
            ],
            models={name: self._describe(self._models[name]) for name in busiest[:MODELS_MAX]},
            has_more_models=self._has_more_models or len(busiest) > MODELS_MAX,
        )

    def _describe(self, rates: _Rates) -> RecentTraffic:
        if not any(self._is_measured):
            return RecentTraffic(total=UNKNOWN_REQUESTS, per_s=None, per_s_by_step=[None] * LIVE_STEPS)
        steps = zip(rates.by_step, self._is_measured, strict=True)
        return RecentTraffic(
            total=sum_up(rates.requests),
            per_s=shorten(rates.last_minute),
            per_s_by_step=[shorten(rate) if is_measured else None for rate, is_measured in steps],
        )


UNKNOWN_REQUESTS = RequestSums(requests=None, failed=None, rejected=None, p50_ms=None, p99_ms=None)


def sum_up(requests: Requests) -> RequestSums:
    """Return the numbers and percentiles of some requests."""
    return RequestSums(
        requests=requests.count,
        failed=requests.failed,
        rejected=requests.rejected,
        p50_ms=shorten(requests.percentile_ms(50)),
        p99_ms=shorten(requests.percentile_ms(99)),
    )


def shorten(value: float | None) -> float | None:
    """Round to four digits, which keeps answers small."""
    return None if value is None else float(f"{value:.4g}")


def _per_s(count: int, took_ms: int) -> float:
    return 1000 * count / max(took_ms, RATE_MS_MIN)
