"""Decides whether the metric or a class's recall has fallen, and whether the shares of answers have moved.

Versions play no part: what applications get is compared with what they used to get.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping
from functools import partial
from itertools import chain
from statistics import median
from typing import Final, Literal, NotRequired, TypedDict

from agent.features.learning.logic.change_detection import (
    REFERENCE_MAX,
    SURPRISE_MIN,
    SURPRISE_TO_STAY,
    Tally,
    change_in,
    pooled,
)
from agent.features.learning.logic.labels import Label
from agent.features.learning.logic.learning_messages import QUARTERS
from agent.features.learning.logic.metrics import Totals, added, by_class, is_error, totals_of, value
from agent.features.learning.logic.sampling import DAY_S
from agent.logic.bundles.cell_values import class_key

WEEK: Final = 7
FALL_PERIODS_MAX: Final = 90
SHARE_DAYS_MAX: Final = 14
"""A change that is older than these becomes part of what is usual."""
METRIC_KEPT, RECALL_KEPT, ERROR_KEPT = 0.95, 0.8, 0.8
"""A fall matters below this share of the former value; for an error, of its inverse."""
COLLAPSED: Final = 0.6
"""Replaces them until a week has shown what nights and weekends do."""
ODDS_FACTOR: Final = 1.5
"""A share matters when it moves this much: from 2 % to 3 %, or from 50 % to 60 %."""
MEANS_OF_CLASSES: Final = ("balanced_accuracy", "f1")
COMPLETE: Final = 0.8
"""A period with this share of the usual number of labels does not wait for more."""


class Alert(TypedDict):
    """One change. ``name`` is the class, and empty for the metric."""

    kind: Literal["metric", "recall", "share"]
    name: str
    since_s: int
    before: float
    now: float
    metric: NotRequired[str]
    """What ``before`` and ``now`` are, if one of the two times has no value of the data set's metric."""


def shown_value(metric: str, totals: Totals, normal: str = "") -> float | None:
    """Return the metric, or None if the labels have no failure, so that a model which finds none would get 1.

    ``normal`` is the data set's ``silence``. Without it, any single class may be the normal one, and has no F1.
    """
    classes = [*by_class(totals)]
    if metric in MEANS_OF_CLASSES and "pictures" not in totals and len(classes) == 1:
        has_no_failure = class_key(classes[0]) == class_key(normal) if normal else metric == "f1"
        if has_no_failure:
            return None
    return value(metric, totals)


def quality_of(answer: Label | None, label: Label, weight: float = 1.0) -> Totals:
    """Return the totals of one sample, with what the variance of a squared error needs."""
    totals = totals_of(answer, label, weight)
    return totals | {"fourth": totals["squared"] ** 2 / weight} if "squared" in totals else totals


def share_keys(answer: Label) -> set[str]:
    """Return the totals to which an answer adds 1. A number is counted by its first two digits."""
    if isinstance(answer, list):
        return {"all", *(f"answers:{box['label']}" for box in answer)}
    return {"all", f"answers:{answer}" if isinstance(answer, str) else f"numbers:{answer:.2g}"}


def settled(periods: Mapping[int, Totals], due_s: float) -> dict[int, Totals]:
    """Leave out the newest periods that begin after ``due_s`` and still have few labels.

    The first labels of a day are those of its night, and mistakes are often reported sooner than right answers.
    """
    counts = {at: totals.get("labels", 0) for at, totals in sorted(periods.items())}
    times = [*counts]
    usual = median([counts[at] for at in times if at <= due_s][-REFERENCE_MAX:] or [max(counts.values(), default=0)])
    while times and times[-1] > due_s and counts[times[-1]] < COMPLETE * usual:
        times.pop()
    return {at: periods[at] for at in times}


def falls(
    metric: str, periods: Mapping[int, Totals], raised: Collection[str] = (), normal: str = ""
) -> Iterator[Alert]:
    """Yield what has fallen.

    ``periods`` are in order, by their Unix times. ``raised`` names the last test's alerts, and ``normal`` is as for
    ``shown_value``.
    """
    series = _tally_periods(metric, periods)
    for name, by_time in series.items():
        times = list(by_time)
        tallies = list(by_time.values())
        is_much_worse = partial(_is_much_worse, metric, name, times)
        # A mean over classes can fall far while the hits fall little, so its size is judged afterwards.
        is_mean = not name and metric in MEANS_OF_CLASSES
        matters = _is_lower if is_mean else is_much_worse
        starts = range(max(1, len(times) - FALL_PERIODS_MAX), len(times))
        start = change_in(tallies, starts, matters, _limit(name, series, raised))
        if not start:
            continue

        reference = slice(max(0, start - REFERENCE_MAX), start)
        if name:
            before = pooled(tallies[reference]).mean
            now = pooled(tallies[start:]).mean
            alert = Alert(kind="recall", name=name, since_s=times[start], before=before, now=now)
        else:
            sides = [added(periods[at] for at in part) for part in (times[reference], times[start:])]
            # False alarms matter in a time without failures too, and accuracy shows them.
            lacks_value = is_mean and any(shown_value(metric, side, normal) is None for side in sides)
            before, now = (value("accuracy" if lacks_value else metric, side) or 0.0 for side in sides)
            alert = Alert(kind="metric", name=name, since_s=times[start], before=before, now=now)
            if lacks_value:
                alert["metric"] = "accuracy"
        if is_much_worse(start, before, now):
            yield alert


def _tally_periods(metric: str, periods: Mapping[int, Totals]) -> dict[str, dict[int, Tally]]:
    """Return each class's recent tallies by time. Those of the metric have the empty name."""
    series = defaultdict[str, dict[int, Tally]](dict)
    recent = list(periods.items())[-FALL_PERIODS_MAX - REFERENCE_MAX :]
    for at, totals in recent:
        overall = _overall(metric, totals)
        if overall.cases:
            series[""][at] = overall
        for name, labels in by_class(totals).items():
            series[name][at] = Tally(labels, totals.get(f"hits:{name}", 0))
    return series


def _is_lower(_start: int, before: float, now: float, /) -> bool:
    return now < before


def _is_much_worse(metric: str, name: str, times: list[int], start: int, before: float, now: float) -> bool:
    if times[start] - times[0] < WEEK * DAY_S:
        kept_share = COLLAPSED
    elif name:
        kept_share = RECALL_KEPT
    elif is_error(metric):
        kept_share = ERROR_KEPT
    else:
        kept_share = METRIC_KEPT
    if is_error(metric):
        return before < kept_share * now
    return now < kept_share * before


def shares(days: Mapping[int, Totals]) -> dict[str, list[Tally]]:
    """Return each class's answers on each day. Numbers are grouped into the quarters of all these days."""
    whole = added(days.values())
    groups = {f"answers:{name}": name for name in by_class(whole, "answers")}
    numbers = by_class(whole, "numbers")
    below = 0.0
    for number in sorted(numbers, key=float):
        groups[f"numbers:{number}"] = QUARTERS[int(len(QUARTERS) * (below + numbers[number] / 2) / whole["all"])]
        below += numbers[number]
    found: dict[str, list[Tally]] = {name: [] for name in groups.values()}
    for totals in days.values():
        counts = Counter[str]()
        for key in totals.keys() & groups.keys():
            counts[groups[key]] += int(totals[key])
        for name, tallies in found.items():
            tallies.append(Tally(totals["all"], counts[name]))
    return found


def moves(days: Mapping[int, Totals], raised: Collection[str] = ()) -> Iterator[Alert]:
    """Yield the shares that have moved. ``days`` are complete; otherwise as for ``falls``."""
    series = shares(days)
    starts = range(max(WEEK, len(days) - SHARE_DAYS_MAX), len(days))
    for name, tallies in series.items():
        if start := change_in(tallies, starts, partial(_has_moved, tallies), _limit(name, series, raised)):
            before = pooled(tallies[:start]).mean
            now = pooled(tallies[start:]).mean
            yield Alert(kind="share", name=name, since_s=[*days][start], before=before, now=now)


def _has_moved(tallies: list[Tally], start: int, before: float, now: float) -> bool:
    # An outage shifts the mean but not the medians of all days and of that weekday, so the return is no move.
    medians = (median(day.mean for day in days) for days in (tallies[:start], tallies[start % WEEK : start : WEEK]))
    pairs = ((usual, now) if now > before else (now, usual) for usual in chain([before], medians))
    return all(high * (1 - low) > ODDS_FACTOR * low * (1 - high) for low, high in pairs)


def _overall(metric: str, totals: Totals) -> Tally:
    keys = {"mae": ("labels", "error", "squared"), "rmse": ("labels", "squared", "fourth")}
    if "pictures" in totals:  # every box is a hit, missed or false
        hits = totals.get("hits", 0)
        return Tally(totals.get("labels", 0) + totals.get("answers", 0) - hits, hits)
    return Tally(*(totals.get(key, 0) for key in keys.get(metric, ("labels", "hits"))))


def _limit(name: str, tested: Collection[str], raised: Collection[str]) -> float:
    """The limit grows with the number of classes, so that many raise no more false alerts than few."""
    return (SURPRISE_TO_STAY if name in raised else SURPRISE_MIN) + (2 * math.log(len(tested)) if name else 0)
