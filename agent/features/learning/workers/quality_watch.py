"""Measures the served answers of one collecting data set, by the time of the request and the version that answered.

The figures are counted anew from the labelled samples, so they follow late, corrected and forgotten labels. Only what
the samples cannot tell is stored: the totals of evicted ones, the counts of all answers, and when versions changed.
"""

import math
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

from agent.features.learning.drivers.sample_store import Sample
from agent.features.learning.logic.answers import WorkerQuality
from agent.features.learning.logic.change_detection import pooled
from agent.features.learning.logic.label_outliers import find_mistyped
from agent.features.learning.logic.labels import label_of
from agent.features.learning.logic.learning_messages import WatchedVersions
from agent.features.learning.logic.metrics import Totals, metric_for, recalls
from agent.features.learning.logic.quality_alerts import (
    WEEK,
    Alert,
    falls,
    moves,
    quality_of,
    settled,
    share_keys,
    shares,
    shown_value,
)
from agent.features.learning.logic.sampling import DAY_S
from agent.features.learning.workers.collector import Collector
from agent.features.learning.workers.observations import Observation
from agent.logic.catalog.rollout_metrics import METRICS
from agent.wire.answers.learning import QualityAlert, QualityMetrics, QualitySubject

DAYS_MAX = 365
SHARE_DAYS = 42
STORED_TOTALS_MAX: Final = 50_000
"""Of evicted samples: about 1 MiB, which is a year of 45 classes. The oldest days give way."""
CLASSES_MAX, KEY_CHARS_MAX = 2000, 208
"""Different answers that are counted in a day, and recalls in the details: a model may answer with any text."""
VERSIONS_SHOWN, CLASSES_SHOWN, POINTS_SHOWN = 10, 20, 60
"""The status is sent every second, and the history must fit into an answer to another site."""
PERIODS_S: Final = (1, 10, 60, 600, 3600, DAY_S, WEEK * DAY_S)
SAVE_EVERY_S: Final = 600
"""A restart loses this much of the counts, which only makes them less exact."""
SAMPLES_PER_S: Final = 200
"""The pause after counting is a second for so many samples, so that counting takes about 1 % of the time."""
FRAME_EVERY_S: Final = 60
"""Neighbouring frames show the same objects."""
NEIGHBOURS: Final = 200
"""A label is judged among about so many of its time, because the usual error may have changed since."""


class _Cell(NamedTuple):
    at: int
    version: str
    is_model_labelled: bool


class QualityWatch:
    """Its methods raise the errors of the data set's store."""

    def __init__(self, collector: Collector) -> None:
        self._collector = collector
        self._store = collector.store
        self._load()
        collector.on_evict.append(self._keep_totals)
        collector.on_forget.append(self._forget)

    def _load(self) -> None:
        stored = self._store.fact("quality") or {}
        self._evicted = {_Cell(*cell): totals for *cell, totals in stored.get("evicted", ())}
        self._answers: dict[int, Totals] = dict(stored.get("answers", ()))
        self._called: list[tuple[float, str]] = stored.get("called", [])
        self._task = self._collector.task
        self._frames: dict[str, float] = {}
        self._falls: dict[bool, list[Alert]] = {False: [], True: []}
        self._moves: list[Alert] = []
        self._mistyped: set[str] = set()
        self._versions: list[QualityMetrics] = []
        self._history: list[QualityMetrics] = []
        self._classes: list[str] = []
        """Those that have fallen come first, and then the weakest."""
        self._counted: object = None
        self._saved: float | None = None
        self._metric = ""
        self._today = 0
        self._has_feedback = False
        self._counted_at = -math.inf
        self._open_until = 0.0
        """When the newest period stops waiting for labels."""

    def observe(self, seen: Sequence[Observation]) -> None:
        """Count the answers to one request."""
        at = seen[0].at
        source = seen[0].request.source
        if source:
            if self._frames.get(source) == at // FRAME_EVERY_S:
                return
            self._frames[source] = at // FRAME_EVERY_S
        for row in seen:
            if (answer := label_of(row.result, self._collector.classes)) is not None:
                counts = self._answers.setdefault(_start(at, DAY_S), {})
                keys = (key[:KEY_CHARS_MAX] for key in share_keys(answer))
                _add(counts, {key: 1 for key in keys if key in counts or len(counts) < CLASSES_MAX})

    def follow(self, watched: WatchedVersions, now_s: float) -> None:
        """Bring the figures and the alerts up to date, if that is due."""
        collector = self._collector
        today = _start(now_s, DAY_S)
        if collector.task != self._task:  # classes and numbers do not add up
            self._task = collector.task
            self._evicted = {}
            self._answers = {}
        called = " ".join(key for key in watched.serving.split() if key.partition(":")[0] != collector.terms.model)
        if watched.serving and called != self._called_at(now_s):
            self._called = [*self._called[-DAYS_MAX:], (now_s, called)]
            self._saved = None
        if today != self._today:
            self._today = today
            self._frames = {}
            self._answers = dict(sorted(day for day in self._answers.items() if day[0] <= today)[-SHARE_DAYS:])
            self._moves = [*moves(self._whole_days(), {alert["name"] for alert in self._moves})]
        if (turn := now_s // SAVE_EVERY_S) != self._saved:
            self._save(now_s)
            self._saved = turn
        metric = metric_for(collector.task, watched.metric) or METRICS[collector.task][0]
        state = (collector.revision, metric, turn, now_s < self._open_until)
        if state != self._counted and abs(now_s - self._counted_at) >= self._store.count / SAMPLES_PER_S:
            self._count(metric, now_s)
            self._counted = (*state[:-1], now_s < self._open_until)
            self._counted_at = now_s

    def is_fair(self, sample: Sample) -> bool:
        """Whether a labelled sample tells how good the served answers are."""
        # A disputed input is a hard one. It counts only if it would have got its label without being kept.
        is_usual = sample.reason != "disputed" or (sample.labeller == "application" and self._has_feedback)
        return is_usual and sample.answer is not None

    def status(self) -> WorkerQuality:
        """Return the latest versions' figures, the newest first, and the alerts."""
        found = ((False, self._falls[False]), (True, self._falls[True]), (False, self._moves))
        alerts = [
            QualityAlert(**alert, is_model_labelled=by_model)
            for by_model, some in found
            for alert in some[:CLASSES_SHOWN]
        ]
        names = {*self._classes[:CLASSES_SHOWN], *(alert.name for alert in alerts)}
        return WorkerQuality(
            metric=self._metric,
            versions=_with_classes(self._versions, self._classes[:CLASSES_SHOWN]),
            classes=len(self._classes),
            alerts=alerts,
            share_days_lacking=max(0, WEEK + 1 - len(self._whole_days())),
            public=self._public(names),
        )

    def details(self) -> WorkerQuality:
        """Return the status with the figures over time, and with ``all_classes``: its versions with every recall."""
        days = self._whole_days()
        status = self.status()
        moved = {alert["name"] for alert in self._moves}
        series = shares(days)
        names = sorted(series, key=lambda name: (name not in moved, -pooled(series[name]).total))[:CLASSES_SHOWN]
        status.history = self._history
        status.shares = {name: [(at, day.mean) for at, day in zip(days, series[name], strict=True)] for name in names}
        status.all_classes = _with_classes(self._versions, self._classes[:CLASSES_MAX])
        status.public = self._public({*names, *status.public})
        return status

    def _count(self, metric: str, now_s: float) -> None:
        """Compute the alerts, the versions' figures and the history anew from the labelled samples."""
        oldest = now_s - DAYS_MAX * DAY_S
        labelled = self._collector.weigh_labelled()
        weighted = [(replace(sample, cells=None), weight) for sample, weight in labelled if sample.at >= oldest]
        samples = [sample for sample, _ in weighted]
        self._has_feedback = any(sample.reason == "feedback" for sample in samples)

        times = [sample.at for sample in samples] + [cell.at for cell in self._evicted]
        first_at = min(times, default=now_s)
        last_at = max(times, default=now_s)
        history_step_s = _choose_history_step_s(last_at - first_at)
        period_s = min(history_step_s, DAY_S)
        kept_cells = _grouped(self._cells(weighted, period_s))
        cells = _grouped([*self._evicted.items(), *kept_cells.items()])

        self._mistyped = find_mistyped_samples(samples)
        views = [cells]
        if self._mistyped:
            trusted = self._cells((pair for pair in weighted if pair[0].id not in self._mistyped), period_s)
            views.append(_grouped([*self._evicted.items(), *trusted]))
        self._update_falls(metric, views, samples, complete_until=now_s - period_s)
        self._open_until = last_at + period_s + _usual_delay(samples)
        self._versions = self._summarize_versions(metric, cells, samples)
        self._metric = metric
        self._classes = self._rank_classes()
        self._history = self._build_history(metric, cells, history_step_s)

    def _update_falls(
        self, metric: str, views: list[dict[_Cell, Totals]], samples: list[Sample], complete_until: float
    ) -> None:
        """Test a model's labels apart from all others. Periods that began by ``complete_until`` are over.

        ``views`` has the totals with and without the labels that look mistyped. A fall in either is an alert, so that
        such a label hides none, and rare huge errors that are real still count.
        """
        for by_model, alerts in self._falls.items():
            delay_s = _usual_delay(sample for sample in samples if (sample.labeller == "model") == by_model)
            raised = {alert["name"] for alert in alerts}
            found: dict[str, Alert] = {}
            for cells in views:
                periods = _grouped(
                    (cell.at, part) for cell, part in cells.items() if cell.is_model_labelled == by_model
                )
                fallen = falls(
                    metric, settled(periods, complete_until - delay_s), raised, self._collector.terms.silence
                )
                found |= {alert["name"]: alert for alert in fallen}
            alerts[:] = found.values()

    def _summarize_versions(
        self, metric: str, cells: dict[_Cell, Totals], samples: list[Sample]
    ) -> list[QualityMetrics]:
        """Return the figures of the versions that have answered last, the newest first."""
        last_at = {(cell.version, cell.is_model_labelled): float(cell.at) for cell in sorted(self._evicted)}
        for sample in samples:
            key = (self._version(sample), sample.labeller == "model")
            last_at[key] = max(sample.at, last_at.get(key, 0))
        totals = _grouped(((cell.version, cell.is_model_labelled), part) for cell, part in cells.items())
        newest_first = sorted(totals, key=lambda key: -last_at[key])
        rows = []
        for version, by_model in newest_first[:VERSIONS_SHOWN]:
            figures = self._figures(metric, totals[version, by_model], is_model_labelled=by_model)
            rows.append(
                QualityMetrics.merge(QualitySubject(version=version, until_s=int(last_at[version, by_model])), figures)
            )
        return rows

    def _rank_classes(self) -> list[str]:
        fallen: set[str] = set()
        for alerts in self._falls.values():
            fallen.update(alert["name"] for alert in alerts)
        newest_recalls: dict[str, float] = {}
        for version in reversed(self._versions):
            newest_recalls |= version.recalls
        return sorted(newest_recalls, key=lambda name: (name not in fallen, newest_recalls[name], name))

    def _build_history(self, metric: str, cells: dict[_Cell, Totals], step_s: int) -> list[QualityMetrics]:
        points = _grouped(((_start(cell.at, step_s), cell.is_model_labelled), part) for cell, part in cells.items())
        history = []
        for at, by_model in sorted(points):
            figures = self._figures(metric, points[at, by_model], is_model_labelled=by_model)
            history.append(QualityMetrics.merge(QualitySubject(at=at), figures))
        return _with_classes(history[-2 * POINTS_SHOWN :], self._classes[:CLASSES_SHOWN])

    def _figures(self, metric: str, totals: Totals, *, is_model_labelled: bool) -> QualityMetrics:
        return QualityMetrics(
            labels=int(totals["samples"]),
            value=shown_value(metric, totals, self._collector.terms.silence),
            recalls=recalls(totals),
            is_model_labelled=is_model_labelled,
        )

    def _cells(self, counted: Iterable[tuple[Sample, float]], period_s: int) -> Iterator[tuple[_Cell, Totals]]:
        for sample, weight in counted:
            if self.is_fair(sample) and weight and sample.label is not None:
                cell = _Cell(_start(sample.at, period_s), self._version(sample), sample.labeller == "model")
                yield cell, quality_of(sample.answer, sample.label, weight) | {"samples": 1}

    def _version(self, sample: Sample) -> str:
        return f"{sample.version} {self._called_at(sample.at)}".strip()

    def _called_at(self, at: float) -> str:
        """The versions of the models that the collected one called at that time."""
        index = bisect_right(self._called, at, key=lambda change: change[0])
        return self._called[index - 1][1] if index else ""

    def _whole_days(self) -> dict[int, Totals]:
        return {at: counts for at, counts in self._answers.items() if at < self._today}

    def _public(self, names: set[Any]) -> list[str]:
        """Those classes that the model itself names, which every member can read there."""
        return sorted(names.intersection((self._store.fact("model") or {}).get("classes", ())))

    def _keep_totals(self, evicted: Sequence[Sample]) -> None:
        trusted = (sample for sample in evicted if sample.id not in self._mistyped)  # nobody could correct it any more
        for cell, totals in self._cells(((sample, self._collector.weight(sample)) for sample in trusted), DAY_S):
            _add(self._evicted.setdefault(cell, {}), totals)

    def _forget(self) -> None:
        self._counted_at = -math.inf
        if not self._store.count:
            self._store.set_fact("quality", None)
            self._load()

    def _save(self, now_s: float) -> None:
        oldest = now_s - DAY_S * (1 + min(DAYS_MAX, self._collector.terms.labelled_days))
        room = STORED_TOTALS_MAX
        for cell in sorted(self._evicted, reverse=True):
            room -= len(self._evicted[cell])
            if room < 0 or cell.at < oldest:
                del self._evicted[cell]
        evicted = [(*cell, totals) for cell, totals in self._evicted.items()]
        self._store.set_fact(
            "quality", {"evicted": evicted, "answers": [*self._answers.items()], "called": self._called}
        )


def _start(at: float, period_s: int) -> int:
    return int(at // period_s) * period_s


def _choose_history_step_s(span_s: float) -> int:
    """Return the shortest period with which the history's points cover this span."""
    for step_s in PERIODS_S:
        if span_s < step_s * POINTS_SHOWN:
            return step_s
    return PERIODS_S[-1]


def find_mistyped_samples(samples: Sequence[Sample]) -> set[str]:
    """Return the ids of the samples whose labels are probably slips of the hand."""
    judged = [
        (sample.id, sample.label, sample.answer)
        for sample in sorted(samples, key=lambda sample: sample.at)
        if sample.label is not None and sample.answer is not None
    ]
    has_classes = bool(judged) and isinstance(judged[0][1], str)  # a rare class is no slip if other times have it too
    parts = 1 if has_classes else max(1, len(judged) // NEIGHBOURS)
    found = set()
    for number in range(parts):
        part = judged[len(judged) * number // parts : len(judged) * (number + 1) // parts]
        places = find_mistyped([label for _, label, _ in part], [[answer] for *_, answer in part])
        found |= {part[place][0] for place in places}
    return found


def _usual_delay(samples: Iterable[Sample]) -> float:
    """The time within which nine of ten labels came."""
    delays = sorted(max(0.0, (sample.labelled_at or 0) - sample.at) for sample in samples) or [0.0]
    return delays[len(delays) * 9 // 10]


def _add(totals: Totals, more: Totals) -> None:
    for key, amount in more.items():
        totals[key] = totals.get(key, 0) + amount


def _grouped(parts: Iterable[tuple[Any, Totals]]) -> dict[Any, Totals]:
    groups = defaultdict[Any, Totals](dict)
    for key, totals in parts:
        _add(groups[key], totals)
    return groups


def _with_classes(rows: list[QualityMetrics], names: list[str]) -> list[QualityMetrics]:
    copies = [QualityMetrics.merge(row) for row in rows]
    for row in copies:
        row.recalls = {name: row.recalls[name] for name in names if name in row.recalls}
    return copies
