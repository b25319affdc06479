"""One comparison: replays the site's requests with two versions, asks for labels, and passes all to the decision.

A label counts only if no job could read it before the candidate existed, so neither version has trained on it. The
answers are kept only in memory. After a restart they are computed again, so that a candidate gets no second chance.
``failure_scoring`` has what differs for the readings of devices.
"""

import asyncio
import math
from collections import Counter, defaultdict, deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from random import Random
from typing import Any, Final, NamedTuple, TypeAlias

import orjson

from agent.drivers.system.clock import monotonic_s, wall_s
from agent.features.learning.drivers.sample_store import RESERVE, Sample
from agent.features.learning.logic.answers import Disagreement, Disagreements, Review
from agent.features.learning.logic.class_veto import ROWS_ENOUGH
from agent.features.learning.logic.decision import FEEDBACK_MIN, ROWS_MIN, Decision, decide
from agent.features.learning.logic.disagreements import (
    OUTCOMES,
    THUMBNAIL_SIDE,
    LabelPriorities,
    SeenDisagreements,
    gain,
)
from agent.features.learning.logic.evidence import Case, Evidence, case_of
from agent.features.learning.logic.label_outliers import find_mistyped
from agent.features.learning.logic.labels import Label
from agent.features.learning.logic.learning_messages import Candidate, TappedRequest
from agent.features.learning.logic.metrics import metric_for
from agent.features.learning.logic.quality_alerts import shown_value
from agent.features.learning.logic.sampling import DAY_S, Pause
from agent.features.learning.workers.candidate_checks import CandidateChecks
from agent.features.learning.workers.collector import BOOST, Collector
from agent.features.learning.workers.failure_scoring import FailureScoring
from agent.features.learning.workers.images import RequestImage
from agent.features.learning.workers.local_models import LocalModels
from agent.features.learning.workers.observations import Input, Observation
from agent.features.learning.workers.replay import NOT_NOW, Answers, BrokenContract, replay
from agent.features.learning.workers.uptime import Uptime
from agent.foundation.errors import AtollError, NotFound
from agent.logic.catalog.rollout_metrics import METRICS
from agent.wire.answers.learning import ComparisonMetrics
from agent.wire.membership_records import Comparison

UNLABELLED_MAX: Final = 50
"""Inputs that wait for a labeller."""
LABELS_MAX: Final = 20_000
"""The newest labels that count; each takes a replay and some memory."""
WAITING_MAX: Final = 256
WAITING_BYTES_MAX: Final = 16 << 20
"""New inputs that wait for their replay, and the size of their requests. Further ones are not compared."""
FRAMES_APART_S_MIN: Final = 1.0
DAYS_MAX: Final = 30
PREVIOUS_DAYS_MAX: Final = 14
"""A second version takes memory, so it has only this time, and ``feedback_days``, to prove better."""
QUIET_S: Final = 2.0
STANDING_S: Final = 60.0
"""Labels may come sorted. A verdict is final once they pause, or when it has stood for this time."""
UNSCORED_SHARE_MAX: Final = 0.05
"""Of the readings, at a verdict. With more gaps, a version would seem to miss failures that it finds."""
ASSUMED_SHARE_MAX: Final = 0.1
"""The metric's values are not shown while more of the traffic is without labels of its kind."""
WITHHELD_S_MAX: Final = 3600.0
"""Jobs get a label after this time, even if the site is too busy to score the candidate on it."""
DISPUTES_SHOWN: Final = 200
"""More than a person reads. With so many, the site usually decides by itself."""
ACCEPTED_BY_PERSON: Final = Decision(Comparison.BETTER, "a person has accepted it")
DECLINED_BY_PERSON: Final = Decision(Comparison.NOT_BETTER, "a person has declined it")
_BUSY: Final = "this site is too busy to run both versions, or does not serve them itself"
_REFUSED: Final = "the served version does not load, so nothing is compared; to switch anyway: atoll learning accept"
_Row: TypeAlias = tuple[str, str, int]
"""A request's id and digest, and a row's number."""


class _Scored(NamedTuple):
    """A label that counts, with both versions' answers."""

    sample: Sample
    label: Label
    weight: float
    case: Case


class ShadowEvaluation:
    """``earlier`` is its last report, if it began before a restart."""

    def __init__(
        self, candidate: Candidate, collector: Collector, models: LocalModels, earlier: dict[str, Any]
    ) -> None:
        self.candidate, self._collector, self._models, self._store = candidate, collector, models, collector.store
        self._random = Random()  # noqa: S311 - not a secret
        samples = [(_identity(sample.cells, _row(sample)), _light(sample)) for sample in self._store.samples()]
        fact, newest_s = (
            "looks back" if candidate.is_previous else "begun",
            [sample.labelled_at or 0 for _, sample in samples],
        )
        self._begun_s: float = (self._store.fact(fact) or {}).get(candidate.holder, max([wall_s(), *newest_s]))
        self._store.set_fact(fact, {candidate.holder: self._begun_s})
        self._unread_after_s = self._find_unread_after()
        self.scored_until = min(collector.scored_until, max([self._begun_s, *newest_s]))
        """The candidate has been scored on the labels that came up to this time."""
        self._newest_label_s = self.scored_until
        self._failures = FailureScoring(candidate, collector)
        self._checks = CandidateChecks(candidate, collector, models)
        self._uptime = Uptime(self._store, f"{fact}, time off", candidate.holder, wall_s())
        self._trained = {identity for identity, sample in samples if not self._is_unread(sample)}
        picked = (self._store.fact("picked") or {}).get(candidate.holder, ())
        self._picked = {*picked, *self._store.held(candidate.holder)}
        self._asked = {identity for identity, sample in samples if sample.id in self._picked}
        self._random.shuffle(samples)
        samples.sort(key=lambda pair: pair[1].id not in self._picked)
        most = ROWS_MIN if collector.task == "boxes" else ROWS_ENOUGH
        self._stored = {_row(sample): sample for _, sample in samples[:most]}
        self._labelled: dict[_Row, tuple[Sample, float]] = {}
        self._live: set[_Row] = set()
        self._cases: dict[_Row, Case | None] = {}
        """Without labels; None if the served version has no answer."""
        self._backlog: deque[list[Sample]] = deque()
        self._waiting: deque[Sequence[Observation]] = deque()
        self._picks, self._repeats = LabelPriorities(), SeenDisagreements()
        self._is_new: dict[_Row, bool] = {}
        self._pauses: defaultdict[str, Pause] = defaultdict(Pause)
        self._revision: object = None
        self._decided_by: object = None
        self._decision, self._decided_s, self._labelled_s = Decision(Comparison.RUNNING), 0.0, 0.0
        self._obstacle, self._room, self._knows_contract = "", 0, candidate.is_previous
        self._partial = "its labels are still being read"
        """Why the figures show only a part of the evidence."""
        self.report: dict[str, Any] = {
            **{key: getattr(candidate, key) for key in ("model", "version", "served", "holder", "is_previous")},
            **dict.fromkeys(("wins", "losses", "ties", "labels", "model_labelled", "unlabelled"), 0),
            **dict.fromkeys(("metric", "reason", "obstacle"), ""),
            **dict.fromkeys(("served_value", "candidate_value")),
            "begun_s": int(self._begun_s),
            **earlier,
        }
        if earlier.get("verdict") not in (Comparison.BETTER, Comparison.NOT_BETTER):
            self.report["verdict"] = Comparison.RUNNING

    @property
    def is_running(self) -> bool:
        """Whether it has no verdict yet."""
        return bool(self.report["verdict"] == Comparison.RUNNING)

    def offer(self, seen: Sequence[Observation]) -> None:
        """Queue rows of a request, if more are needed. They are drawn at random, as a batch may be sorted."""
        if not (self.is_running and self.candidate.is_ready and (self._room or len(self._live) < ROWS_ENOUGH)):
            return
        places, source = WAITING_MAX - sum(map(len, self._waiting)), seen[0].request.source
        size = sum(len(rows[0].request.body) for rows in self._waiting)
        is_queued = source and any(rows[0].request.source == source for rows in self._waiting)
        if (
            places
            and size < WAITING_BYTES_MAX
            and not is_queued
            and not self._pauses[source].covers(seen[0].request.recorded_at or monotonic_s())
        ):
            self._waiting.append(self._random.sample(seen, min(len(seen), places)))

    def drop_requests(self) -> None:
        """Replay nothing that is queued, because it may have been forgotten. ``count`` queues the samples again."""
        self._waiting.clear()
        self._backlog.clear()
        self._failures.forget()
        self._checks = CandidateChecks(self.candidate, self._collector, self._models)
        self._revision = self._decided_by = None

    async def compare_next(self) -> bool:
        """Replay one request, or run one check; False if there is nothing to do, or the site is busy."""
        if not (self.is_running and self.candidate.is_ready):
            return False
        try:
            if self._backlog and not self.candidate.is_served_refused:
                await self._compare_stored(self._backlog.popleft())
            elif await self._checks.run_next(self.candidate):
                self._obstacle = "" if self._obstacle == _BUSY else self._obstacle
                if fault := self._checks.fault():
                    self._end(Decision(Comparison.NOT_BETTER, fault))
            elif self._waiting:
                await self._compare_new(self._waiting.popleft())
            else:
                return False
        except BrokenContract as broken:
            self._end(Decision(Comparison.NOT_BETTER, str(broken)))
        except NOT_NOW:
            self._obstacle = _BUSY
            return False
        return True

    def count(self, now_s: float, *, is_lead_enough: bool = False) -> None:
        """Take the labels that have come, decide, and renew ``report``."""
        if not self.is_running:
            return
        self._uptime.note(now_s)
        collector, is_previous = self._collector, self.candidate.is_previous
        if self._revision != collector.revision:
            self._read_labels(now_s)
            self._revision = collector.revision
        labelled = self._lacking([sample for sample, _ in self._labelled.values()])
        stored = self._lacking([*self._stored.values()])
        self._backlog = deque(labelled + stored)
        self._decide_if_changed(now_s, is_lead_enough=is_lead_enough)

        held = [*map(self._store.sample, self._store.held(self.candidate.holder))]
        unlabelled = [sample for sample in held if sample.label is None]
        verdict, doubt, picks_max = self._decision
        room = min(UNLABELLED_MAX - sum(not sample.teacher for sample in unlabelled), picks_max - len(self._picked))
        self._room = 0 if is_previous else max(0, room)
        lasting_doubt = self._checks.doubt()
        is_better = verdict is Comparison.BETTER
        if lasting_doubt:
            doubt = lasting_doubt
        elif is_better:
            doubt = self._last_checks(len(stored))
        self._note_scored(now_s, is_closing=is_better and self._knows_contract and not lasting_doubt)
        self._partial = _describe_partial(sum(map(len, labelled)), len(self._labelled))
        self.report = self.report | {"unlabelled": len(unlabelled), "obstacle": self._first_obstacle() or doubt}
        days = (PREVIOUS_DAYS_MAX if is_previous else DAYS_MAX) + collector.terms.feedback_days
        is_accepted = is_better and not doubt
        is_rejected = verdict is Comparison.NOT_BETTER and not is_previous
        if self._is_verdict_settled(len(labelled), now_s) and (is_accepted or is_rejected):
            self._end(self._decision)
        elif now_s > self._begun_s + self._uptime.off_s + days * DAY_S:
            self._time_out(days)
        elif is_better:  # labels that keep coming must not delay the last check
            self._backlog = deque(stored + labelled)

    def _decide_if_changed(self, now_s: float, *, is_lead_enough: bool) -> None:
        """Decide again if anything has changed that the last decision was based on."""
        task = self._collector.task
        metric = metric_for(task, self.candidate.metric)
        if metric is None:
            self._obstacle = f"the rollout's metric does not fit these labels; use {' or '.join(METRICS[task])}"
            return
        sizes = map(len, (self._cases, self._live, self._is_new))
        state = (metric, self._revision, self.candidate.elsewhere, is_lead_enough, *sizes)
        if state != self._decided_by:
            self._decide(metric, now_s, is_lead_enough=is_lead_enough)
            self._decided_by = state

    def _first_obstacle(self) -> str:
        """Return the most important thing that holds up the comparison; empty if nothing does."""
        collector = self._collector
        if self.candidate.is_served_refused and not self.candidate.is_previous:
            return _REFUSED
        if collector.awaits_release:
            return f"the restored samples wait for `atoll dataset release {collector.name}`"
        return self._obstacle or collector.bias() or self._partial

    def _is_verdict_settled(self, unscored: int, now_s: float) -> bool:
        """True if the verdict has stood long enough, or all labels are scored and no more are coming."""
        has_gaps = self._collector.normal_class and unscored > UNSCORED_SHARE_MAX * len(self._labelled)
        has_stood = now_s >= self._decided_s + STANDING_S and not has_gaps
        is_quiet = not unscored and now_s >= self._labelled_s + QUIET_S
        return has_stood or is_quiet

    def review(self) -> Review:
        """Return the report, the labelled cases on which the versions differ, and the results of the checks."""
        disputes = self._failures.list_disputes() if self._collector.normal_class else self._list_disputes()
        cases = Disagreements(
            comparison=ComparisonMetrics.read(self.report),  # the report is stored as JSON
            disputes=disputes[:DISPUTES_SHOWN],
            disputes_total=len(disputes),
        )
        return Review.merge(cases, self._checks.details(self.candidate))

    def veto(self) -> str:
        """Say why a person cannot accept the candidate now; empty if that is possible."""
        if problem := self._checks.find_problem(self.candidate):  # first, because waiting does not end it
            return problem
        if self.candidate.is_ready and self.candidate.is_served_refused:  # the site would otherwise answer nobody
            return self._checks.veto(self.candidate)
        if not (self.candidate.is_ready and self._knows_contract):
            return "it has not served a request of this site yet"
        return self._partial or self._checks.veto(self.candidate)

    def overrule(self, *, is_accepted: bool) -> None:
        """End the comparison with a person's verdict."""
        self._end(ACCEPTED_BY_PERSON if is_accepted else DECLINED_BY_PERSON)

    def _last_checks(self, stored_requests: int) -> str:
        """Say what a candidate that has proved better still waits for."""
        if not self._knows_contract:
            return "it waits for a new request, to check that the candidate takes it as it is"
        if stored_requests:
            return f"it leads, and {stored_requests} more stored requests are replayed to look for rare faults"
        if self._checks.is_due(self.candidate):
            return "it leads, and is checked on the required cases and the served version's alarms"
        return ""

    def _list_disputes(self) -> list[Disagreement]:
        kept = set(self._store.ids())  # some may have been forgotten since the labels were read
        return [
            Disagreement(
                sample=sample.id,
                start_s=sample.at,
                end_s=sample.at,
                label=sample.label,
                served=case.served,
                candidate=case.candidate,
                outcome=OUTCOMES[gain(case.served, case.candidate, label)],
            )
            for sample, label, _, case in sorted(self._scored(), key=lambda scored: -scored.sample.at)
            if case.is_disputed and sample.id in kept
        ]

    def _note_scored(self, now_s: float, *, is_closing: bool) -> None:
        """While an acceptance is near, even scored labels wait: they could start a cycle that ends this comparison."""
        oldest_s = max(self.scored_until, now_s - WITHHELD_S_MAX)
        times = (
            sample.labelled_at or 0.0
            for row, (sample, _) in self._labelled.items()
            if is_closing or row not in self._cases
        )
        waiting = [math.nextafter(at, 0) for at in times if at > oldest_s]
        self.scored_until = min(waiting, default=max(self.scored_until, self._newest_label_s))

    def _time_out(self, days: float) -> None:
        reason = f"it has not proved better within {days:g} days"
        if not self._labelled:
            reason += "; it was not measured, because it has had no new labels"
        self._end(Decision(Comparison.NOT_BETTER, reason))

    def _end(self, decision: Decision) -> None:
        if self.is_running:
            self.report = self.report | {"verdict": decision.verdict, "reason": decision.reason, "obstacle": ""}
        self._waiting.clear()

    def _find_unread_after(self) -> float:
        """Readings have no reserve, but those that waited for the last candidate have not reached a job either."""
        if self.candidate.is_previous or not self._collector.normal_class:
            return self._begun_s
        holder, before_s = self.candidate.holder, min(self._begun_s, self._collector.scored_until)
        after_s: float = (self._store.fact("unread after") or {}).get(holder, before_s)
        self._store.set_fact("unread after", {holder: after_s})
        return after_s

    def _is_unread(self, sample: Sample) -> bool:
        is_reserved = sample.held_for == RESERVE and not self.candidate.is_previous
        return sample.labelled_at is None or sample.labelled_at > self._unread_after_s or is_reserved

    def _read_labels(self, now_s: float) -> None:
        found: dict[int, tuple[Sample, float]] = {}
        self._newest_label_s = self._store.newest_label_time()
        for sample, weight in self._collector.weigh_labelled():
            # What another pair of versions disputed says little about the disputes of this pair.
            is_fair = sample.reason != "disputed" or sample.id in self._picked or sample.labeller == "application"
            is_unread = self._is_unread(sample)
            if not is_unread:
                self._failures.note_trained(sample)
            if self._collector.normal_class and sample.keys.device:
                # Readings with equal values all count, because a sensor may well repeat them in another failure.
                if self._failures.was_scored(sample) or (is_fair and is_unread):
                    found[hash(sample.id)] = _light(sample), weight
            elif is_fair and is_unread:
                found.setdefault(_identity(sample.cells, _row(sample)), (_light(sample), weight))
        counted = self._keep_newest([pair for identity, pair in found.items() if identity not in self._trained])
        if sum(sample.labeller == "application" for sample, _ in counted) < FEEDBACK_MIN:
            counted = [pair for pair in counted if pair[0].labeller != "application"]
        if any(sample.labeller != "model" and _row(sample) not in self._labelled for sample, _ in counted):
            self._labelled_s = now_s
        before, self._labelled = self._labelled, {_row(pair[0]): pair for pair in counted}
        for row in before.keys() - self._labelled.keys() - self._stored.keys() - self._live:
            self._cases.pop(row, None)
            self._is_new.pop(row, None)

    def _keep_newest(self, labelled: Sequence[tuple[Sample, float]]) -> list[tuple[Sample, float]]:
        """Readings are cut off at one time, because the failures that a full data set spares are no fair sample."""
        readings = [sample for sample, _ in labelled if sample.keys.device]
        surplus = sorted(sample.at for sample in readings)[:-LABELS_MAX]
        until = max([self._collector.thinned_until, *surplus])
        dropped = (sample for sample in readings if sample.at <= until and self._is_unread(sample))
        self._failures.note_dropped(until, dropped)
        kept = [(sample, weight) for sample, weight in labelled if sample.at > until or not sample.keys.device]
        return kept[-LABELS_MAX:]

    def _lacking(self, samples: Sequence[Sample]) -> list[list[Sample]]:
        """Return the samples that are still to be replayed, by request and in random order."""
        requests = defaultdict(list)
        for sample in samples:
            if (row := _row(sample)) not in self._cases or (self._may_repeat(sample) and row not in self._is_new):
                requests[row[:2]].append(sample)
        return self._random.sample([*requests.values()], len(requests))

    def _may_repeat(self, sample: Sample) -> bool:
        return bool(sample.file) and (_row(sample) in self._labelled or sample.id in self._picked)

    def _decide(self, metric: str, now_s: float, *, is_lead_enough: bool) -> None:
        scored = self._scored()
        if self._collector.normal_class:
            fresh = [(sample, case) for sample, _, _, case in scored if self._is_unread(sample)]
            inherited = [(sample, case) for sample, _, _, case in scored if not self._is_unread(sample)]
            (decision, evidence, *_), figures = self._failures.compare(
                metric, self.candidate, fresh, inherited, is_complete=self._labelled.keys() <= self._cases.keys()
            )
        else:
            evidence, figures = self._weigh(scored)
            decision = decide(metric, evidence, self._collector.classes, is_lead_enough=is_lead_enough)
        if decision.verdict is not self._decision.verdict:
            self._decided_s = now_s
        self._decision = decision
        old, new = (
            shown_value(metric, side, self._collector.terms.silence)
            if evidence.assumed_share <= ASSUMED_SHARE_MAX
            else None
            for side in evidence.known
        )
        by_model = sum(sample.labeller == "model" for sample, *_ in scored)
        values = {"metric": metric, "served_value": old, "candidate_value": new, "model_labelled": by_model}
        self.report = self.report | figures | values

    def _scored(self) -> list[_Scored]:
        """Return the labels that count, as far as both versions have answered."""
        scored = [
            _Scored(sample, sample.label, weight, case)
            for row, (sample, weight) in self._labelled.items()
            if (case := self._cases.get(row)) and sample.label is not None and self._is_new.get(row, not sample.file)
        ]
        if self._collector.normal_class:  # a failure of one reading is no slip
            return scored
        answers = [(case.served, case.candidate) for *_, case in scored]
        mistyped = find_mistyped([label for _, label, *_ in scored], answers)
        return [entry for place, entry in enumerate(scored) if place not in mistyped]

    def _weigh(self, scored: Sequence[_Scored]) -> tuple[Evidence, dict[str, Any]]:
        """Return the evidence of independent requests, and its figures for the report."""
        labelled, gains = [], Counter[int]()
        fair = self._live | {
            row for row, stored in self._stored.items() if stored.reason == "random" and self._is_unread(stored)
        }
        for row, (sample, _) in self._labelled.items():
            if sample.reason in ("random", "feedback") and sample.id not in self._picked:
                fair.add(row)
        for sample, label, weight, case in scored:
            hour = (sample.keys.measured_at or sample.at) // 3600
            group = sample.request if sample.rows > 1 and not sample.source else f"{sample.source} {hour}"
            labelled.append(case_of(case.served, case.candidate, label, weight, group))
            gains[gain(case.served, case.candidate, label)] += case.is_disputed
        parts = (filter(None, map(self._cases.get, rows)) for rows in (fair, self._cases.keys() - fair))
        counts = {"wins": gains[1], "losses": gains[-1], "ties": gains[0], "labels": len(labelled)}
        return Evidence(labelled, *parts), counts

    async def _compare_stored(self, samples: Sequence[Sample]) -> None:
        answers = None
        for sample in samples:
            row, given = _row(sample), None
            with suppress(NotFound, FileNotFoundError):  # forgotten meanwhile
                given = self._collector.input_of(self._store.sample(sample.id))
            if given is not None and row not in self._cases:
                if answers is None and (request := self._store.request_of(sample)) is not None:
                    answers = await self._replay(request)
                pair = (await self._replay(given)).get(0) if answers is None else answers.get(sample.row)
                self._cases[row] = case_of(*pair) if pair else None
                self._knows_contract |= bool(pair and sample.source)
            case = self._cases.setdefault(row, None)
            if self._may_repeat(sample) and row not in self._is_new:
                self._is_new[row] = case is not None and await self._admit(given, sample.source, case)

    async def _compare_new(self, rows: Sequence[Observation]) -> None:
        request, collector = rows[0].request, self._collector
        known = {seen.row: case for seen in rows if (case := self._cases.get((request.id, request.digest, seen.row)))}
        if len(known) < len(rows):  # a stream fits its frames to each version, so their requests are not replayed
            answers = await self._replay(rows[0].input if request.source else request)
            numbers = {rows[0].row: 0} if request.source else {seen.row: seen.row for seen in rows}
            known = {row: case_of(*answers[number]) for row, number in numbers.items() if number in answers}
            self._knows_contract |= bool(known)
        apart_s = 0.0
        for seen in (seen for seen in rows if seen.row in known):
            row, case = (request.id, request.digest, seen.row), known[seen.row]
            if len(self._live) < ROWS_ENOUGH:
                self._live.add(row)
                self._cases[row] = case
            if self._room and await self._pick(seen, row, case):  # the next frames show the same people
                apart_s = DAY_S / max(1, BOOST * collector.terms.samples_per_day)
        if request.source:
            self._pauses[request.source] = Pause(request.recorded_at or monotonic_s(), max(FRAMES_APART_S_MIN, apart_s))

    async def _pick(self, seen: Observation, row: _Row, case: Case) -> bool:
        """Put an input first in the queue for labels, if it can tell something new."""
        identity, holder = _identity(seen.input, row), self.candidate.holder
        is_labelled = any(sample.label is not None for sample in self._store.with_digest(seen.digest, seen.row, row[0]))
        if is_labelled or identity in self._trained or identity in self._asked:
            return False
        if not (
            self._picks.wants(case.served, case.candidate) and await self._admit(seen.input, seen.request.source, case)
        ):
            return False
        if (sample := await self._collector.keep(seen, holder)) is None:
            return False
        self._cases[row], self._is_new[row], self._room = case, True, max(0, self._room - 1)
        self._asked.add(identity)
        self._picked.add(sample)
        self._store.set_fact("picked", {holder: [*self._picked]})
        return True

    async def _replay(self, given: TappedRequest | Input) -> dict[int, Answers]:
        try:
            answers = await replay(given, self.candidate, self._collector, self._models)
        except NOT_NOW:
            raise
        except AtollError:  # whose text may quote the sample
            self._obstacle = "the served version fails on the samples as they are kept; see docs/train/learning.md"
            return {}
        self._obstacle = (
            "" if answers else "the model's predictions cannot be read as labels; set the dataset's answer_field"
        )
        self._knows_contract |= bool(answers) and isinstance(given, TappedRequest)
        return answers

    async def _admit(self, given: Input | None, source: str, case: Case) -> bool:
        """Whether an input counts: a disputed picture does not if it repeats an earlier one."""
        if not (isinstance(given, RequestImage) and case.is_disputed):
            return True
        return self._repeats.admit(await asyncio.to_thread(_thumbnail, given), source, case.served, case.candidate)


def _describe_partial(unscored: int, labels: int) -> str:
    if unscored <= UNSCORED_SHARE_MAX * labels:
        return ""
    return f"its metrics are incomplete: both versions have yet to process {unscored} of {labels} labelled inputs"


def _row(sample: Sample) -> _Row:
    return sample.request, sample.digest, sample.row


def _light(sample: Sample) -> Sample:
    return replace(sample, cells=None, answer=None)


def _identity(given: Input | None, row: _Row) -> int:
    """A row is the same in whichever request it comes."""
    return hash(orjson.dumps(given, option=orjson.OPT_SORT_KEYS) if isinstance(given, dict) else row[1:])


def _thumbnail(picture: RequestImage) -> bytes:
    pixels = picture.pixels()
    from PIL import Image  # noqa: PLC0415 - a site with only tables may lack it

    return Image.fromarray(pixels).convert("L").resize((THUMBNAIL_SIDE,) * 2, Image.Resampling.BOX).tobytes()
