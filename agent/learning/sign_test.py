"""Decides whether a candidate beats the served version, from labelled inputs on which the two disagree.

A sign test (McNemar's exact test) is repeated after each label, so that a clear case needs few labels. Each look is
another chance to be wrong, so all looks use one stricter level (Pocock 1977).
"""

from collections.abc import Iterable
from dataclasses import dataclass
from math import comb

from agent.wire.membership_records import Comparison

DECISIVE_MAX = 50
"""Wins and losses after which a candidate that has not proved better is declined."""
LABELS_MAX = 150
"""The same including ties, where both versions are wrong; it bounds a labeller's work."""
LEVEL = 0.013
"""Of one look. All looks together accept less than 5 % of the candidates that win only half of the time."""


@dataclass(frozen=True, slots=True)
class Score:
    """The candidate's results so far."""

    wins: int = 0
    losses: int = 0
    ties: int = 0

    @property
    def verdict(self) -> Comparison:
        """``RUNNING`` while further labels could show that the candidate is better."""
        if _is_significant(self.wins, self.losses):
            return Comparison.BETTER
        left = min(DECISIVE_MAX, LABELS_MAX - self.ties) - self.wins - self.losses
        if _is_significant(self.losses, self.wins) or not _is_significant(self.wins + left, self.losses):
            return Comparison.NOT_BETTER
        return Comparison.RUNNING

    def after(self, gains: Iterable[float]) -> "Score":
        """Count labels until there is a verdict; a gain is positive if the candidate's answer was the better one."""
        score = self
        for gain in gains:
            if score.verdict is not Comparison.RUNNING:
                break
            score = Score(score.wins + (gain > 0), score.losses + (gain < 0), score.ties + (gain == 0))
        return score


def _is_significant(more: int, fewer: int) -> bool:
    return sum(comb(more + fewer, count) for count in range(fewer + 1)) <= LEVEL * (1 << (more + fewer))
