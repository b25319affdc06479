"""One data set that fills itself: keeps samples within the operator's limits, labels them, and forgets them."""

import asyncio
import os
import shutil
from collections.abc import Iterable, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any, Final

import orjson

from agent.drivers.database.sample_store import Sample, SampleStore
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.foundation.errors import UsageError
from agent.learning.labels import Label, Task, checked_label, label_of, task_of
from agent.learning.sampling import DAY_S, Reason, Sampler
from agent.serving.model_signature import Signature
from agent.serving.named.model_names import Prediction, names_of
from agent.serving.onnx.class_labels import labels_in
from agent.wire.internal.learning_messages import CollectionTerms
from agent.workers.learning.labelled_data import write_labelled
from agent.workers.learning.observations import Input, Observation
from agent.workers.learning.pictures import Picture

BOOST: Final = 4
"""The factor by which drift raises the sampling rate."""
RECORD_BYTES: Final = 1024
"""Counted for each sample besides its content: its record, its label and the indexes."""
EXPIRE_EVERY_S: Final = 3600.0
DEFER_S_MAX: Final = DAY_S
"""How long a running trainer can delay the removal of files that it may still open."""


class Collector:
    """Its methods raise ``OSError`` or ``sqlite3.Error`` for trouble with the disk."""

    def __init__(self, terms: CollectionTerms, folder: Path, reserve_bytes: int = 0) -> None:
        self.name, self.terms, self.reserve_bytes = terms.name, terms, reserve_bytes
        self.store = SampleStore(folder)
        self.is_boosted = self.is_in_training = False
        self.dropped = 0
        """Samples that gave way to newer ones or found no room, since the worker's start."""
        self.problems: dict[str, str] = {}
        """What does not work now, by its cause. Every member may read the texts."""
        self._sampler = Sampler(Random())  # noqa: S311 - not a secret
        self._model: dict[str, Any] = self.store.fact("model") or {}
        """What the model's versions have told about their labels."""
        self._signature: Signature | None = None
        self._written: tuple[int, CollectionTerms | None] = (-1, None)
        self._written_at, self._expire_at, self._forgotten_at = monotonic_s(), 0.0, 0.0

    @property
    def classes(self) -> Sequence[str]:
        """The classes that labels may have; empty: any."""
        return self.terms.classes or self._model.get("classes", ())

    @property
    def task(self) -> Task:
        """The kind of its labels."""
        found: Task = self._model.get("task", "class")
        return "class" if found == "value" and (self.classes or self._model.get("has_pictures")) else found

    @property
    def is_disk_full(self) -> bool:
        """Whether the rest of the disk is left to the site's other work."""
        return shutil.disk_usage(self.store.folder).free < self.reserve_bytes

    async def observe(self, seen: Sequence[Observation], signature: Signature) -> None:
        """Keep those rows of a request that the sampler chooses.

        Raises:
            UsageError: they are of another kind than the data set's samples, or a picture cannot be decoded.
        """
        self._follow_model(seen[0], signature)
        request, per_day = seen[0].request, self.terms.samples_per_day * (BOOST if self.is_boosted else 1)
        moved = request.moved or not isinstance(seen[0].input, Picture)
        chosen = []
        for one in Random().sample(seen, len(seen)) if seen[1:] else seen:  # noqa: S311 - a batch may be sorted
            reason = self._sampler.choose(
                one.result, monotonic_s(), per_day, request.source, moved=moved, new_track=request.new_track
            )
            if reason and not (request.source and self.store.with_digest(one.digest, one.row)):
                chosen.append(await self.prepared(one, reason))
        self.add(chosen)

    async def keep(self, seen: Observation, held_for: str) -> str | None:
        """Hold an input on which two versions disagree, whatever the sampler says.

        Returns:
            The sample's id; None if there is no room, or if an earlier request with the same body is kept.
        """
        sample, file = await self.prepared(seen, "disputed")
        return next((one.id for one in self.add([(replace(sample, held_for=held_for), file)])), None)

    async def prepared(self, seen: Observation, reason: Reason) -> tuple[Sample, bytes]:
        """Return the sample for an observation and its picture's file, without storing them."""
        request, name = seen.request, f"s{os.urandom(8).hex()}"
        sample = Sample(
            name,
            seen.at,
            reason,
            request.version,
            request.application,
            request.id,
            seen.body_id,
            seen.row,
            seen.rows,
            request.source,
            seen.digest,
            answer=label_of(seen.result, self.classes),
        )
        if not isinstance(seen.input, Picture):
            # A labelled row is on the disk twice.
            return replace(sample, cells=seen.input, bytes=2 * len(orjson.dumps(seen.input)) + RECORD_BYTES), b""
        file, suffix, (width, height) = await asyncio.to_thread(seen.input.encoded)
        return replace(sample, file=name + suffix, width=width, height=height, bytes=len(file) + RECORD_BYTES), file

    def add(self, prepared: Sequence[tuple[Sample, bytes]]) -> list[Sample]:
        """Store samples, with any label from feedback. Returns those that are now kept, also if they were before."""
        kept, store = [], self.store
        with store.transaction():
            for new, file in prepared:
                same = store.with_digest(new.digest, new.row, new.request)
                sample = next(
                    (one for one in same if (one.application, one.request) == (new.application, new.request)), None
                )
                # The candidate may have been trained on a repeated input, and a sign test needs independent ones.
                if new.reason == "disputed" and any(one is not sample for one in same):
                    continue
                if sample is None:
                    if new.at <= self._forgotten_at or new.bytes > self.terms.disk_mib << 20 or self.is_disk_full:
                        self.dropped += 1
                        continue
                    store.add(sample := replace(new, label=None), file)
                if new.label is not None:
                    store.set_label(sample.id, new.label, "application", wall_s())
                if new.reason == "disputed":
                    store.hold(sample.id, new.held_for)
                kept.append(sample)
            gone = self._evict()
        return [one for one in kept if one.id not in gone]

    def checked(self, sample: Sample, given: Any) -> Label:
        """Return a label for this sample in its stored form; raises ``UsageError`` if it does not fit."""
        return checked_label(given, self.task, self.classes, sample.size)

    def input_of(self, sample: Sample) -> Input:
        """Return the picture or the cells of a sample."""
        if sample.cells is not None:
            return sample.cells
        return Picture((self.store.pictures / sample.file).read_bytes(), is_trusted=True)

    def forget(self, samples: Iterable[Sample]) -> bool:
        """Delete samples and every copy of them. Requests that are still on their way here are not kept either.

        Returns:
            Whether anything was removed from what jobs read.
        """
        self._forgotten_at = wall_s()
        self.store.remove([*samples])
        if needs_removal := not self._write(may_remove=False):
            self._write(may_remove=True)
        self.store.compact()
        return needs_removal

    def tidy(self, unix_s: float) -> None:
        """Delete what is too old or beyond the limits, and update what jobs read."""
        terms, store, now = self.terms, self.store, monotonic_s()
        if now >= self._expire_at or terms != self._written[1]:
            self._expire_at = now + EXPIRE_EVERY_S
            with store.transaction():
                store.remove(
                    store.expired(*(unix_s - DAY_S * one for one in (terms.unlabelled_days, terms.labelled_days)))
                )
                self._evict()
        if self._written == (store.changes, terms):
            self._written_at = now
        else:
            self._write(may_remove=not self.is_in_training or now > self._written_at + DEFER_S_MAX)

    def _write(self, *, may_remove: bool) -> bool:
        column = self.terms.label_column or self._model.get("target", "label")
        if is_written := write_labelled(self.store, column, may_remove=may_remove):
            self._written, self._written_at = (self.store.changes, self.terms), monotonic_s()
        return is_written

    def _evict(self) -> set[str]:
        """Delete samples until the rest is within the limits, and return their ids."""
        store, gone = self.store, list[Sample]()
        excess_bytes = store.bytes - (self.terms.disk_mib << 20)
        with closing(store.least_valuable()) as samples:
            while store.count - len(gone) > self.terms.samples_max or excess_bytes > 0:
                gone.append(next(samples))
                excess_bytes -= gone[-1].bytes
        store.remove(gone)
        self.dropped += len(gone)
        return {one.id for one in gone}

    def _follow_model(self, seen: Observation, signature: Signature) -> None:
        """Note the kind of the labels, their classes and their column. A version may name fewer than the one before."""
        found = dict(self._model)
        task, has_pictures = task_of(seen.result), isinstance(seen.input, Picture)
        if not self.store.count:
            found |= {"task": task, "has_pictures": has_pictures}
        elif has_pictures != found.get("has_pictures") or (task == "boxes") != (self.task == "boxes"):
            raise UsageError(
                "the model's inputs or answers are of another kind than the samples",
                mend=f"collect into another data set, or empty this one: atoll dataset forget {self.name} --all",
            )
        if signature is not self._signature:
            if found.get("name", signature.name) != signature.name:
                found = {key: found[key] for key in ("task", "has_pictures")}
            found |= {key: value for key, value in _told_by(signature).items() if value}
        if found != self._model:
            self.store.set_fact("model", found)
        self._model, self._signature = found, signature


def _told_by(signature: Signature) -> dict[str, Any]:
    """Return the classes and the predicted column, as far as a model names them."""
    if (names := names_of(signature)) is None:
        return {"name": signature.name, "classes": [*labels_in(dict(signature.notes)).values()]}
    predicted = names.prediction or Prediction(0)
    classes = predicted.classes or next((one.classes for one in names.entries if one.classes), ())
    columns = [one.column for one in predicted.values] or [one.name for one, _ in names.unused]
    target = predicted.target or (columns[0] if len(columns) == 1 else "")
    return {"name": signature.name, "classes": [*classes], "target": target}
