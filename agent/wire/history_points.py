"""The points of a site's history, as they are stored and sent to other sites.

A point has only sums and maxima, so that points merge exactly: over time, and across sites. It also has the time that
was really measured, by the monotonic clock. Rates are sums over that time, and so neither a restart nor a change of the
wall clock distorts them.
"""

from operator import add
from typing import Annotated, Final

from agent.foundation.frozen_struct import Struct
from agent.wire.messagepack_codec import AtMost, Range
from agent.wire.origin import ORIGINS_MAX, Origin

BOUNDS_S: Final = tuple(2 ** (step / 4) / 8000 for step in range(93))
"""Bounds of the latency histogram, from 0.125 ms to 17 minutes, each 19 % above the one before.

Stored points depend on them.
"""
WHOLE_SITE: Final = ""
"""Stands for all models together; no model has this name."""
POINTS_MAX: Final = 256
"""Points of one curve; a plot has no room for more."""
LIVE_STEP_S, LIVE_STEPS = 10, 30
"""The last five minutes, in the steps in which an idle gateway reports."""
LIVE_MODELS_MAX: Final = 20
"""Models of one site with figures of their own. With them, an answer has a few kilobytes."""

Amount = Annotated[int, Range(0, 1 << 53)]
Count = Annotated[int, Range(0, 1 << 36)]
"""A number of requests, limited so that the sum of whatever other sites claim still fits into 64 bits."""


class Requests(Struct):
    """Requests that have ended."""

    failed: Count = 0
    """With a status of 500 to 599."""
    rejected: Count = 0
    """With a status of 400 to 499."""
    first: Annotated[int, Range(0, len(BOUNDS_S))] = 0
    """Index in ``BOUNDS_S`` of the upper bound of ``times[0]``."""
    times: Annotated[tuple[Count, ...], AtMost(len(BOUNDS_S))] = ()
    """Successful requests by duration; the last bucket also has all longer ones."""

    def __post_init__(self) -> None:
        """Refuse buckets that do not exist."""
        if self.first + len(self.times) > len(BOUNDS_S):
            raise ValueError("too many buckets")

    @property
    def count(self) -> int:
        """All requests."""
        return self.failed + self.rejected + sum(self.times)

    def plus(self, more: "Requests") -> "Requests":
        """Return the sum."""
        if more is NO_REQUESTS:
            return self
        low, high = (self, more) if self.first <= more.first else (more, self)
        if not (low.times and high.times):
            first, times = (low.first, [*low.times]) if low.times else (high.first, [*high.times])
        else:
            first, start = low.first, high.first - low.first
            end = start + len(high.times)
            times = [*low.times, *[0] * (end - len(low.times))]
            times[start:end] = map(add, times[start:end], high.times)
        return Requests(self.failed + more.failed, self.rejected + more.rejected, first, (*times,))

    def percentile_ms(self, percent: float) -> float | None:
        """A percentile of the successful requests' durations, interpolated within its bucket; None without any."""
        left = percent / 100 * sum(self.times)
        for index, count in enumerate(self.times, self.first):
            if count and left <= count:
                low_s = BOUNDS_S[index - 1] if index else 0.0
                return 1000 * (low_s + (BOUNDS_S[index] - low_s) * left / count)
            left -= count
        return None


NO_REQUESTS: Final = Requests()


class Point(Struct):
    """What happened at a site within some time."""

    own: Requests = NO_REQUESTS
    """From the site's applications, wherever they ran. Summed over all sites, each request counts once."""
    received: Requests = NO_REQUESTS
    """Forwarded to it by other sites."""
    counted_ms: Amount = 0
    """Time in which the gateway counted requests."""
    measured_ms: Amount = 0
    """Time that the following fields cover."""
    cpu_ms: Amount = 0
    """``measured_ms`` multiplied by the busy share of the machine's processors."""
    slots_ms: Amount = 0
    """``measured_ms`` multiplied by the share of inference slots in use."""
    sent_bytes: Amount = 0
    received_bytes: Amount = 0
    memory_percent: Annotated[float, Range(0, 100)] | None = None
    """The highest reading."""
    temperature_c: float | None = None
    """The highest reading."""
    origins: Annotated[tuple[Origin, ...], AtMost(ORIGINS_MAX)] = ()
    """The restrictions on the requests, which outlive the settings that made them. Only stored, never sent."""

    def plus(self, more: "Point") -> "Point":
        """Return the point that covers the times of both points."""
        return Point(
            self.own.plus(more.own),
            self.received.plus(more.received),
            self.counted_ms + more.counted_ms,
            self.measured_ms + more.measured_ms,
            self.cpu_ms + more.cpu_ms,
            self.slots_ms + more.slots_ms,
            self.sent_bytes + more.sent_bytes,
            self.received_bytes + more.received_bytes,
            highest(self.memory_percent, more.memory_percent),
            highest(self.temperature_c, more.temperature_c),
            tuple(dict.fromkeys(self.origins + more.origins))[:ORIGINS_MAX],
        )


NO_POINT: Final = Point()


def highest(one: float | None, other: float | None) -> float | None:
    """The higher of two readings, which may be missing."""
    return other if one is None else one if other is None else max(one, other)


class Curve(Struct):
    """A site's answer to the question ``history``."""

    now_s: Amount
    """Its wall clock, Unix time."""
    points: Annotated[tuple[tuple[Amount, Point], ...], AtMost(POINTS_MAX)]
    """Each with the start of its step by that clock. Steps in which the site did not run are missing."""


class LiveModel(Struct):
    """The requests for all versions of a model in a ``LiveCurve``."""

    name: Annotated[str, AtMost(256)]
    requests: Requests
    counts: Annotated[tuple[Count, ...], AtMost(LIVE_STEPS)]
    """Their number in each step."""


class LiveCurve(Struct):
    """A site's answer to the question ``live-requests``: those of its own applications, in steps of ``LIVE_STEP_S``."""

    steps: Annotated[tuple[tuple[Amount, Requests], ...], AtMost(LIVE_STEPS)]
    """The oldest first, each with the milliseconds in which requests were counted. The last one is the present, so the
    clocks of sites need not agree."""
    models: Annotated[tuple[LiveModel, ...], AtMost(LIVE_MODELS_MAX)]
    """The busiest."""
    has_more_models: bool = False
