"""Failures and false alarms that go on counting when a full data set has dropped their readings.

Twenty devices fill a data set within a week, and a proof takes the failures of months. All times are those at which the
readings arrived, because a data set drops them in that order.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import Final, NamedTuple

CASES_MAX: Final = 2000
"""Far more than any proof takes. Beyond it, the oldest go."""


class ScoredCase(NamedTuple):
    """A failure or a false alarm. It names no device."""

    first_s: float
    last_s: float
    last_sample: str
    answers: tuple[str, str, str]
    """The served version's, that of the candidate of its time, and the label."""


def renew(
    stored: Iterable[ScoredCase], present: Iterable[tuple[ScoredCase, Collection[str]]], dropped_until: float
) -> list[ScoredCase]:
    """Return the cases to store. ``present`` has those of the remaining readings, each with its samples.

    A case whose first reading has gone stays as it was, and the rest of it is no further case.
    """
    kept = [case for case in stored if case.first_s <= dropped_until]
    ends = {case.last_sample for case in kept}
    return sorted([*kept, *(case for case, samples in present if ends.isdisjoint(samples))])[-CASES_MAX:]


def count_past(stored: Sequence[ScoredCase], dropped_until: float) -> Counter[tuple[str, str, str]]:
    """Count the cases of which no reading remains, by their ``answers``."""
    return Counter(case.answers for case in stored if case.last_s <= dropped_until)
