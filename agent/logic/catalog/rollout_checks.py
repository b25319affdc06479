"""The gates of a rollout: limits for errors and latency of a new version, evaluated at each site.

A gate fails as soon as the result is certain. The error rate is relative to the requests so far, but at least
``ERRORS_OF_MIN``, so that a single early error does not count as 100 percent. Latency is checked from
``P99_OF_MIN`` requests on. Requests with a status like 400 are errors of the callers and are ignored, unless there are
many more than for the previous version: then the new one probably expects other inputs.
"""

from agent.foundation.frozen_struct import Struct
from agent.wire.catalog_documents import Rollout
from agent.wire.membership_records import FailedCheck

ERRORS_OF_MIN = 20
INVALID_MORE_MAX = 0.2
"""Allowed increase of the share of invalid requests, since some callers are wrong now and then."""
MISSED_MIN = 2
"""A version that has answered nothing when its observation ends fails with so many missed requests."""
ODD_REQUESTS_MAX = 2
"""Failures of both versions that never hold a rollout, however quiet the site is."""
P99_OF_MIN = 100
"""Fewest requests for a 99th percentile."""
BOUNDS_S = tuple(0.0005 * 1.25**step for step in range(53))
"""Histogram bounds from half a millisecond to a minute, with about 10 % precision for the p99."""
REPORTED_MAX = 2**31
"""Largest reported number (``wire.membership_records.RolloutProgress``)."""


class RequestCounts(Struct):
    """Request counters of one version at this site."""

    requests: int = 0
    """All requests, including errors."""
    errors: int = 0
    """Those that failed or hung (``serving.request_endings``)."""
    times: tuple[int, ...] = ()
    """Requests by duration, for ``BOUNDS_S`` and above; empty: none."""
    invalid: int = 0
    """Status 400 and the like; not included in ``requests``."""
    asked: int = 0
    """Requests that have begun, except those that turned out to say nothing about the version; so it can fall."""
    missed: int = 0
    """Requests that it refused or answered with null, or whose clients gave up, unlike the previous version."""
    shared_errors: int = 0
    """Requests on which the previous version failed too; not included in ``requests``."""

    def minus(self, former: "RequestCounts") -> "RequestCounts":
        """Return the increase since ``former``, or everything if the counters were reset in between."""
        if former.all > self.all or len(former.times) not in (0, len(self.times)):
            return self
        before = former.times or (0,) * len(self.times)
        return RequestCounts(
            self.requests - former.requests,
            max(0, self.errors - former.errors),
            tuple(max(0, b - a) for a, b in zip(before, self.times, strict=True)),
            max(0, self.invalid - former.invalid),
            self.asked - former.asked,
            max(0, self.missed - former.missed),
            max(0, self.shared_errors - former.shared_errors),
        )

    def plus(self, more: "RequestCounts") -> "RequestCounts":
        """Return the sum."""
        a, b = self.times or (0,) * len(more.times), more.times or (0,) * len(self.times)
        times = tuple(x + y for x, y in zip(a, b, strict=True))
        return RequestCounts(
            self.requests + more.requests,
            self.errors + more.errors,
            times,
            self.invalid + more.invalid,
            max(0, self.asked + more.asked),
            self.missed + more.missed,
            self.shared_errors + more.shared_errors,
        )

    @property
    def all(self) -> int:
        """All requests, including invalid ones."""
        return self.requests + self.invalid

    @property
    def p99_ms(self) -> float:
        """The 99th percentile of the duration, interpolated; 0: too few requests."""
        return self.percentile_ms(99) if sum(self.times) >= P99_OF_MIN else 0.0

    def percentile_ms(self, percent: float) -> float:
        """A percentile of the duration, interpolated, however few requests there are; 0: none."""
        if not (total := sum(self.times)):
            return 0.0
        wanted, below, low_s = percent / 100 * total, 0, 0.0
        for bound_s, count in zip(BOUNDS_S, self.times, strict=False):
            if count and below + count >= wanted:
                return 1000.0 * (low_s + (bound_s - low_s) * (wanted - below) / count)
            below, low_s = below + count, bound_s
        return 1000.0 * 2 * BOUNDS_S[-1]  # above the last bound: assume twice that


NO_COUNTS = RequestCounts()


class Meter:
    """Sums up counters that are reset when the counting process restarts."""

    def __init__(self) -> None:
        self.total = RequestCounts()
        self._seen = RequestCounts()

    def note(self, counts: RequestCounts) -> None:
        """Add the current counters."""
        self.total = self.total.plus(counts.minus(self._seen))
        self._seen = counts


def evaluate_gates(terms: Rollout, tried: RequestCounts, former: RequestCounts) -> tuple[FailedCheck, str]:
    """Return the first failed gate with the reason; ``FailedCheck.NONE`` if all pass.

    Args:
        terms: the gates.
        tried: counters of the new version since its start here.
        former: counters of the previous version.
    """
    if tried.errors > terms.error_rate_max * max(tried.requests, ERRORS_OF_MIN):
        return FailedCheck.ERRORS, (
            f"{tried.errors} of {tried.requests} requests failed; {terms.error_rate_max:.2%} are allowed"
        )
    if tried.missed > max(INVALID_MORE_MAX, terms.error_rate_max) * max(tried.all, tried.asked, ERRORS_OF_MIN):
        return _blame_missed(tried)
    if former.all >= ERRORS_OF_MIN:
        share = former.invalid / former.all
        if tried.invalid > (share + INVALID_MORE_MAX) * max(tried.all, ERRORS_OF_MIN):
            return FailedCheck.INVALID, (
                f"{tried.invalid} of {tried.all} requests do not fit it (status 400); of the "
                f"previous version {share:.2%} did not"
            )
    p99_ms = tried.p99_ms
    if terms.p99_ms_max and p99_ms > terms.p99_ms_max:
        return FailedCheck.LATENCY, f"p99 is {p99_ms:.1f} ms; {terms.p99_ms_max:g} ms are allowed"
    former_ms = former.p99_ms
    if terms.p99_ratio_max and former_ms and p99_ms > terms.p99_ratio_max * former_ms:
        return FailedCheck.LATENCY, (
            f"p99 is {p99_ms:.1f} ms, of the previous version {former_ms:.1f} ms; "
            f"{terms.p99_ratio_max:g} times that is allowed"
        )
    return FailedCheck.NONE, ""


def evaluate_at_end(terms: Rollout, tried: RequestCounts) -> tuple[FailedCheck, str]:
    """As ``evaluate_gates``, for what only a whole observation can show."""
    if tried.requests > tried.errors or tried.errors + tried.missed < MISSED_MIN or not tried.missed:
        return FailedCheck.NONE, ""
    return _blame_missed(tried) if terms.error_rate_max < 1 else (FailedCheck.NONE, "")


def _blame_missed(tried: RequestCounts) -> tuple[FailedCheck, str]:
    if tried.invalid >= tried.missed:
        return (
            FailedCheck.INVALID,
            f"{tried.missed} of {tried.all} requests do not fit it (status 400), unlike the previous version",
        )
    return (
        FailedCheck.ERRORS,
        f"{tried.missed} requests got a refusal, null or no response in time, and the previous version served them",
    )


def describe_shared_errors(terms: Rollout, tried: RequestCounts, former: RequestCounts) -> str:
    """Say why too many failures of both versions leave the new one unproven; empty if they do not."""
    failed = tried.errors + tried.shared_errors
    total = tried.requests + tried.shared_errors
    allowed = terms.error_rate_max + former.errors / max(former.requests, ERRORS_OF_MIN)
    if tried.shared_errors <= ODD_REQUESTS_MAX or failed <= allowed * total:
        return ""
    return (
        f"{failed} of {total} requests failed, {tried.shared_errors} of them with the previous version too; it goes on"
        f" after {terms.observe_s:g} s of responses without such failures"
    )


def rounded(number: float) -> int:
    """Round down to a power of two, so that reported numbers change rarely."""
    integer = int(number)
    return 0 if integer < 1 else min(REPORTED_MAX, 1 << (integer.bit_length() - 1))
