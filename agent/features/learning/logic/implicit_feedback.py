"""Finds the periods in which silence cannot be trusted, because the application has acted on the model's answers.

A payment that is blocked gets no chargeback. Silence would then label every fraud that the model has caught as honest,
and a version that lets it through would look better. So reports must confirm some of the *flags*, the answers that
differ from the label of silence.
"""

from collections import Counter
from collections.abc import Sequence
from enum import IntEnum
from typing import Final

FLAGS_MIN: Final = 20
"""Fewer flags may all be false alarms, and a version that drops them loses little."""
FLAGS_JUDGED: Final = (50, 400)
"""Few flags show when the reports stopped, and many show that the few reports that remain are too few."""
CONFIRMED_ENOUGH: Final = 0.1
"""A model that is no better than chance may reach this share, but one whose flags are blocked does not."""


class Outcome(IntEnum):
    """What became of a request. The numbers are stored."""

    QUIET = 0
    MISSED = 1
    FLAGGED = 2
    CONFIRMED = 3


def outcome_of(answer: object, label: object, silence: str) -> Outcome:
    """Return whether the model has flagged a request, and whether anybody has reported it."""
    if answer in (silence, None):
        return Outcome.QUIET if label == silence else Outcome.MISSED
    return Outcome.FLAGGED if label == silence else Outcome.CONFIRMED


def unconfirmed(periods: Sequence[Counter[int]]) -> list[bool]:
    """Tell for each period whether its flags lack reports. Each is judged with as many before it as that takes."""
    verdicts = [False] * len(periods)
    for size in FLAGS_JUDGED:
        window = Counter[int]()
        first = 0
        for end, period in enumerate(periods, 1):
            window.update(period)
            while _flags(window) - _flags(periods[first]) >= size:
                window.subtract(periods[first])
                first += 1
            # The first periods alone may lack reports by chance, so they wait for the verdict on a full window.
            if (_flags(window) >= size or end == len(periods)) and _lacks_reports(window):
                verdicts[first:end] = [True] * (end - first)
    return verdicts


def _flags(outcomes: Counter[int]) -> int:
    return outcomes[Outcome.FLAGGED] + outcomes[Outcome.CONFIRMED]


def _lacks_reports(outcomes: Counter[int]) -> bool:
    """Whether flags are reported far less often than other requests, or seldom and hardly more often."""
    if (flags := _flags(outcomes)) < FLAGS_MIN:
        return False
    missed = outcomes[Outcome.MISSED] / max(1, outcomes.total() - flags)
    return outcomes[Outcome.CONFIRMED] / flags <= max(missed / 2, min(2 * missed, CONFIRMED_ENOUGH))
