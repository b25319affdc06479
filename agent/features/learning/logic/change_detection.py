"""Finds a lasting change in a series of periods: of a rate such as a recall, or of a mean error.

Each recent period is tried as the beginning of the change. The change must be large enough to matter, and far beyond
chance. Requests are not independent, so chance is scaled by how much neighbouring periods used to differ, weekends
included. Nothing is remembered between two tests, because labels come late and get corrected.
"""

import math
from collections.abc import Callable, Sequence
from itertools import accumulate, pairwise
from typing import Final, NamedTuple

REFERENCE_MAX: Final = 56
"""The periods before a change with which it is compared."""
SURPRISE_MIN: Final = 18.0
"""The square of 4.2 standard deviations, because a year has thousands of tests."""
SURPRISE_TO_STAY: Final = 9.0
"""This much keeps an alert up, so that it does not come and go. A recovery needs the same."""
_RECOVERIES: Final = (1, 2, 4, 7, 14, 28, 56)
_TOP_FIFTH: Final = 1.64
"""Where the top fifth of chi-squared begins. A weekend's two steps fill that fifth, and an outage's do not."""


class Tally(NamedTuple):
    """The sum of a quantity over some cases. Without ``squares``, it is 0 or 1 in each."""

    cases: float = 0.0
    total: float = 0.0
    squares: float = 0.0

    @property
    def mean(self) -> float:
        """The rate, or the mean error."""
        return self.total / self.cases

    def plus(self, other: "Tally") -> "Tally":
        """Return the tally of the cases of both."""
        return Tally(self.cases + other.cases, self.total + other.total, self.squares + other.squares)


def pooled(series: Sequence[Tally]) -> Tally:
    """Return the tally of all periods."""
    return Tally(*map(sum, zip(*series, strict=True)))


def surprise(first: Tally, second: Tally) -> float:
    """Return how much two means differ, in squared standard deviations if the cases were independent."""
    if not (first.squares or second.squares):
        return 2 * (_log_likelihood(first) + _log_likelihood(second) - _log_likelihood(first.plus(second)))
    # An error is taken to vary at least by its own size, so one huge error is one piece of evidence.
    variance = sum(part.squares / part.total**2 if part.squares else 1 / part.cases for part in (first, second))
    low, high = sorted((first.mean, second.mean))
    return math.log(max(low / high, 0.1)) ** 2 / variance


def change_in(
    series: Sequence[Tally], starts: range, matters: Callable[[int, float, float], bool], limit: float
) -> int | None:
    """Return the likeliest of ``starts`` as the first period of a change that still lasts, or None.

    Args:
        series: the periods that have cases, the oldest first.
        starts: indexes, from 1.
        matters: whether a change at an index, from one mean to another, is worth an alert.
        limit: the least surprise.
    """
    since = [*accumulate(reversed(series), Tally.plus)][::-1]
    found = []
    cases, totals, squares = zip(*series, strict=True)
    for start in starts:
        reference = slice(max(0, start - REFERENCE_MAX), start)
        before = Tally(sum(cases[reference]), sum(totals[reference]), sum(squares[reference]))
        if not matters(start, before.mean, since[start].mean) or (evidence := surprise(before, since[start])) < limit:
            continue
        steps = sorted(surprise(*pair) for pair in pairwise(series[reference])) or [0.0]
        noise = max(1.0, steps[-max(1, len(steps) // 5)] / _TOP_FIFTH)
        if evidence >= limit * noise and not _has_recovered(before.mean, series[start:], noise):
            found.append((evidence, start))
    return max(found)[1] if found else None


def _has_recovered(usual: float, changed: Sequence[Tally], noise: float) -> bool:
    """Whether the latest periods have clearly come back at least three quarters of the way."""
    side = math.copysign(1, pooled(changed).mean - usual)
    splits = ((pooled(changed[:-length]), pooled(changed[-length:])) for length in _RECOVERIES if length < len(changed))
    return any(
        side * (latest.mean - usual) < side * (earlier.mean - usual) / 4
        and surprise(earlier, latest) >= SURPRISE_TO_STAY * noise
        for earlier, latest in splits
    )


def _log_likelihood(tally: Tally) -> float:
    return sum(part * math.log(part / tally.cases) for part in (tally.total, tally.cases - tally.total) if part > 0)
