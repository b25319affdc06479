"""One comparison: replays the site's requests with two versions, asks for labels, and passes all to the decision.

A label counts only if no job could read it before the candidate existed, so neither version has trained on it. The
answers are kept only in memory. After a restart they are computed again, so that a candidate gets no second chance.
"""

import asyncio
from collections import Counter, defaultdict, deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from random import Random
from typing import Any, Final, TypeAlias

import orjson

from agent.drivers.database.sample_store import RESERVE, Sample
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.foundation.errors import AtollError, NotFound
from agent.learning.class_veto import ROWS_ENOUGH
from agent.learning.decision import FEEDBACK_MIN, ROWS_MIN, Decision, decide
from agent.learning.disputes import THUMBNAIL_SIDE, Picks, Repeats, gain
from agent.learning.evidence import Case, Evidence, case_of
from agent.learning.metrics import METRICS, metric_for
from agent.learning.quality_alerts import shown_value
from agent.learning.sampling import DAY_S, Pause
from agent.wire.internal.learning_messages import Candidate, TappedRequest
from agent.wire.membership_records import Comparison
from agent.workers.learning.collector import BOOST, Collector
from agent.workers.learning.local_models import LocalModels
from agent.workers.learning.observations import Input, Observation
from agent.workers.learning.pictures import Picture
from agent.workers.learning.replay import NOT_NOW, Answers, BrokenContract, replay
from agent.workers.learning.uptime import Uptime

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
ASSUMED_SHARE_MAX: Final = 0.1
"""The metric's values are not shown while more of the traffic is without labels of its kind."""
_Row: TypeAlias = tuple[str, str, int]
"""A request's id and digest, and a row's number."""


class Shadow:
    """``earlier`` is its last report, if it began before a restart."""

    def __init__(
        self, candidate: Candidate, collector: Collector, models: LocalModels, earlier: dict[str, Any]
    ) -> None:
        self.candidate, self._collector, self._models, self._store = candidate, collector, models, collector.store
        self._random = Random()  # noqa: S311 - not a secret
        samples = [(_identity(sample.cells, _row(sample)), _light(sample)) for sample in self._store.samples()]
        fact, newest_s = (
            "looks back" if candidate.is_previous else "begun",
            [one.labelled_at or 0 for _, one in samples],
        )
        self._begun_s: float = (self._store.fact(fact) or {}).get(candidate.holder, max([wall_s(), *newest_s]))
        self._store.set_fact(fact, {candidate.holder: self._begun_s})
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
        self._picks, self._repeats = Picks(), Repeats()
        self._is_new: dict[_Row, bool] = {}
        self._pauses: defaultdict[str, Pause] = defaultdict(Pause)
        self._revision: object = None
        self._decided_by: object = None
        self._decision, self._decided_s, self._labelled_s = Decision(Comparison.RUNNING), 0.0, 0.0
        self._obstacle, self._room, self._knows_contract = "", 0, candidate.is_previous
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

    async def compare_next(self) -> bool:
        """Replay one request; False if there is none, or the site is busy."""
        if not (self.is_running and self.candidate.is_ready and (self._backlog or self._waiting)):
            return False
        try:
            if self._backlog:
                await self._compare_stored(self._backlog.popleft())
            else:
                await self._compare_new(self._waiting.popleft())
        except BrokenContract as broken:
            self._end(Decision(Comparison.NOT_BETTER, str(broken)))
        except NOT_NOW:
            self._obstacle = "this site is too busy to run both versions, or does not serve them itself"
            return False
        return True

    def count(self, now_s: float) -> None:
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
        if (metric := metric_for(collector.task, self.candidate.metric)) is None:
            self._obstacle = (
                f"the rollout's metric does not fit these labels; use {' or '.join(METRICS[collector.task])}"
            )
        elif (
            state := (metric, self._revision, *map(len, (self._cases, self._live, self._is_new)))
        ) != self._decided_by:
            self._decide(metric, now_s)
            self._decided_by = state
        held = [*map(self._store.sample, self._store.held(self.candidate.holder))]
        unlabelled = [sample for sample in held if sample.label is None]
        verdict, doubt, picks_max = self._decision
        room = min(UNLABELLED_MAX - sum(not sample.teacher for sample in unlabelled), picks_max - len(self._picked))
        self._room = 0 if is_previous else max(0, room)
        if verdict is Comparison.BETTER and not self._knows_contract:
            doubt = "it waits for a new request, to check that the candidate takes it as it is"
        elif verdict is Comparison.BETTER and stored:
            doubt = f"it leads, and {len(stored)} more stored requests are replayed to look for rare faults"
        locked = f"the restored samples wait for `atoll dataset release {collector.name}`" * collector.awaits_release
        obstacle = locked or self._obstacle or collector.bias() or doubt
        self.report = self.report | {"unlabelled": len(unlabelled), "obstacle": obstacle}
        is_settled = now_s >= self._decided_s + STANDING_S or (not labelled and now_s >= self._labelled_s + QUIET_S)
        days = (PREVIOUS_DAYS_MAX if is_previous else DAYS_MAX) + collector.terms.feedback_days
        is_accepted = verdict is Comparison.BETTER and not doubt
        if is_settled and (is_accepted or (verdict is Comparison.NOT_BETTER and not is_previous)):
            self._end(self._decision)
        elif now_s > self._begun_s + self._uptime.off_s + days * DAY_S:
            self._time_out(days)
        elif verdict is Comparison.BETTER:  # labels that keep coming must not delay the last check
            self._backlog = deque(stored + labelled)

    def _time_out(self, days: float) -> None:
        reason = f"it has not proved better within {days:g} days"
        if not self._labelled:
            reason += "; it was not measured, because it has had no new labels"
        self._end(Decision(Comparison.NOT_BETTER, reason))

    def _end(self, decision: Decision) -> None:
        if self.is_running:
            self.report = self.report | {"verdict": decision.verdict, "reason": decision.reason, "obstacle": ""}
        self._waiting.clear()

    def _is_unread(self, sample: Sample) -> bool:
        is_reserved = sample.held_for == RESERVE and not self.candidate.is_previous
        return sample.labelled_at is None or sample.labelled_at > self._begun_s or is_reserved

    def _read_labels(self, now_s: float) -> None:
        found: dict[int, tuple[Sample, float]] = {}
        for sample, weight in self._collector.weigh_labelled():
            # What another pair of versions disputed says little about the disputes of this pair.
            is_fair = sample.reason != "disputed" or sample.id in self._picked or sample.labeller == "application"
            is_spared = sample.keys.device and sample.at <= self._collector.thinned_until
            if is_fair and not is_spared and self._is_unread(sample):
                found.setdefault(_identity(sample.cells, _row(sample)), (_light(sample), weight))
        counted = [pair for identity, pair in found.items() if identity not in self._trained][-LABELS_MAX:]
        if sum(sample.labeller == "application" for sample, _ in counted) < FEEDBACK_MIN:
            counted = [pair for pair in counted if pair[0].labeller != "application"]
        if any(sample.labeller != "model" and _row(sample) not in self._labelled for sample, _ in counted):
            self._labelled_s = now_s
        before, self._labelled = self._labelled, {_row(pair[0]): pair for pair in counted}
        for row in before.keys() - self._labelled.keys() - self._stored.keys() - self._live:
            self._cases.pop(row, None)
            self._is_new.pop(row, None)

    def _lacking(self, samples: Sequence[Sample]) -> list[list[Sample]]:
        """Return the samples that are still to be replayed, by request and in random order."""
        requests = defaultdict(list)
        for sample in samples:
            if (row := _row(sample)) not in self._cases or (self._may_repeat(sample) and row not in self._is_new):
                requests[row[:2]].append(sample)
        return self._random.sample([*requests.values()], len(requests))

    def _may_repeat(self, sample: Sample) -> bool:
        return bool(sample.file) and (_row(sample) in self._labelled or sample.id in self._picked)

    def _decide(self, metric: str, now_s: float) -> None:
        labelled, gains, by_model = [], Counter[int](), 0
        fair = self._live | {
            row for row, one in self._stored.items() if one.reason == "random" and self._is_unread(one)
        }
        for row, (sample, weight) in self._labelled.items():
            if sample.reason in ("random", "feedback") and sample.id not in self._picked:
                fair.add(row)
            if (case := self._cases.get(row)) and sample.label is not None and self._is_new.get(row, not sample.file):
                hour = (sample.keys.measured_at or sample.at) // 3600
                group = sample.request if sample.rows > 1 and not sample.source else f"{sample.source} {hour}"
                labelled.append(case_of(case.served, case.candidate, sample.label, weight, group))
                gains[gain(case.served, case.candidate, sample.label)] += case.is_disputed
                by_model += sample.labeller == "model"
        parts = (filter(None, map(self._cases.get, rows)) for rows in (fair, self._cases.keys() - fair))
        evidence = Evidence(labelled, *parts)
        before, self._decision = self._decision, decide(metric, evidence, self._collector.classes)
        if self._decision.verdict is not before.verdict:
            self._decided_s = now_s
        old, new = (
            shown_value(metric, side, self._collector.terms.silence)
            if evidence.assumed_share <= ASSUMED_SHARE_MAX
            else None
            for side in evidence.known
        )
        counts = {"wins": gains[1], "losses": gains[-1], "ties": gains[0], "labels": len(labelled)}
        values = {"metric": metric, "served_value": old, "candidate_value": new, "model_labelled": by_model}
        self.report = self.report | counts | values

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
            "" if answers else "the model's answers cannot be read as labels; set the data set's answer_field"
        )
        self._knows_contract |= bool(answers) and isinstance(given, TappedRequest)
        return answers

    async def _admit(self, given: Input | None, source: str, case: Case) -> bool:
        """Whether an input counts: a disputed picture does not if it repeats an earlier one."""
        if not (isinstance(given, Picture) and case.is_disputed):
            return True
        return self._repeats.admit(await asyncio.to_thread(_thumbnail, given), source, case.served, case.candidate)


def _row(sample: Sample) -> _Row:
    return sample.request, sample.digest, sample.row


def _light(sample: Sample) -> Sample:
    return replace(sample, cells=None, answer=None)


def _identity(given: Input | None, row: _Row) -> int:
    """A row is the same in whichever request it comes."""
    return hash(orjson.dumps(given, option=orjson.OPT_SORT_KEYS) if isinstance(given, dict) else row[1:])


def _thumbnail(picture: Picture) -> bytes:
    pixels = picture.pixels()
    from PIL import Image  # noqa: PLC0415 - a site with only tables may lack it

    return Image.fromarray(pixels).convert("L").resize((THUMBNAIL_SIDE,) * 2, Image.Resampling.BOX).tobytes()
