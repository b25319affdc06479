"""Checks that no class loses its recall or its precision, whatever the metric says.

A rare class has few labels, so the lack of bad news proves nothing. A class is in doubt until the traffic shows that
the candidate keeps its answers, or labels show that it keeps the right ones.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from agent.features.learning.logic.evidence import RISK, Evidence, boundary

RECALL_KEPT: Final = 0.6
"""A smaller share of the served version's recall is a collapse. It is above a half, so that a half is clearly below."""
ERRORS: Final = 2.7
"""Standard errors above ``RECALL_KEPT`` that clear a class. A half falls further below with each look."""
PRECISION_KEPT: Final = 0.5
SHRUNK: Final = 0.8
"""A class with a smaller share of its former answers or hits needs proof by labels."""
ROWS_ENOUGH: Final = 2000
"""Inputs after which a class is no longer in doubt merely because it is rare; a quarter if none of it has changed."""
CLASSES_FEW: Final = 20
"""With more, there are not labels enough to check each class's new answers."""
GUESSED_RATE_MIN: Final = 0.1
GUESSED_SHARE_MIN: Final = 0.25
"""A class is guessed if its rate of false alarms exceeds both that rate and this share of its recall."""


class Objection(NamedTuple):
    """Why a class stands in the way."""

    name: str
    measure: str
    is_proved: bool


@dataclass(slots=True)
class _Tally:
    """The answers or the hits of one class: by both versions, only by the served one, and only by the candidate."""

    kept: float = 0.0
    lost: float = 0.0
    won: float = 0.0
    count: int = 0
    # Sums of squares by input, because the boxes of one picture vary together.
    served_squares: float = 0.0
    lost_squares: float = 0.0
    won_squares: float = 0.0

    def add(self, before: float, after: float, count: int, weight: float = 1.0, square: float = 1.0) -> None:
        if before or after:
            lost = max(0, before - after)
            won = max(0, after - before)
            self.kept += count * weight * min(before, after)
            self.lost += count * weight * lost
            self.won += count * weight * won
            self.count += count
            self.served_squares += count * square * before**2
            self.lost_squares += count * square * lost**2
            self.won_squares += count * square * won**2

    def margin(self, share: float) -> float:
        """By how much the candidate exceeds this share of what the served version has."""
        return self.kept + self.won - share * (self.kept + self.lost)

    def variance(self, share: float) -> float:
        """The binomial variance of ``margin``, if the candidate has exactly this share."""
        return share * ((1 - share) * self.served_squares + self.won_squares)

    def holds(self, share: float, unseen: float = 0.0) -> bool:
        """Whether the candidate surely has this share, although one more label might show a loss of ``unseen``."""
        return self.margin(share) > ERRORS * math.sqrt(self.variance(share) + (RECALL_KEPT * unseen) ** 2)

    def has_changed(self, classes: int) -> bool:
        """Whether the versions differ by more than the unluckiest of so many classes would by chance."""
        return (self.lost - self.won) ** 2 > 2 * math.log(classes) * (self.lost_squares + self.won_squares)

    def shrinks(self, classes: int) -> bool:
        return self.margin(SHRUNK) < 0 and self.has_changed(classes)

    def grows(self, classes: int) -> bool:
        return RECALL_KEPT * (self.kept + self.won) > self.kept + self.lost > 0 and self.has_changed(classes)


@dataclass(slots=True)
class _Class:
    """What is known of one class."""

    answers: _Tally = field(default_factory=_Tally)
    hits: _Tally = field(default_factory=_Tally)
    answer_squares: list[float] = field(default_factory=lambda: [0.0, 0.0])
    """The squared weights of each version's labelled answers."""


def objections(evidence: Evidence, declared: Collection[str]) -> Iterator[Objection]:
    """Yield the classes that collapse or still may."""
    classes = _count_classes(evidence, declared)
    for name, counts in sorted(classes.items()):
        if not evidence.is_absent(name):
            yield from _check_recall(evidence, name, counts, len(classes))
            yield from _check_precision(evidence, name, counts, len(classes))


def _check_recall(evidence: Evidence, name: str, counts: _Class, classes: int) -> Iterator[Objection]:
    answers = counts.answers
    hits = counts.hits
    if classes <= CLASSES_FEW and hits.won <= hits.lost:
        answers = replace(answers, won=0)  # they may all be wrong, as when two classes are swapped
    rows_needed = ROWS_ENOUGH if answers.lost else ROWS_ENOUGH // 4
    is_unseen = evidence.rows.total() < rows_needed and not answers.holds(RECALL_KEPT)
    share = RECALL_KEPT * (1 - _guessed_share(evidence, name))
    needs_proof = is_unseen or answers.shrinks(classes) or hits.shrinks(classes)
    if needs_proof and not hits.holds(share, evidence.dispute_weight):
        unlabelled = evidence.totals[0][f"hits:{name}"] - evidence.known[0][f"hits:{name}"]  # may be hits of both
        chance = boundary(hits.count, RISK / classes) * math.sqrt(hits.variance(share))
        yield Objection(name, "recall", is_proved=hits.lost > 0 and hits.margin(share) + unlabelled < -chance)


def _guessed_share(evidence: Evidence, name: str) -> float:
    """Return the share of a class's hits that the served version owes to guesses which the candidate does not make.

    A version that gives a class to a third of all inputs has a recall of a third without knowing anything. So a guessed
    class, most of whose answers are wrong, has its rate of false alarms taken off its recall, as in Youden's index.
    """
    served = evidence.known[0]
    hits = evidence.known[0][f"hits:{name}"]
    false, still_false = (totals[f"answers:{name}"] - totals[f"hits:{name}"] for totals in evidence.known)
    if "pictures" in served or not 0 < hits < false or still_false >= false:
        return 0.0
    recall = hits / served[f"labels:{name}"]
    others = served["labels"] - served[f"labels:{name}"]
    if false / others <= max(GUESSED_RATE_MIN, GUESSED_SHARE_MIN * recall):
        return 0.0
    return min(1, (false - still_false) / others / recall)


def _check_precision(evidence: Evidence, name: str, counts: _Class, classes: int) -> Iterator[Objection]:
    before, after = (
        _Precision(totals[f"hits:{name}"], totals[f"answers:{name}"], squares)
        for totals, squares in zip(evidence.known, counts.answer_squares, strict=True)
    )
    grows = counts.answers.grows(classes)
    if grows or after.hits * before.answers < PRECISION_KEPT * before.hits * after.answers:
        errors = boundary(counts.hits.count, RISK / classes) / math.sqrt(2)
        if after.bound(errors) < PRECISION_KEPT * before.bound(-errors):
            yield Objection(name, "precision", is_proved=True)
        elif grows and after.bound(-1) < PRECISION_KEPT * before.bound(1):
            yield Objection(name, "precision", is_proved=False)


class _Precision(NamedTuple):
    hits: float
    answers: float
    squares: float

    def bound(self, errors: float) -> float:
        """Return Wilson's bound, so many standard errors above or below the precision."""
        if not self.answers:
            return float(errors > 0)
        share = min(1, self.hits / self.answers)
        step = errors**2 * self.squares / self.answers**2
        width = math.sqrt(step * share * (1 - share) + step**2 / 4)
        return (share + step / 2 + math.copysign(width, errors)) / (1 + step)


def _count_classes(evidence: Evidence, declared: Collection[str]) -> dict[str, _Class]:
    classes = defaultdict(_Class, {name: _Class() for name in declared})
    known = evidence.known[0]
    for case, count in evidence.rows.items():
        before, after = case.totals
        for name in case.classes:
            classes[name].answers.add(before.get(f"answers:{name}", 0), after.get(f"answers:{name}", 0), count)
    for case, count in evidence.labelled.items():
        (before, after) = case.totals
        weight = evidence.weights[case]
        for name in case.classes:
            counts = classes[name]
            square = weight**2
            if case.stratum and weight > 1:  # the traffic has counted these, so only their share of hits is uncertain
                square -= weight * (weight - 1) * known[f"hits:{name}"] / (known[f"answers:{name}"] + weight)
            counts.hits.add(before.get(f"hits:{name}", 0), after.get(f"hits:{name}", 0), count, weight, square)
            for side, totals in enumerate(case.totals):
                counts.answer_squares[side] += count * (weight * totals.get(f"answers:{name}", 0)) ** 2
    return classes
