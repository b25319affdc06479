"""Has a larger model at this site label the samples, one at a time and at low priority."""

from agent.drivers.system.clock import wall_s
from agent.features.learning.drivers.sample_store import Sample
from agent.features.learning.logic.labels import clipped, label_of, task_of
from agent.features.learning.workers.collector import Collector
from agent.features.learning.workers.local_models import LocalModels
from agent.foundation.errors import AtollError, Busy, NotFound, Refused, UsageError
from agent.logic.serving.model_answers import Result

TRIES_MAX = 3
"""After so many failures on one sample, the teacher goes on with the next."""


class Teacher:
    """The teacher of one data set."""

    def __init__(self, collector: Collector, models: LocalModels) -> None:
        self._collector, self._models = collector, models
        self._failures = 0
        self._terms: object = None

    async def label_next(self) -> bool:
        """Ask about one sample; False if there is none, or the teacher has failed."""
        collector, name = self._collector, self._collector.terms.teacher
        if (
            terms := (name, collector.classes, collector.terms.teacher_score, collector.terms.answer_field)
        ) != self._terms:
            collector.store.reset_teacher()  # after a correction or a restart, it may label what it could not
            self._terms = terms
        if not name:
            collector.problems.pop("teacher", None)
        if not name or collector.awaits_release or (sample := collector.store.untaught(name)) is None:
            return False
        try:
            field, classes = collector.terms.answer_field, collector.terms.classes
            is_bound = bool(collector.terms.residency) or any(origin.residency for origin in sample.derives_from)
            result = await self._models.ask(name, collector.input_of(sample), (), field, classes, is_bound=is_bound)
        except (Busy, NotFound, Refused):
            self._report(f"this site does not serve it, or is too busy; see atoll model show {name}")
            return False
        except (AtollError, OSError):
            # The error's own text may quote the sample.
            self._report("it fails on the samples; send it such an input with atoll infer to see why, or see its log")
            self._failures += 1
            if self._failures % TRIES_MAX == 0:
                collector.store.set_teacher(sample.id, name)
            return False
        with collector.store.transaction():
            self._store(sample, result)
            collector.store.set_teacher(sample.id, name)
        return True

    def _store(self, sample: Sample, result: Result) -> None:
        collector, score_min = self._collector, self._collector.terms.teacher_score
        label = label_of(result, collector.classes, score_min)
        if isinstance(label, list) and sample.size:
            label = [box for box in label if clipped(box["box"], sample.size)]
            # A teacher with other names for the classes would call every scene empty.
            if label:
                collector.store.set_fact("fitting teacher", collector.terms.teacher)
            elif (
                result.only((), score_min).detections
                and collector.store.fact("fitting teacher") != collector.terms.teacher
            ):
                label = None
        try:
            label = collector.checked(sample, label)
        except UsageError:
            self._report("its predictions are not among the dataset's classes, or of another kind than the model's")
            return
        collector.problems.pop("teacher", None)
        if task_of(result) != "class" or result.confidence is None or result.confidence >= score_min:
            collector.store.set_label(sample.id, label, "model", wall_s())

    def _report(self, why: str) -> None:
        collector = self._collector
        collector.problems["teacher"] = f"teacher {collector.terms.teacher} does not label {collector.name}: {why}"
