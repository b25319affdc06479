"""Two versions' answers to the same inputs, with the labels weighted so that they stand for the traffic."""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Final

from agent.features.learning.logic.disagreements import error
from agent.features.learning.logic.labels import Label
from agent.features.learning.logic.metrics import Totals, by_class, totals_of

RISK: Final = 0.05
"""Of a wrong verdict, over all looks at one comparison."""
PRIOR_CASES: Final = 10
"""The boundary is lowest at about five times as many cases, and rises only slowly after that."""
ABSENT_AFTER: Final = 300
"""A class that none of so many labelled disputes has is taken not to occur at the site."""


def boundary(count: int, risk: float = RISK) -> float:
    """Return the standard errors by which a sum must exceed 0 if it is tested after each term (Robbins' mixture)."""
    steps = max(1, count) / PRIOR_CASES
    return math.sqrt((1 + 1 / steps) * 2 * math.log(1 + math.sqrt(1 + steps) / (2 * risk)))


@dataclass(frozen=True, eq=False)
class Case:
    """One input. Without a label, it is scored as if the served version were right."""

    served: Label
    candidate: Label
    label: Label | None = None
    weight: float = 1.0
    group: str = ""
    """Cases of one group may depend on each other."""

    @cached_property
    def is_disputed(self) -> bool:
        """Whether the answers differ."""
        return bool(error(self.candidate, self.served))

    @cached_property
    def stratum(self) -> str | None:
        """Inputs of one stratum are equally likely to get a label: the disputes (None), and each agreed class."""
        return None if self.is_disputed else self.served if isinstance(self.served, str) else ""

    @cached_property
    def totals(self) -> tuple[Totals, Totals]:
        """Those of the served version and of the candidate."""
        label = self.served if self.label is None else self.label
        before = totals_of(self.served, label)
        return before, totals_of(self.candidate, label) if self.is_disputed else before

    @cached_property
    def change(self) -> Totals:
        """What the candidate adds to the served version's totals."""
        before, after = self.totals
        return {key: step for key in before | after if (step := after.get(key, 0) - before.get(key, 0))}

    @cached_property
    def classes(self) -> set[str]:
        """Those in either answer."""
        return {name for totals in self.totals for name in by_class(totals, "answers")}

    @cached_property
    def swapped(self) -> "Case":
        """The same input, with the versions in each other's place."""
        return Case(self.candidate, self.served)


_shared_case = lru_cache(4096)(Case)


def case_of(served: Label, candidate: Label, label: Label | None = None, weight: float = 1.0, group: str = "") -> Case:
    """Return a case. Equal ones of classes are one object, so that thousands cost no more than a few."""
    if isinstance(served, str) and isinstance(candidate, str) and isinstance(label, str | None):
        return _shared_case(served, candidate, label, weight, group)
    return Case(served, candidate, label, weight, group)


class Evidence:
    """All that is known at one look.

    Args:
        labelled: cases that neither version has trained on.
        traffic: inputs that were chosen whatever the answers, without their labels. They give each stratum its size.
        others: further inputs without their labels, which show only how the answers can differ.
    """

    def __init__(self, labelled: Iterable[Case], traffic: Iterable[Case], others: Iterable[Case] = ()) -> None:
        self.labelled = Counter(labelled)
        self.rows = Counter(traffic)
        sizes, counts, weights = (defaultdict[str | None, float](float) for _ in range(3))
        for case, count in self.rows.items():
            sizes[case.stratum] += count
        for case, count in self.labelled.items():
            counts[case.stratum] += count
            weights[case.stratum] += count * case.weight
        # One more case in each stratum stands for its unlabelled part, so that a single label does not define it.
        rows_each = {stratum: (sizes[stratum] + 1) / (counts[stratum] + 1) for stratum in (None, *sizes, *counts)}
        self.disputes = int(counts[None])
        self.dispute_weight = rows_each[None]
        self.weights = {
            case: rows_each[case.stratum] * case.weight * counts[case.stratum] / weights[case.stratum]
            for case in self.labelled
        }
        assumed = [
            (case, count * (rows_each[case.stratum] - 1) / sizes[case.stratum])
            for case, count in self.rows.items()
            if not case.is_disputed and rows_each[case.stratum] > 1
        ]
        known = [(case, count * self.weights[case]) for case, count in self.labelled.items()]
        self.known = _totals(known)
        """Both versions' totals by the labels alone."""
        self.totals = _totals(known + assumed) if assumed else self.known
        """The same, where agreed answers are taken as right as far as they lack labels."""
        self.assumed_share = sum(weight for _, weight in assumed) / max(1, self.rows.total())
        self.traffic = self.rows.total()
        self.rows.update(others)

    def is_absent(self, name: str) -> bool:
        """Whether the labels show that a class does not occur, so that nothing is lost with its answers."""
        return self.disputes >= ABSENT_AFTER and not self.known[0][f"labels:{name}"]


def _totals(weighted: Iterable[tuple[Case, float]]) -> tuple[Totals, Totals]:
    sums: tuple[Totals, Totals] = (defaultdict(float), defaultdict(float))
    for case, weight in weighted:
        for side, totals in zip(sums, case.totals, strict=True):
            for key, amount in totals.items():
                side[key] += weight * amount
    return sums
