"""One data set that fills itself: keeps samples within the operator's limits, labels them, and forgets them."""

import asyncio
import math
import os
import re
import shutil
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any, Final

import orjson

from agent.drivers.datasets.labelled_residency import add_marks, write_marks
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.features.learning.drivers.erasure_record import ErasureRecord
from agent.features.learning.drivers.sample_store import (
    BACKUPS,
    ERA,
    RESTORED,
    TERMS,
    WAITING,
    Draft,
    Keys,
    Sample,
    SampleStore,
)
from agent.features.learning.logic.feedback_bias import FeedbackCounts
from agent.features.learning.logic.implicit_feedback import outcome_of
from agent.features.learning.logic.labels import (
    Label,
    LabelRules,
    Task,
    checked_label,
    declared_class,
    find_label_rules,
    label_of,
    task_of,
)
from agent.features.learning.logic.sampling import DAY_S, Reason, Sampler
from agent.features.learning.workers.former_limits import (
    FORMER_LIMITS,
    FORMER_SIZE,
    FORMER_SIZE_DAYS,
    GROWTH_MAX,
    FormerLimits,
    FormerSize,
)
from agent.features.learning.workers.images import RequestImage
from agent.features.learning.workers.labelled_data import write_labelled
from agent.features.learning.workers.observations import Input, Observation
from agent.features.streams.logic.windows import DeviceTable
from agent.foundation.errors import UsageError
from agent.logic.bundles.column_kinds import column_name
from agent.logic.serving.model_signature import Signature
from agent.logic.serving.named.model_names import Prediction, names_of
from agent.logic.serving.onnx.class_labels import labels_in
from agent.wire.internal.collected_data import LABELLED, CollectionTerms
from agent.wire.origin import Origin
from agent.wire.residency_matching import Group, stays_within

BOOST: Final = 4
"""The factor by which drift raises the sampling rate."""
RECORD_BYTES: Final = 1024
"""Counted for each sample besides its content: its record, its label and the indexes."""
EXPIRE_EVERY_S: Final = 3600.0
DEFER_S_MAX: Final = DAY_S
"""How long a running trainer can delay the removal of files that it may still open."""
REFUSALS_MAX: Final = 10
"""So many refused labels in a day are no slip, but rather a new class."""
_UNCONFIRMED: Final = (
    "the feedback is one-sided, so jobs and comparisons leave it out: hardly any report confirms a prediction that"
    " differs from `silence`, as when flagged requests are blocked; send feedback on all that the application acts on,"
    " or set `random_feedback` if the model really is that poor"
)
_TAGS: Final = {b"\xff\xd8": rb"\xff[\xe1-\xed\xef\xfe]", b"\x89P": rb"eXIf|tEXt|[iz]TXt", b"P6": rb"\A.{0,20}#"}
"""What begins EXIF data or a comment in JPEG, PNG and PPM, by the first bytes of the file."""


class Collector:
    """Its methods raise ``OSError`` or ``sqlite3.Error`` for trouble with the disk."""

    def __init__(
        self, terms: CollectionTerms, folder: Path, reserve_bytes: int = 0, erasures: ErasureRecord | None = None
    ) -> None:
        self.name, self.terms, self.reserve_bytes = terms.name, terms, reserve_bytes
        self.store, self._erasures = SampleStore(folder), erasures
        self.awaits_release = bool(self.store.fact(RESTORED))
        """A backup may have brought forgotten persons back, so only ``forget`` may read the samples."""
        if erasures:
            erasures.begin(self.store)
        self.is_boosted = self.is_in_training = False
        self.dropped = 0
        """Samples that gave way to newer ones or found no room, since the worker's start."""
        self.problems: dict[str, str] = {}
        """What does not work now, by its cause. Every member may read the texts."""
        self.on_evict: list[Callable[[Sequence[Sample]], None]] = []
        self.on_forget: list[Callable[[], None]] = []
        """For what is to outlive eviction, but not forgetting."""
        self._sources: tuple[Origin, ...] = ()
        self._groups: tuple[Group, ...] = ()
        self._sampler = Sampler(Random())  # noqa: S311 - not a secret
        self._model: dict[str, Any] = self.store.fact("model") or {}
        """What the model's versions have told about their labels."""
        self._signature: Signature | None = None
        self.refusals: deque[float] = deque(maxlen=REFUSALS_MAX)
        """When feedback had a label that does not fit."""
        self._unlisted_at = -math.inf
        """When the model last answered with a class that no label can have."""
        self._waiting: SampleStore | None = None
        self._waiting_steps: DeviceTable[float] = DeviceTable()
        self.former_limits = [FormerLimits(*limits) for limits in self.store.fact(FORMER_LIMITS) or ()]
        """Oldest first."""
        self._former_size = FormerSize(*size) if (size := self.store.fact(FORMER_SIZE)) else None
        if stored := self.store.fact(TERMS):
            self._keep_limits(stored.get("feedback_days", 0.0), stored["disk_mib"])
            self._keep_size(stored["samples_max"], stored["disk_mib"])
        elif self.store.count > terms.samples_max or self.store.bytes > terms.disk_mib << 20:
            self._keep_size(sys.maxsize, sys.maxsize)  # 0.4 has not stored its limits
        self.thinned_until: float = self.store.fact("thinned_until") or 0.0
        """Up to this time, usual readings have given way and failures have stayed, so they are no fair sample."""
        self._complete_until: float = self.store.fact("complete_until") or 0.0
        """A log has all failures up to this time of the readings."""
        self._has_readings = self.store.has_readings()
        self.scored_until: float = self.store.fact("scored_until") or math.inf
        """Jobs get the labels that came up to this time. Later ones wait until a candidate is scored on them."""
        self._counts = FeedbackCounts(self.task, periods := self.store.periods())
        for sample in () if periods else self.store.oldest(math.inf, self.store.count):
            # An earlier release has not counted the traffic, so its random samples stand in for it.
            if sample.labeller == "application" or (sample.reason == "random" and not sample.source):
                self._counts.answered([sample.answer], sample.at)
                self._count_feedback(sample, 1)
        self._written: object = None
        self._tidied_terms = terms
        self._written_at, self._expire_at, self._forgotten_at = monotonic_s(), 0.0, 0.0

    @property
    def label_rules(self) -> LabelRules:
        """What its labels look like."""
        return find_label_rules(self.terms, self._model)

    @property
    def classes(self) -> Sequence[str]:
        """The classes that labels may have; empty: any."""
        return self.label_rules.classes

    @property
    def task(self) -> Task:
        """The kind of its labels."""
        return self.label_rules.task

    @property
    def normal_class(self) -> str:
        """The class of a healthy device; empty unless the samples are readings, and ``silence`` names it."""
        return self._silent_class() if self._has_readings else ""

    @property
    def is_disk_full(self) -> bool:
        """Whether the rest of the disk is left to the site's other work."""
        return shutil.disk_usage(self.store.folder).free < self.reserve_bytes

    @property
    def label_column(self) -> str:
        """The column in which jobs find the label of a row."""
        return self.label_rules.column

    @property
    def waiting(self) -> SampleStore | None:
        """The rows that wait on disk for feedback, if the operator allows that."""
        if not (self.terms.feedback_days or self.former_limits):
            self._waiting = None
        elif self._waiting is None:
            self._waiting = SampleStore(self.store.folder / WAITING)
        return self._waiting

    @property
    def size_limits(self) -> tuple[int, int]:
        """The ``samples_max`` and ``disk_mib`` that apply now."""
        former = self._former_size or self.terms
        return max(self.terms.samples_max, former.samples_max), max(self.terms.disk_mib, former.disk_mib)

    @property
    def revision(self) -> object:
        """Changes whenever ``counted`` may yield something else."""
        verdicts = (*self._counts.verdicts().items(), *self._counts.unconfirmed().items())
        return self.store.revision, self.terms, tuple(start for start, is_left_out in verdicts if is_left_out)

    def origins(self) -> set[Origin]:
        """Return what its samples and waiting rows derive from."""
        return self.store.origins() | (self.waiting.origins() if self.waiting else set())

    def configure(self, terms: CollectionTerms, sources: tuple[Origin, ...], groups: tuple[Group, ...]) -> None:
        """Apply new terms. What jobs may no longer read goes at once, even while they train."""
        before = self.terms.residency, self.terms.person, self.terms.train_on_samples, self._sources, self._groups
        former, self.terms = self.terms, terms
        self._keep_limits(former.feedback_days, former.disk_mib)
        self._keep_size(former.samples_max, former.disk_mib)
        if before != (terms.residency, terms.person, terms.train_on_samples, sources, groups):
            self._sources, self._groups = sources, groups
            self.store.follow_sources(sources)
            self._write(may_remove=True)

    def _keep_limits(self, feedback_days: float, disk_mib: int) -> None:
        limits = FormerLimits(wall_s(), feedback_days, disk_mib)
        if limits.exceed(self.terms.feedback_days, self.terms.disk_mib):
            self.former_limits.append(limits)

    def _keep_size(self, samples_max: int, disk_mib: int) -> None:
        is_lowered = samples_max > self.terms.samples_max or disk_mib > self.terms.disk_mib
        if not (is_lowered and self._is_oversized() and self.store.counts()["labelled"]):
            return
        used_mib = math.ceil((self.store.bytes + (self.waiting.bytes if self.waiting else 0)) / (1 << 20))
        samples_max, disk_mib = min(samples_max, GROWTH_MAX * self.store.count), min(disk_mib, GROWTH_MAX * used_mib)
        if kept := self._former_size:
            samples_max, disk_mib = max(samples_max, kept.samples_max), max(disk_mib, kept.disk_mib)
        self._former_size = FormerSize(wall_s() + FORMER_SIZE_DAYS * DAY_S, samples_max, disk_mib)
        self.store.set_fact(FORMER_SIZE, [*self._former_size])

    def _end_former_size(self, unix_s: float) -> None:
        """Apply the lower limits once their time has come, or the operator has confirmed or undone them."""
        self.problems.pop(FORMER_SIZE, None)
        if self._former_size is None:
            return
        if self.terms.delete_waiting or unix_s >= self._former_size.until or not self._is_oversized():
            self._former_size, self._expire_at = None, 0.0
            self.store.set_fact(FORMER_SIZE, None)
            return
        days = math.ceil((self._former_size.until - unix_s) / DAY_S)
        self.problems[FORMER_SIZE] = (
            f"data set {self.name} exceeds its lowered `samples_max` or `disk_mib`, and may lose labelled samples"
            f" in {days} {'day' if days == 1 else 'days'}; undo the change, or delete them now with"
            " `delete_waiting = true`"
        )

    def _is_oversized(self) -> bool:
        return self.store.count > self.terms.samples_max or self.store.bytes > self._room(self.terms.disk_mib)

    def _room(self, disk_mib: int) -> int:
        """Return the bytes that the waiting requests leave to the samples."""
        room = disk_mib << 20
        return room - min(room // 2, self.waiting.bytes if self.waiting else 0)

    def note_terms(self, era: str) -> None:
        """Store what a backup needs to know, and what applies once the data set has left the settings."""
        self.note_former_limits()
        for name, value in ((TERMS, orjson.loads(orjson.dumps(self.terms))), (ERA, era)):
            if self.store.fact(name) != value:
                self.store.set_fact(name, value)

    def note_former_limits(self) -> None:
        """Store them, if they have changed."""
        if (self.store.fact(FORMER_LIMITS) or []) != (rows := [[*limits] for limits in self.former_limits]):
            self.store.set_fact(FORMER_LIMITS, rows)

    def close(self) -> None:
        """Close the stores."""
        self.store.close()
        if self._waiting:
            self._waiting.close()

    def bias(self) -> str:
        """Say why the newest feedback is left out, and what helps; empty if it counts."""
        if self.terms.random_feedback:
            return ""
        if self.terms.silence:
            return _UNCONFIRMED if next(reversed(self._counts.unconfirmed().values()), False) else ""
        if not (why := self._counts.bias()):
            return ""
        return (
            f"the feedback is one-sided, so jobs and comparisons leave it out: {why}; send it for all requests, or set"
            " the dataset's `silence` and `feedback_days`, or `random_feedback` if chance decides which get it"
        )

    def weight(self, sample: Sample) -> float:
        """Return how much a sample's label counts: 1 on average, and 0 if it has none or that is one-sided."""
        is_trusted = self.terms.random_feedback or self._is_in_complete_log(sample)
        is_judged = sample.labeller == "application" and not is_trusted
        is_biased = self._counts.is_unconfirmed_at if sample.is_settled else self._counts.bias_at
        return 0.0 if sample.label is None or (is_judged and is_biased(sample.at)) else sample.weight

    def weigh_labelled(self) -> Iterator[tuple[Sample, float]]:
        """Yield the samples whose labels count, with their weights, in the order of labelling."""
        labelled = () if self.awaits_release else self.store.labelled()
        return ((sample, weight) for sample in labelled if (weight := self.weight(sample)))

    def for_jobs(self) -> Iterator[Sample]:
        """Jobs and statistics are checked against the data set's terms, so they get only samples that these protect."""
        terms, begin = self.terms, f"jobs do not get some samples of data set {self.name}"
        for cause in ("residency", "person", RESTORED):
            self.problems.pop(cause, None)
        if self.awaits_release:
            self.problems[RESTORED] = (
                f"the samples of data set {self.name} are locked, because a backup may have brought forgotten persons"
                f" back; if that lasts, forget them again, then run `atoll dataset release {self.name}`"
            )
            return
        if not terms.train_on_samples:
            return
        labels = (origin.residency for origin in self.store.origins())
        stricter = {label for label in labels if not stays_within(terms.residency, label, self._groups)}
        for sample, _ in self.weigh_labelled():
            if label := next((origin.residency for origin in sample.derives_from if origin.residency in stricter), ()):
                self.problems["residency"] = (
                    f"{begin}, which must stay in {', '.join(label)}; give the dataset a `residency` within that,"
                    " or set `train_on_samples = false` if they only measure the model"
                )
            elif terms.person and len(sample.persons(terms.person)) != 1:
                self.problems["person"] = (
                    f"{begin}, which do not name one person; send `{terms.person}` or the header Atoll-Person"
                )
            elif not sample.held_for and (sample.labelled_at or 0) <= self.scored_until:
                yield sample

    def declare_complete(self, until: float) -> None:
        """Trust silence for the readings up to this time, even if that makes all of the model's alarms false."""
        if until <= self._complete_until:
            return
        with self.store.transaction():
            for sample in self.store.labelled():
                if sample.keys.device and sample.keys.measured_at < until:
                    self._count_outcome(sample, -1)
            self.store.set_periods(self._counts.unsaved())
            self.store.set_fact("complete_until", until)
        self._complete_until = until
        self.store.revision += 1

    def set_scored_until(self, at: float) -> None:
        """Keep later labels from jobs, also after a restart; infinite: none."""
        if at != self.scored_until:
            self.store.set_fact("scored_until", at if math.isfinite(at) else None)
            self.scored_until = at

    async def observe(self, seen: Sequence[Observation], signature: Signature) -> None:
        """Keep those rows of a request that the sampler chooses.

        Raises:
            UsageError: they are of another kind than the data set's samples, or a picture cannot be decoded.
        """
        self._follow_model(seen[0], signature)
        request, per_day = seen[0].request, self.terms.samples_per_day * (BOOST if self.is_boosted else 1)
        moved = request.moved or not isinstance(seen[0].input, RequestImage)
        answers = [label_of(row.result, self.classes) for row in seen]
        if not request.source:
            self._counts.answered(answers, seen[0].at)
        if any(isinstance(answer, str) and declared_class(answer, self.classes) is None for answer in answers):
            self._unlisted_at = seen[0].at
        chosen = []
        for observation in Random().sample(seen, len(seen)) if seen[1:] else seen:  # noqa: S311 - a batch may be sorted
            reason = self._sampler.choose(
                observation.result,
                monotonic_s(),
                per_day,
                request.source,
                moved=moved,
                new_track=request.new_track,
                recorded_at=request.recorded_at,
            )
            if reason and not (request.source and self.store.with_digest(observation.digest, observation.row)):
                chosen.append(await self.prepared(observation, reason, self._sampler.weight))
        self.add(chosen)

    def choose_waiting(self, seen: Sequence[Observation]) -> Sequence[Observation]:
        """Return the rows of a request that are to wait on disk.

        A sensor may send many times a second, so ``samples_per_day`` of each device's readings wait, evenly spread.
        """
        request, terms = seen[0].request, self.terms
        if not (terms.feedback_days and request.source):
            return seen if terms.feedback_days else ()
        device, step = f"{request.source} {request.device}", request.measured_at * terms.samples_per_day // DAY_S
        if not (request.measured_at and terms.samples_per_day) or self._waiting_steps.get(device) == step:
            return ()
        self._waiting_steps.put(device, step, 0)
        self._counts.answered([label_of(seen[-1].result, self.classes)], seen[-1].at)
        return seen[-1:]  # the earlier rows of a window have other times

    async def keep(self, seen: Observation, held_for: str) -> str | None:
        """Hold an input on which two versions disagree, whatever the sampler says.

        Returns:
            The sample's id; None if there is no room, or if an earlier request with the same body is kept.
        """
        sample, file, request = await self.prepared(seen, "disputed")
        if seen.at <= self._forgotten_at:
            return None
        return next(
            (stored.id for stored in self.add([Draft(replace(sample, held_for=held_for), file, request)])), None
        )

    def make_sample(self, seen: Observation, reason: Reason = "feedback") -> Sample:
        """Return the sample for an observation, without its picture."""
        request = seen.request
        return Sample(
            id=f"s{os.urandom(8).hex()}",
            at=seen.at,
            reason=reason,
            version=request.version,
            application=request.application,
            request=request.id,
            body_id=seen.body_id,
            row=seen.row,
            rows=seen.rows,
            source=request.source,
            digest=seen.digest,
            cells=None if isinstance(seen.input, RequestImage) else seen.input,
            answer=label_of(seen.result, self.classes),
            keys=self._collect_keys(seen),
            derives_from=request.origins,
        )

    def _collect_keys(self, seen: Observation) -> Keys:
        field = column_name(self.terms.person)
        in_header = [key for name, key in seen.persons if not name]
        in_field = [key for name, key in seen.persons if name == field]
        persons = in_field or in_header
        return Keys(
            persons=persons or (),
            field=field if persons else "",
            ids=seen.request.ids,
            header=next(iter(in_header), ""),
            device=seen.request.device,
            measured_at=seen.request.measured_at,
        )

    async def prepared(self, seen: Observation, reason: Reason, weight: float = 1.0) -> Draft:
        """Return all that is stored for an observation."""
        sample, request = self.make_sample(seen, reason), None if seen.request.source else seen.request
        record_bytes = RECORD_BYTES + sum(map(len, (*sample.keys.persons, *sample.keys.ids, sample.keys.device)))
        if not isinstance(seen.input, RequestImage):
            size = 2 * len(orjson.dumps(seen.input)) + record_bytes  # a labelled row is on the disk twice
            return Draft(replace(sample, bytes=size, weight=weight), b"", request)
        file, suffix, (width, height) = await asyncio.to_thread(seen.input.encoded)
        sample = replace(
            sample, file=sample.id + suffix, width=width, height=height, bytes=len(file) + record_bytes, weight=weight
        )
        return Draft(sample, file, None if request is None or _may_have_tags(seen.input, seen.rows) else request)

    def add(self, drafts: Sequence[Draft]) -> list[Sample]:
        """Store samples, with any label from feedback. Returns those that were taken, also if they were kept before."""
        kept, store = [], self.store
        with store.transaction():
            for new, file, request in drafts:
                same = store.with_digest(new.digest, new.row, new.request)
                sample = next(
                    (
                        stored
                        for stored in same
                        if (stored.application, stored.request) == (new.application, new.request)
                    ),
                    None,
                )
                # The candidate may have been trained on a repeated input, and a comparison needs independent ones.
                if new.held_for and new.label is None and any(stored is not sample for stored in same):
                    continue
                if sample is None:
                    if new.bytes > self.terms.disk_mib << 20 or self.is_disk_full:
                        self.dropped += 1
                        continue
                    store.add(sample := replace(new, label=None, labeller=None, labelled_at=None), file, request)
                    self._has_readings |= bool(sample.keys.device)
                if new.label is not None:
                    sample = self._label(sample, new, new.label)
                elif new.held_for:
                    store.hold(sample.id, new.held_for)
                kept.append(sample)
            if kept:
                store.set_periods(self._counts.unsaved())
            gone = self._evict()
        # Feedback that is older than all of a full data set gives way at once, and must not be sent again.
        return [sample for sample in kept if sample.id not in gone or sample.label is not None]

    def checked(self, sample: Sample, given: Any) -> Label:
        """Return a label for this sample in its stored form; raises ``UsageError`` if it does not fit."""
        return checked_label(given, self.task, self.classes, sample.size)

    def input_of(self, sample: Sample) -> Input:
        """Return the picture or the cells of a sample."""
        if sample.cells is not None:
            return sample.cells
        return RequestImage((self.store.pictures / sample.file).read_bytes(), is_trusted=True)

    def forget(self, samples: Iterable[Sample], origins: Iterable[str] = (), *, is_by_cell: bool = False) -> bool:
        """Delete samples with their requests and the jobs' copy, and further requests as ``SampleStore.forget``.

        Returns:
            Whether anything was removed from what jobs read.
        """
        self._forgotten_at = wall_s()
        gone = [*samples]
        with self._erasures.erasing(self.store) if self._erasures else nullcontext():
            self.store.forget(gone, {*origins, *(sample.origin for sample in gone)}, is_by_cell=is_by_cell)
        for forget in self.on_forget:
            forget()
        if needs_removal := not self._write(may_remove=False):
            self._write(may_remove=True)
        self.store.compact()
        return needs_removal

    def release(self) -> None:
        """Let the samples be used after a restoration."""
        self.store.set_fact(RESTORED, value=False)
        self.store.set_fact(BACKUPS, None)
        self.awaits_release = False
        self.store.revision += 1
        if self._erasures:
            self._erasures.begin(self.store)
        self._write(may_remove=False)

    def forget_counts(self) -> None:
        """Begin anew to judge the feedback."""
        self._has_readings = self.store.has_readings()
        self._counts.expire(math.inf)
        self.store.set_periods(self._counts.unsaved())

    def tidy(self, unix_s: float) -> None:
        """Delete what is too old or beyond the limits, and update what jobs read."""
        terms, store, now = self.terms, self.store, monotonic_s()
        if terms != self._tidied_terms:
            self.refusals.clear()
            self._unlisted_at = -math.inf
        self._end_former_size(unix_s)
        if now >= self._expire_at or terms != self._tidied_terms:
            self._expire_at, self._tidied_terms = now + EXPIRE_EVERY_S, terms
            self._counts.expire(unix_s - DAY_S * terms.labelled_days)
            with store.transaction():
                store.remove(
                    store.expired(*(unix_s - DAY_S * days for days in (terms.unlabelled_days, terms.labelled_days)))
                )
                self._evict()
        store.set_periods(self._counts.unsaved())
        self._report_classes(unix_s - DAY_S)
        if self._written == self._fingerprint_copy():
            self._written_at = now
        else:
            self._write(may_remove=not self.is_in_training or now > self._written_at + DEFER_S_MAX)

    def _report_classes(self, since_s: float) -> None:
        self.problems.pop("refusals", None)
        if len(self.refusals) == REFUSALS_MAX and self.refusals[0] > since_s:
            self.problems["refusals"] = (
                f"data set {self.name} keeps refusing labels that do not fit; if a class is new, add it to `classes`"
            )
        self.problems.pop("unlisted", None)
        if self._unlisted_at > since_s:
            self.problems["unlisted"] = (
                f"model {self.terms.model} answers with a class that is not among the `classes` of data set"
                f" {self.name}, which counts as wrong; list the classes, and send labels, as the model writes them"
            )

    def _label(self, sample: Sample, new: Sample, label: Label) -> Sample:
        """Give a kept sample the feedback in ``new``. Silence has no labeller, and replaces only a teacher's label."""
        changed = replace(sample, weight=new.weight, is_settled=sample.is_settled or new.is_settled)
        if new.labeller or sample.labeller in (None, "model"):
            changed = replace(changed, label=label, labeller="application")
            self.store.set_label(sample.id, label, "application", wall_s())
        self.store.set_origin(changed)
        if not changed.is_settled and new.reason != "disputed":  # else we have chosen it, and not the application
            self._count_feedback(sample, -1)
            self._count_feedback(changed, 1)
        self._count_outcome(sample, -1)
        self._count_outcome(changed, 1)
        return changed

    def _silent_class(self) -> str:
        silence = self.terms.silence if self.task == "class" else ""
        return silence and (declared_class(silence, self.classes) or silence)

    def _is_in_complete_log(self, sample: Sample) -> bool:
        return sample.is_settled and bool(sample.keys.device) and sample.keys.measured_at < self._complete_until

    def _count_outcome(self, sample: Sample, count: int) -> None:
        is_judged = sample.is_settled and sample.labeller == "application" and not self._is_in_complete_log(sample)
        if is_judged and (silence := self._silent_class()):
            self._counts.settled(outcome_of(sample.answer, sample.label, silence), sample.at, count)

    def _count_feedback(self, sample: Sample, sign: int) -> None:
        if sample.labeller == "application" and sample.label is not None:
            self._counts.labelled(sample.answer, sample.label, sample.at, sign * sample.weight)

    def _write(self, *, may_remove: bool) -> bool:
        columns = self.label_column, self.terms.person
        copy, residency = self.store.folder / LABELLED, self.terms.residency
        marks = {residency} if residency else set()
        has_other_marks = add_marks(copy, marks)
        may_remove |= has_other_marks  # the residency may have changed while no worker ran
        may_remove |= not self.terms.train_on_samples
        if is_written := write_labelled(self.store, self.for_jobs(), *columns, may_remove=may_remove):
            if has_other_marks:
                write_marks(copy, marks)
            self._written = self._fingerprint_copy()
            self._written_at = monotonic_s()
        return is_written

    def _fingerprint_copy(self) -> object:
        """Return what changes when the copy for jobs is outdated, or a table in it was cut or overwritten."""
        copy, content = self.store.folder / LABELLED, (self.revision, self.label_column, self.scored_until)
        if not copy.is_file():
            return content, copy.exists()
        status = copy.stat()
        return content, status.st_size, status.st_mtime_ns

    def _evict(self) -> set[str]:
        """Delete samples until the rest is within the limits, and return their ids."""
        samples_max, disk_mib = self.size_limits
        usual = self._silent_class() if self._sources else ""  # the search for failures reads all samples
        gone = self.store.surplus(self.store.least_valuable(usual), samples_max, self._room(disk_mib))
        if times := [sample.at for sample in gone if sample.keys.device and sample.is_settled]:
            self.thinned_until = max(self.thinned_until, *times)
            self.store.set_fact("thinned_until", self.thinned_until)
        if gone:
            for keep_totals in self.on_evict:
                keep_totals(gone)
            self.store.remove(gone)
        self.dropped += len(gone)
        return {sample.id for sample in gone}

    def _follow_model(self, seen: Observation, signature: Signature) -> None:
        """Note the kind of the labels, their classes and their column. A version may name fewer than the one before."""
        found = dict(self._model)
        task, has_pictures = task_of(seen.result), isinstance(seen.input, RequestImage)
        if not (self.store.count or (self.waiting and self.waiting.count)):
            found |= {"task": task, "has_pictures": has_pictures}
        elif has_pictures != found.get("has_pictures") or (task == "boxes") != (self.task == "boxes"):
            raise UsageError(
                "the model's inputs or predictions are of another kind than the samples",
                mend=f"collect into another dataset, or empty this one: atoll dataset forget {self.name} --all",
            )
        if found.get("field", "") != self.terms.answer_field:
            found["field"] = self.terms.answer_field
            if next(self.store.labelled(), None) is None:  # classes and numbers must not mix
                found["task"] = task
        if signature is not self._signature:
            if found.get("name", signature.name) != signature.name:
                found = {key: found[key] for key in ("task", "has_pictures")}
            found |= {key: value for key, value in _told_by(signature).items() if value}
        if found != self._model:
            self.store.set_fact("model", found)
        self._model, self._signature = found, signature


def _may_have_tags(picture: RequestImage, rows: int) -> bool:
    """Whether the request of this picture may say more than its pixels, such as where it was taken."""
    if not isinstance(content := picture.content, bytes | memoryview):
        return False
    return rows > 1 or bool(re.search(_TAGS.get(bytes(content[:2]), b""), content, re.DOTALL))


def _told_by(signature: Signature) -> dict[str, Any]:
    """Return the classes and the predicted column, as far as a model names them."""
    if (names := names_of(signature)) is None:
        numbered = sorted(labels_in(dict(signature.notes)).items())
        return {"name": signature.name, "classes": [name for _, name in numbered]}
    predicted = names.prediction or Prediction(0)
    classes = predicted.classes or next((entry.classes for entry in names.entries if entry.classes), ())
    columns = [term.column for term in predicted.values] or [column.name for column, _ in names.unused]
    target = predicted.target or (columns[0] if len(columns) == 1 else "")
    return {"name": signature.name, "classes": [*classes], "target": target}
