"""Checks that no class loses its recall or its precision, whatever the metric says.

A rare class has few labels, so the lack of bad news proves nothing. A class is in doubt until the traffic shows that
the candidate keeps its answers, or labels show that it keeps the right ones.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

from agent.learning.evidence import RISK, Evidence, boundary

RECALL_KEPT: Final = 0.6
"""A smaller share of the served version's recall is a collapse. It is above a half, so that a half is clearly below."""
ERRORS: Final = 2.2
"""Standard errors above ``RECALL_KEPT`` that clear a class. A half falls further below with each look."""
PRECISION_KEPT: Final = 0.5
SHRUNK: Final = 0.8
"""A class with a smaller share of its former answers or hits needs proof by labels."""
ROWS_ENOUGH: Final = 2000
"""Inputs after which a class is no longer in doubt merely because it is rare; a quarter if none of it has changed."""
CLASSES_FEW: Final = 20
"""With more, there are not labels enough to check each class's new answers."""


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
    variance: float = 0.0
    """Of ``margin``."""
    change_variance: float = 0.0

    def add(self, before: float, after: float, count: int, weight: float = 1.0, square: float = 1.0) -> None:
        if before or after:
            kept, lost, won = min(before, after), max(0, before - after), max(0, after - before)
            self.kept += count * weight * kept
            self.lost += count * weight * lost
            self.won += count * weight * won
            self.count += count
            # Binomial variances at the very border of a collapse; the boxes of one picture vary together.
            self.variance += count * square * RECALL_KEPT * ((1 - RECALL_KEPT) * before**2 + won**2)
            self.change_variance += count * square * (after - before) ** 2

    def margin(self, share: float = RECALL_KEPT) -> float:
        return self.kept + self.won - share * (self.kept + self.lost)

    def holds(self, unseen: float = 0.0) -> bool:
        return self.margin() > ERRORS * math.sqrt(self.variance + (RECALL_KEPT * unseen) ** 2)

    def shrinks(self, classes: int) -> bool:
        """Whether it falls by more than the unluckiest of so many classes would by chance."""
        return self.margin(SHRUNK) < 0 and (self.lost - self.won) ** 2 > 2 * math.log(classes) * self.change_variance


def objections(evidence: Evidence, classes: Collection[str]) -> Iterator[Objection]:
    """Yield the classes that collapse or still may; ``classes`` are the declared ones."""
    answers, hits, squares = _tallies(evidence)
    names, rows = sorted({*classes, *answers, *hits}), evidence.rows.total()
    for name in names:
        said, right = answers[name], hits[name]
        strict = boundary(right.count, RISK / len(names))
        grows = RECALL_KEPT * (said.kept + said.won) > said.kept + said.lost > 0
        grows &= (said.won - said.lost) ** 2 > 2 * math.log(len(names)) * said.change_variance
        if len(names) <= CLASSES_FEW and right.won <= right.lost:
            said.won = 0  # they may all be wrong, as when two classes are swapped
        is_unseen = rows < (ROWS_ENOUGH if said.lost else ROWS_ENOUGH // 4) and not said.holds()
        if is_unseen or said.shrinks(len(names)) or right.shrinks(len(names)):
            # Agreed answers without labels may be hits of both versions.
            margin = right.margin() + evidence.totals[0][f"hits:{name}"] - evidence.known[0][f"hits:{name}"]
            if not right.holds(evidence.dispute_weight) and not evidence.is_absent(name):
                yield Objection(name, "recall", right.lost > 0 and margin < -strict * math.sqrt(right.variance))
        if (grows or _precision_falls(evidence, name)) and not evidence.is_absent(name):
            before, after = (
                (totals[f"hits:{name}"], totals[f"answers:{name}"], square)
                for totals, square in zip(evidence.known, squares[name], strict=True)
            )
            if _wilson(*after, strict / math.sqrt(2)) < PRECISION_KEPT * _wilson(*before, -strict / math.sqrt(2)):
                yield Objection(name, "precision", is_proved=True)
            elif grows and _wilson(*after, -1) < PRECISION_KEPT * _wilson(*before, 1):
                yield Objection(name, "precision", is_proved=False)


def _precision_falls(evidence: Evidence, name: str) -> bool:
    (before, after), hits, answers = evidence.known, f"hits:{name}", f"answers:{name}"
    return after[hits] * before[answers] < PRECISION_KEPT * before[hits] * after[answers]


def _tallies(evidence: Evidence) -> tuple[dict[str, _Tally], dict[str, _Tally], dict[str, list[float]]]:
    """Return each class's answers, its hits, and the squared weights of each version's labelled answers."""
    answers, hits = defaultdict[str, _Tally](_Tally), defaultdict[str, _Tally](_Tally)
    squares, known = defaultdict[str, list[float]](lambda: [0.0, 0.0]), evidence.known[0]
    for case, count in evidence.rows.items():
        before, after = case.totals
        for name in case.classes:
            answers[name].add(before.get(f"answers:{name}", 0), after.get(f"answers:{name}", 0), count)
    for case, count in evidence.labelled.items():
        (before, after), weight = case.totals, evidence.weights[case]
        for name in case.classes:
            square = weight**2
            if case.stratum and weight > 1:  # the traffic has counted these, so only their share of hits is uncertain
                square -= weight * (weight - 1) * known[f"hits:{name}"] / (known[f"answers:{name}"] + weight)
            hits[name].add(before.get(f"hits:{name}", 0), after.get(f"hits:{name}", 0), count, weight, square)
            for side, totals in enumerate(case.totals):
                squares[name][side] += count * (weight * totals.get(f"answers:{name}", 0)) ** 2
    return answers, hits, squares


def _wilson(hits: float, answers: float, squares: float, errors: float) -> float:
    """Return Wilson's bound of a precision, so many standard errors above or below it."""
    if not answers:
        return float(errors > 0)
    share, step = min(1, hits / answers), errors**2 * squares / answers**2
    return (share + step / 2 + math.copysign(math.sqrt(step * share * (1 - share) + step**2 / 4), errors)) / (1 + step)
