"""Keeps the account of a rollout with a loss budget: the answers that the site has given, against its first model's.

The first model is asked about each labelled request once. The totals are counted anew from the samples, so they follow
late, corrected and forgotten labels. Only those of evicted samples are stored.
"""

import math
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from agent.features.learning.drivers.sample_store import Sample
from agent.features.learning.logic.labels import Label
from agent.features.learning.logic.learning_messages import LossBudget
from agent.features.learning.logic.loss_account import WEEK_LABELS_MIN, YEAR_DAYS, Day, strike_balance
from agent.features.learning.logic.metrics import added, metric_for, totals_of
from agent.features.learning.logic.sampling import DAY_S
from agent.features.learning.workers.collector import Collector
from agent.features.learning.workers.local_models import LocalModels
from agent.features.learning.workers.quality_watch import (
    SAMPLES_PER_S,
    SAVE_EVERY_S,
    STORED_TOTALS_MAX,
    find_mistyped_samples,
)
from agent.features.learning.workers.replay import NOT_NOW, answer_samples
from agent.foundation.errors import AtollError
from agent.logic.catalog.rollout_metrics import METRICS
from agent.wire.answers.learning import LossAccount

LABELS_MIN: Final = 100
RECENT_DAYS: Final = 30
"""With fewer labels in so many days, the account would not show a loss."""
BACKLOG_MAX: Final = 20_000
"""Samples that wait for the first model's answer, the newest first. The next count finds the others."""
MISSED_DAYS_MAX: Final = 2
"""Recent days whose labels were dropped before the first model answered. Their neighbours stand for so few."""
_FACT: Final = "account"
_UNAVAILABLE: Final = "the first model is not loaded, or this site is too busy to ask it"
_FAILING: Final = "the first model fails on the labelled requests"
_TOO_FEW: Final = f"fewer than {LABELS_MIN} requests that were chosen at random got a label in {RECENT_DAYS} days"
_MISSED: Final = (
    "the dataset drops labels before the first model responds; raise samples_max, or send labels more often"
)
_READINGS: Final = "failures of devices are too rare for it"


class AccountKeeper:
    """Of one data set. ``is_fair`` says whether a sample stands for the traffic. Raises the errors of the store."""

    def __init__(self, collector: Collector, models: LocalModels, is_fair: Callable[[Sample], bool]) -> None:
        self._collector, self._models, self._store, self._is_fair = collector, models, collector.store, is_fair
        self._budget: LossBudget | None = None
        self._load()
        collector.on_evict.append(self._keep_totals)
        collector.on_forget.append(self._forget)

    def _load(self) -> None:
        stored = self._store.fact(_FACT) or {}
        self._first: str = stored.get("first", "")
        """As ``MODEL:VERSION``, like the next."""
        self._served: str = stored.get("served", "")
        self._opened_s: float = stored.get("opened_s", 0.0)
        self._switched_s: float = stored.get("switched_s", 0.0)
        self._evicted = {number: Day(served, first) for number, served, first in stored.get("evicted", ())}
        self._unanswered = Counter[int](dict(stored.get("unanswered", ())))
        """The evicted samples of each recent day that lacked the first model's answer."""
        self._has_new_totals = False
        self._backlog: deque[list[Sample]] = deque()
        self._failed: set[str] = set()
        """The samples on which the first model has failed since the worker's start."""
        self._obstacle = ""
        self._mistyped: set[str] = set()
        self._counted: object = None
        self._counted_at = -math.inf
        self._saved: float | None = None
        self._report: LossAccount | None = None

    @property
    def is_lead_enough(self) -> bool:
        """Whether the site may switch without proof."""
        report = self.status()
        return report is not None and not report.is_spent and not report.obstacle

    def status(self) -> LossAccount | None:
        """Return the balance, and what keeps the account from working; None without a loss budget."""
        if self._report is None:
            return None
        report = LossAccount.merge(self._report)
        report.obstacle = report.obstacle or self._obstacle
        return report

    def follow(self, budget: LossBudget | None, now_s: float) -> None:
        """Open the account or note a switch, and strike the balance if that is due."""
        if budget != self._budget:
            self._budget, self._report, self._counted, self._counted_at = budget, None, None, -math.inf
            self._backlog.clear()
        if budget is None:
            return
        self._note_versions(budget, now_s)
        if (turn := now_s // SAVE_EVERY_S) != self._saved:
            self._save(now_s)
            self._saved = turn
        state = (self._collector.revision, now_s // DAY_S)
        if state != self._counted and abs(now_s - self._counted_at) >= self._store.count / SAMPLES_PER_S:
            self._count(budget, now_s)
            if self._has_new_totals:
                self._save(now_s)
            self._counted, self._counted_at = state, now_s

    async def answer_next(self) -> bool:
        """Ask the first model about one request; False if there is nothing to do, or the site is busy."""
        if not self._backlog:
            return False
        first, samples = self._first, self._backlog.popleft()
        try:
            answers = await answer_samples(samples, first, self._collector, self._models)
        except NOT_NOW:
            self._obstacle, self._counted = _UNAVAILABLE, None
            self._backlog.clear()
            return False
        except AtollError:  # whose text may quote the sample
            answers = {}
        if first != self._first:
            return True
        self._store.set_first_answers(answers)
        self._failed.update(sample.id for sample in samples if sample.id not in answers)
        self._obstacle = "" if answers else _FAILING
        self._counted = None
        return True

    def _note_versions(self, budget: LossBudget, now_s: float) -> None:
        first, served = (f"{budget.model}:{version}" for version in (budget.first, budget.served))
        if first != self._first:
            self._erase()
            self._first, self._opened_s = first, now_s
        if served != self._served:
            self._served, self._switched_s, self._saved = served, now_s, None

    def _count(self, budget: LossBudget, now_s: float) -> None:
        fair = [
            (replace(sample, cells=None), weight)
            for sample, weight in self._collector.weigh_labelled()
            if self._is_fair(sample)
        ]
        self._mistyped = find_mistyped_samples([sample for sample, _ in fair])
        oldest_s = max(self._opened_s, now_s - YEAR_DAYS * DAY_S)
        counted = [(sample, weight) for sample, weight in fair if sample.at >= oldest_s]
        answers = self._store.first_answers()
        self._failed &= {sample.id for sample, _ in counted}
        if not self._collector.normal_class:
            self._queue(sample for sample, _ in counted if self._first_answer(sample, answers) is None)
        days = _merged(self._evicted, self._add_up(counted, answers))
        metric = metric_for(self._collector.task, budget.metric) or METRICS[self._collector.task][0]
        # Expired labels leave the account, so it may hold only a part of the year's losses.
        # That part of the budget is rounded, because the status shows it.
        share = self._collector.terms.labelled_days / YEAR_DAYS
        points = budget.points if share >= 1 else float(f"{budget.points * share:.2g}")
        balance = strike_balance(metric, days, int(self._switched_s // DAY_S), points)
        recent = sum((sample.labelled_at or 0) > now_s - RECENT_DAYS * DAY_S for sample, _ in fair)
        obstacle = _TOO_FEW if recent < LABELS_MIN else _MISSED * (self._count_missed(days) > MISSED_DAYS_MAX)
        self._report = LossAccount(
            model=budget.model,
            first=budget.first,
            served=budget.served,
            opened_s=int(self._opened_s),
            labels=int(sum(day.samples for day in days.values())),
            budget=points,
            gain=balance.gain,
            loss=balance.loss,
            is_spent=balance.is_spent,
            must_return=balance.must_return,
            obstacle=_READINGS if self._collector.normal_class else obstacle,
        )

    def _count_missed(self, days: Mapping[int, Day]) -> int:
        """At a busy site, a part of each day's labels is enough."""
        return sum(
            (days[number].samples if number in days else 0) < min(unanswered, WEEK_LABELS_MIN)
            for number, unanswered in self._unanswered.items()
        )

    def _queue(self, unanswered: Iterable[Sample]) -> None:
        waiting = [sample for sample in unanswered if sample.id not in self._failed]
        waiting.sort(key=lambda sample: -sample.at)
        requests = defaultdict(list)
        for sample in waiting[:BACKLOG_MAX]:
            requests[sample.origin].append(sample)
        self._backlog = deque(requests.values())
        if not (waiting or self._failed):
            self._obstacle = ""

    def _first_answer(self, sample: Sample, answers: Mapping[str, Label]) -> Label | None:
        has_answered = f"{self._collector.terms.model}:{sample.version}" == self._first
        return sample.answer if has_answered else answers.get(sample.id)

    def _add_up(self, weighted: Iterable[tuple[Sample, float]], answers: Mapping[str, Label]) -> dict[int, Day]:
        parts = defaultdict(list)
        for sample, weight in weighted:
            first = self._first_answer(sample, answers)
            if first is not None and sample.label is not None and sample.id not in self._mistyped:
                served = totals_of(sample.answer, sample.label, weight) | {"samples": 1}
                parts[int(sample.at // DAY_S)].append((served, totals_of(first, sample.label, weight)))
        return {number: Day(*map(added, zip(*pairs, strict=True))) for number, pairs in parts.items()}

    def _keep_totals(self, evicted: Sequence[Sample]) -> None:
        if self._budget is None:
            return
        weighted = [(sample, self._collector.weight(sample)) for sample in evicted if sample.at >= self._opened_s]
        counted = [(sample, weight) for sample, weight in weighted if weight and self._is_fair(sample)]
        answers = self._store.first_answers([sample.id for sample, _ in counted])
        self._evicted = _merged(self._evicted, self._add_up(counted, answers))
        unanswered = (sample for sample, _ in counted if self._first_answer(sample, answers) is None)
        self._unanswered.update(int(sample.at // DAY_S) for sample in unanswered)
        self._has_new_totals |= bool(counted)

    def _forget(self) -> None:
        self._backlog.clear()
        self._counted, self._counted_at = None, -math.inf
        if not self._store.count:
            self._erase()

    def _erase(self) -> None:
        self._store.clear_first_answers()
        self._store.set_fact(_FACT, None)
        self._load()

    def _save(self, now_s: float) -> None:
        oldest = now_s // DAY_S - min(YEAR_DAYS, self._collector.terms.labelled_days)
        room = STORED_TOTALS_MAX
        for number in sorted(self._evicted, reverse=True):
            room -= sum(map(len, self._evicted[number]))
            if room < 0 or number < oldest:
                del self._evicted[number]
        for number in [number for number in self._unanswered if number < now_s // DAY_S - 2 * RECENT_DAYS]:
            del self._unanswered[number]
        versions = {"first": self._first, "served": self._served}
        times = {"opened_s": self._opened_s, "switched_s": self._switched_s}
        evicted = [(number, *day) for number, day in self._evicted.items()]
        self._store.set_fact(_FACT, versions | times | {"evicted": evicted, "unanswered": [*self._unanswered.items()]})
        self._has_new_totals = False


def _merged(days: Mapping[int, Day], others: Mapping[int, Day]) -> dict[int, Day]:
    merged = dict(days)
    for number, day in others.items():
        merged[number] = Day(*map(added, zip(day, merged[number], strict=True))) if number in merged else day
    return merged
