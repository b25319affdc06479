"""Decides whether a candidate is better than the served version.

The gain in the metric is a sum with one term for each labelled dispute. As in McNemar's test, its standard error is
the root of the terms' squares, so that a few huge terms prove nothing. That alone would overlook a loss which no label
has shown yet. The squares therefore include the worst loss that any replayed input could still bring.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from agent.features.learning.logic.class_veto import objections
from agent.features.learning.logic.evidence import Case, Evidence, boundary
from agent.features.learning.logic.metrics import Totals, by_class, is_error, ratios, recalls, value
from agent.wire.membership_records import Comparison

ROWS_MIN: Final = 300
"""Inputs before an acceptance: they miss what happens on 2 % of the traffic in 1 of 400 comparisons."""
ROWS_MIN_OF_KNOWN_CLASSES: Final = 100
"""The veto waits for each declared class by itself, and a picture has several boxes."""
ROWS_MIN_OF_NUMBERS: Final = 600
"""A number can be wrong by any amount, so even a fault on 1 % of the traffic must show."""
DISPUTES_MAX: Final = 5000
"""Labelled disputes after which any gain that they have not shown is too small to wait for."""
UNSEEN_SHARE_MAX: Final = 0.1
"""What a rare class may lose although the versions have agreed on all of it. More would let it block every switch."""
PICKS_MAX: Final = 500
"""Bounds a labeller's work for one comparison."""
PICKS_MAX_IF_LEADING: Final = 2000
"""A candidate that is better by the metric is worth more work: a class in doubt takes about a hundred labels."""
LEAD_DISPUTES_MIN: Final = 20
"""Labelled disputes before a lead counts. With fewer, even a version that is far worse is often ahead."""
FEEDBACK_MIN: Final = 50
"""Fewer labels from applications do not count, because it cannot be told yet whether they are one-sided."""
ON_A_LEAD: Final = "it leads, and the loss budget lets the site switch without proof"


class Decision(NamedTuple):
    """The result of one look."""

    verdict: Comparison
    reason: str = ""
    """Why the candidate is declined or accepted without proof, or what keeps one that leads from being accepted."""
    picks_max: int = PICKS_MAX
    """How many labels the site may ask for in all."""


def decide(metric: str, evidence: Evidence, classes: Collection[str] = (), *, is_lead_enough: bool = False) -> Decision:
    """Return the verdict so far. Its reason names only the declared ``classes``, as others come from samples.

    ``is_lead_enough``: the gain need not be beyond chance, because ``loss_account`` limits what a mistake costs.
    """
    if 2 * evidence.traffic < min(evidence.labelled.total(), ROWS_MIN):
        return Decision(Comparison.RUNNING, "it waits for requests, which tell how much each label weighs")
    doubt = ""
    for name, measure, is_proved in () if is_error(metric) else objections(evidence, classes):
        subject = f"the {measure} of " + (f"class {name!r}" if name in classes else "a class")
        if is_proved:
            return Decision(Comparison.NOT_BETTER, f"{subject} collapses")
        doubt = f"more requests and labels must show that {subject} holds"
    low, gain, high = _gain_bounds(metric, evidence)
    if high < 0:
        return Decision(Comparison.NOT_BETTER, f"its {metric} is worse")
    doubt = _doubt_about_labels(metric, evidence, classes, doubt)
    is_ahead = low > 0 or (is_lead_enough and gain > 0 and evidence.disputes >= LEAD_DISPUTES_MIN)
    if is_ahead and not doubt:
        return Decision(Comparison.BETTER, "" if low > 0 else ON_A_LEAD)
    if evidence.disputes >= DISPUTES_MAX:
        return Decision(
            Comparison.NOT_BETTER, f"{DISPUTES_MAX} labelled disagreements have not shown that it is better"
        )
    return Decision(Comparison.RUNNING, doubt, PICKS_MAX_IF_LEADING) if is_ahead else Decision(Comparison.RUNNING)


def _doubt_about_labels(metric: str, evidence: Evidence, classes: Collection[str], doubt_so_far: str) -> str:
    """Return why the labels do not prove a gain yet, or else ``doubt_so_far``."""
    has_boxes = "pictures" in evidence.known[0]
    rows_needed = _rows_needed(metric, evidence, knows_classes=bool(classes) or has_boxes)
    if (lacking := rows_needed - evidence.rows.total()) > 0:
        return f"{lacking} more inputs must show that it makes no rare, large errors"
    if has_boxes or is_error(metric):
        return doubt_so_far
    if len(by_class(evidence.known[0])) <= 1:
        return "all labels so far are of one class"
    if not doubt_so_far and sum(recalls(evidence.totals[1]).values()) <= 1:
        # If two classes are listed in the wrong order, the worse version leads.
        return "it is no better than guessing; check that `classes` are in the model's order and spelling"
    return doubt_so_far


def _rows_needed(metric: str, evidence: Evidence, *, knows_classes: bool) -> int:
    if not is_error(metric):
        return ROWS_MIN_OF_KNOWN_CLASSES if knows_classes else ROWS_MIN
    served, candidate = (value(metric, totals) or 0 for totals in evidence.totals)
    # To keep a candidate with half the error waiting costs more than a rare fault is likely to.
    return ROWS_MIN if 2 * candidate < served else ROWS_MIN_OF_NUMBERS


def _gain_bounds(metric: str, evidence: Evidence) -> tuple[float, float, float]:
    """Return the gain between its lower and upper bound, summed over the metric's ratios."""
    slopes = _slopes(metric, evidence)

    def term(case: Case) -> float:
        return sum(slopes.get(key, 0) * step for key, step in case.change.items())

    def unseen(cases: Iterable[Case]) -> float:
        loss = evidence.dispute_weight * max((abs(term(case)) for case in cases), default=0)
        rarest = max(by_class(slopes, "hits").values(), default=0)
        return loss if is_error(metric) else max(min(1, loss), min(UNSEEN_SHARE_MAX, rarest))

    squares = 0.0
    gains = defaultdict[str, float](float)
    counts = Counter[str]()
    for case, count in evidence.labelled.items():
        if case.is_disputed:
            step = evidence.weights[case] * term(case)
            squares += count * step**2
            gains[case.group] += count * step
            counts[case.group] += count
    gain = sum(gains.values())
    if len(gains) > 1:  # the cluster-robust variance, with Bell and McCaffrey's allowance for few and unequal groups
        shares = {group: count / evidence.disputes for group, count in counts.items()}
        squares = max(squares, sum((gains[group] - share * gain) ** 2 / (1 - share) for group, share in shares.items()))
    disputes = [case for case in evidence.rows if case.is_disputed]
    errors = boundary(evidence.disputes)
    return (
        gain - errors * math.sqrt(squares + unseen(disputes) ** 2),
        gain,
        gain + errors * math.sqrt(squares + unseen(case.swapped for case in disputes) ** 2),
    )


def _slopes(metric: str, evidence: Evidence) -> Totals:
    """Return the gain by a unit of each total. Taken midway between the versions, the terms add up to it exactly."""
    slopes = defaultdict[str, float](float)
    served, candidate = evidence.totals
    sign = -1 if is_error(metric) else 1
    for numerator_key, divisor_keys in ratios(metric, served):
        served_ratio, served_divisor = _compute_ratio(served, numerator_key, divisor_keys)
        candidate_ratio, candidate_divisor = _compute_ratio(candidate, numerator_key, divisor_keys)
        ratio = (served_ratio + candidate_ratio) / 2
        divisor = (served_divisor + candidate_divisor) / 2
        if divisor:
            slopes[numerator_key] += sign / divisor
            for key in divisor_keys:
                slopes[key] -= ratio / divisor / len(divisor_keys)

    if metric in ("balanced_accuracy", "f1") and "pictures" not in served:
        classes = {name for case in evidence.rows for name in case.classes}
        for name in classes:
            if not evidence.is_absent(name):
                slopes.setdefault(f"hits:{name}", 1.0)  # a class's first label decides its whole ratio
    return slopes


def _compute_ratio(totals: Totals, numerator_key: str, divisor_keys: Collection[str]) -> tuple[float, float]:
    """Return a ratio and its divisor; zeros if there is nothing to divide by."""
    numerator = totals[numerator_key]
    divisor = sum(totals[key] for key in divisor_keys) / len(divisor_keys)
    if not divisor:
        return 0.0, 0.0
    return numerator / divisor, divisor
