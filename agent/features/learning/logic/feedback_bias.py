"""Finds the periods of traffic whose feedback is one-sided, from counts of all answers and of those with feedback.

Feedback counts in the period of its request. So a late label is no bias, and good months do not hide a bad week.
"""

import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate
from typing import Any, Final, TypeAlias
from zlib import crc32

from agent.features.learning.logic.disagreements import error
from agent.features.learning.logic.implicit_feedback import Outcome, unconfirmed
from agent.features.learning.logic.labels import Label, Task

PERIOD_ROWS: Final = 50
PERIODS_MAX: Final = 256
"""Beyond this, the smallest neighbours are joined, apart from the newest eighth."""
BINS_MAX: Final = 1021
"""A model may answer with any text or number."""
GROUP_LABELS: Final = (50, 400, 3200, math.inf)
"""Small groups of periods show when a bias began, and large ones show a bias against a rare answer."""
COMPLETE: Final = 0.9
EVIDENCE: Final = 7.0
"""Chance passes a test with a probability of at most exp(-7), 0.1 %."""
ODDS_MAX: Final = 2.0
"""Feedback is never quite even, so it may favour some answers by this factor."""
NEAR_SHARE, NEAR_SHARE_MIN = 0.25, 0.05
"""The share of nearly right numbers or scenes that normal errors give, and the least that is believed."""

ONE_CLASS: Final = "nearly all of it names one class"
SOME_ANSWERS: Final = "some predictions get it far more often than others"
CORRECTIONS: Final = "it corrects wrong predictions, and seldom confirms right ones"

Period: TypeAlias = dict[str, Counter[Any]]
"""Histograms of all ``answers``, of those ``fed_back``, of their ``labels`` and ``errors``, and of the ``outcomes`` of
requests that have waited for ``silence``."""


class FeedbackCounts:
    """The counts of one data set. ``at`` is always the time of the request."""

    def __init__(self, task: Task = "class", saved: Iterable[tuple[float, Mapping[str, Any]]] = ()) -> None:
        self._task = task
        self._periods = {
            start: _joined([{name: Counter(dict(bins)) for name, bins in period.items()}]) for start, period in saved
        }
        self._starts = sorted(self._periods)
        self._changed: set[float] = set()
        self._verdicts: dict[float, str] | None = None
        self._unconfirmed: dict[float, bool] | None = None

    def answered(self, answers: Sequence[Label | None], at: float) -> None:
        """Count the answers to one request."""
        starts = self._starts
        if not starts or (at > starts[-1] and max(self._count(starts[-1], "answers"), len(answers)) >= PERIOD_ROWS):
            starts.append(at)
            self._periods[at] = _joined([])
            self._verdicts = None
            self._unconfirmed = None
        if len(starts) > PERIODS_MAX:
            sizes = [self._count(start, "answers") for start in starts]
            place = min(range(PERIODS_MAX * 7 // 8), key=lambda place: sizes[place] + sizes[place + 1])
            pair = starts[place], starts.pop(place + 1)
            self._periods[pair[0]] = _joined([self._periods.pop(start) for start in pair])
            self._changed.update(pair)
        start = self._start_of(at)
        self._periods[start]["answers"].update(map(_bin, answers))
        self._changed.add(start)

    def labelled(self, answer: Label | None, label: Label, at: float, weight: float = 1) -> None:
        """Count feedback on an answer. A negative weight takes it back."""
        if not self._starts:
            return
        if isinstance(label, str):
            self._task = "class"
        elif isinstance(label, list):
            self._task = "boxes"
        else:
            self._task = "value"
        bins = {"fed_back": _bin(answer), "labels": _bin(label)}
        error_size = error(answer, label)
        if math.isfinite(error_size):
            bins["errors"] = _bin(error_size)
        start = self._start_of(at)
        period = self._periods[start]
        for name, key in bins.items():
            period[name] += Counter({key: weight})
        self._changed.add(start)
        self._verdicts = None

    def settled(self, outcome: Outcome, at: float, count: int = 1) -> None:
        """Count a request whose time for reports is up. A negative count takes it back."""
        if self._starts:
            start = self._start_of(at)
            self._periods[start]["outcomes"] += Counter({int(outcome): count})
            self._changed.add(start)
            self._unconfirmed = None

    def expire(self, before: float) -> None:
        """Drop the periods that have ended by this time."""
        while self._starts and [*self._starts, math.inf][1] <= before:
            start = self._starts.pop(0)
            self._changed.add(start)
            del self._periods[start]
            self._verdicts = self._unconfirmed = None

    def unsaved(self) -> dict[float, dict[str, Any]]:
        """Return the periods that have changed since the last call, as JSON; a dropped one is empty."""
        changed = self._changed
        self._changed = set()
        return {at: {name: [*bins.items()] for name, bins in self._periods.get(at, {}).items()} for at in changed}

    def bias_at(self, at: float) -> str:
        """Say how the feedback on the requests of this time is one-sided; empty if it is not."""
        return self.verdicts().get(self._start_of(at), "") if self._starts else ""

    def bias(self) -> str:
        """As ``bias_at``, for the newest requests that have feedback."""
        return next(reversed(self.verdicts().values()), "")

    def is_unconfirmed_at(self, at: float) -> bool:
        """Whether the labels that silence has given to the requests of this time cannot be trusted."""
        return bool(self._starts) and self.unconfirmed().get(self._start_of(at), False)

    def unconfirmed(self) -> dict[float, bool]:
        """Return ``implicit_feedback.unconfirmed`` for each period with outcomes, by its start."""
        if self._unconfirmed is None:
            outcomes = {start: counts for start in self._starts if (counts := self._periods[start]["outcomes"])}
            self._unconfirmed = dict(zip(outcomes, unconfirmed([*outcomes.values()]), strict=True))
        return self._unconfirmed

    def verdicts(self) -> dict[float, str]:
        """Return the bias of each period with feedback, by its start."""
        if self._verdicts is None:
            complete = self._complete()
            overall = ONE_CLASS * (self._task == "class" and self._has_one_class(is_ever_complete=bool(complete)))
            verdicts = {start: overall for start in self._starts if self._count(start, "fed_back")}
            for size in GROUP_LABELS:
                is_first = size == GROUP_LABELS[0]
                left = [start for start, why in verdicts.items() if not (why or (is_first and start in complete))]
                groups = self._groups(left, size)
                found = ["", *(self._judge(group, complete) for group in groups), ""]
                for group, before, why, after in zip(groups, found, found[1:], found[2:], strict=False):
                    # A bias begins and ends within the neighbours of the group that shows it.
                    verdicts |= dict.fromkeys(group, why or before or after)
            self._verdicts = verdicts
        return self._verdicts

    def _start_of(self, at: float) -> float:
        return self._starts[max(0, bisect_right(self._starts, at) - 1)]

    def _count(self, start: float, name: str) -> float:
        return self._periods[start][name].total()

    def _complete(self) -> set[float]:
        """Return the periods with feedback on all rows, and the short ones in which such a run begins or ends."""
        found = set()
        for place, start in enumerate(self._starts):
            if self._count(start, "fed_back") >= max(self._count(start, "answers"), PERIOD_ROWS / 2):
                around = self._starts[max(0, place - 1) : place + 2]
                found |= {start, *(other for other in around if self._count(other, "answers") < 2 * PERIOD_ROWS)}
        return found

    def _groups(self, starts: Iterable[float], size: float) -> list[list[float]]:
        """A short rest of a large group would escape that group's verdict, so it stays in it."""
        groups = list[list[float]]()
        labels = math.inf
        for start in starts:
            if labels >= size:
                groups.append([])
                labels = 0
            groups[-1].append(start)
            labels += self._count(start, "fed_back")
        if groups[1:] and labels < size and size > GROUP_LABELS[0]:
            groups[-2:] = [groups[-2] + groups[-1]]
        return groups

    def _has_one_class(self, *, is_ever_complete: bool) -> bool:
        """Looks at all periods, because the reported requests may come in runs that fill periods of their own."""
        total = _joined(self._periods.values())
        labels = total["labels"].total()
        rows = total["answers"].total()
        if not total["errors"] or not PERIOD_ROWS / 2 <= labels < COMPLETE * rows:
            return False
        ((name, count),) = total["labels"].most_common(1)
        if 2 * total["answers"][name] < rows:
            return count >= COMPLETE * labels
        return count == labels >= GROUP_LABELS[1] and not is_ever_complete  # a rare class takes time to appear

    def _judge(self, group: Sequence[float], complete: set[float]) -> str:
        """Say how the feedback of a group of periods is one-sided; empty if it is not."""
        total = _joined(self._periods[start] for start in group)
        expected: dict[int, float] = {}
        labels_in_partial_periods = 0.0
        for start in group:
            histogram = "fed_back" if start in complete else "answers"
            answers = self._periods[start][histogram]
            labels = self._count(start, "fed_back")
            coverage = labels / answers.total()
            for key, count in answers.items():
                expected[key] = expected.get(key, 0) + coverage * count
            if coverage < COMPLETE:
                labels_in_partial_periods += labels

        is_mostly_partial = 2 * labels_in_partial_periods > total["fed_back"].total()
        if is_mostly_partial and self._lacks_confirmations(total["errors"]):
            return CORRECTIONS
        if self._favours_some_answers(total["fed_back"], expected):
            return SOME_ANSWERS
        return ""

    def _favours_some_answers(self, fed_back: Counter[int], expected: Mapping[int, float]) -> bool:
        """Compare the histogram of the answers that got feedback with what even feedback would give."""
        labels = fed_back.total()
        keys = sorted({*expected, *fed_back})
        found_shares = [fed_back[key] / labels for key in keys]
        due_shares = [expected.get(key, 0) / labels for key in keys]
        if self._task != "class":  # the bins have an order
            found_shares = list(accumulate(found_shares))
            due_shares = list(accumulate(due_shares))
        for found, due in zip(found_shares, due_shares, strict=True):
            low, high = sorted((found * (1 - due), due * (1 - found)))
            is_large = high > ODDS_MAX * low
            if is_large and labels * _divergence(found, due) > EVIDENCE + math.log(len(keys)):
                return True
        return False

    def _lacks_confirmations(self, errors: Counter[int]) -> bool:
        """A class or a scene is confirmed by no error, and a number by at most half the median error."""
        if not (count := errors.total()):
            return False
        near = 0
        keys = sorted(errors)
        if self._task == "value":
            median = keys[bisect_right([*accumulate(errors[key] for key in keys)], count / 2)]
            near = max(0, median - (_bin(2.0) - _bin(1.0)))
        share = sum(errors[key] for key in keys if key <= near) / count
        due, least = (0.5, 0.5) if self._task == "class" else (NEAR_SHARE, NEAR_SHARE_MIN)
        return share < least and count * _divergence(share, due) > EVIDENCE


def _bin(value: Label | None) -> int:
    """Classes are told apart by a checksum, scenes by their number of boxes, and numbers in steps of 5 %."""
    if isinstance(value, str):
        return crc32(value.encode(errors="replace")) % BINS_MAX
    number = len(value) if isinstance(value, list) else value or 0
    return round(max(-BINS_MAX, min(BINS_MAX, 20 * math.asinh(1e6 * number))))


def _joined(periods: Iterable[Period]) -> Period:
    total: Period = {name: Counter() for name in ("answers", "fed_back", "labels", "errors", "outcomes")}
    for period in periods:
        for name, bins in period.items():
            total[name].update(bins)
    return total


def _divergence(found: float, due: float) -> float:
    """Kullback-Leibler. By Chernoff's bound, n draws stray so far with a probability of at most exp(-n * this)."""
    return sum(p * math.log(p / max(q, 1e-9)) for p, q in ((found, due), (1 - found, 1 - due)) if p > 0)
