"""Checks that a candidate keeps the served version's alarms, as far as no labels speak against them.

A version that is trained on a few weeks of readings knows only the failures of those weeks. The next weeks seldom
bring the others either, so no label would show what it has forgotten. Probes do.
"""

from collections.abc import Sequence
from functools import partial
from heapq import nlargest
from typing import Final

from agent.features.learning.drivers.sample_store import Sample
from agent.features.learning.logic.learning_messages import Candidate
from agent.features.learning.logic.probes import (
    HEALTHY_MAX,
    HEALTHY_MIN,
    UNUSUAL,
    WITNESSES_MAX,
    WITNESSES_MIN,
    Symptom,
    UsualReading,
    find_usual_readings,
)
from agent.features.learning.workers.collector import Collector
from agent.features.learning.workers.local_models import LocalModels
from agent.features.learning.workers.probed_version import ProbedVersion
from agent.features.learning.workers.replay import ask_version

KEPT_SHARE: Final = 0.75
"""Of the probes of a symptom. Two versions do not begin to alarm at the very same value."""


class AlarmRegressionCheck:
    """The check of one candidate. ``run`` goes on where it was interrupted, because all answers are remembered."""

    def __init__(self, candidate: Candidate, collector: Collector, models: LocalModels) -> None:
        self._collector, self._is_from_job = collector, candidate.is_from_job
        ask = partial(ask_version, candidate=candidate, collector=collector, models=models)
        self._served, self._candidate = (
            ProbedVersion(partial(ask, version=version), lambda: collector.normal_class)
            for version in (candidate.served, candidate.version)
        )
        self._states: list[UsualReading] = []
        self._revision: object = None
        self._has_passed = False
        self.lost: list[str] | None = None
        """The symptoms at which only the served version alarms; None until there are labels enough to check."""

    @property
    def is_due(self) -> bool:
        """Whether new labels may change the result."""
        return not self._has_passed and self._revision != self._collector.revision

    async def run(self) -> None:
        """Renew ``lost``; raises the errors of ``NOT_NOW``."""
        revision, normal = self._collector.revision, self._collector.normal_class
        readings = [sample for sample, _ in self._collector.weigh_labelled() if sample.cells]
        healthy = [sample.cells or {} for sample in readings if sample.label == normal][-HEALTHY_MAX:]
        if not self._states and len(healthy) >= HEALTHY_MIN:
            self._states = find_usual_readings(healthy)
        if self._states:
            lost = [symptom for usual in self._states for symptom in await self._find_lost(usual, readings)]
            # Later labels may explain its other alarms, so this excuse is checked again.
            is_excused = lost and not self._is_from_job and await self._knows_more(self._states[0], readings)
            self.lost, self._has_passed = [] if is_excused else lost, not lost
        self._revision = revision

    async def _find_lost(self, usual: UsualReading, readings: Sequence[Sample]) -> list[str]:
        return [
            usual.describe(symptom)
            async for symptom in self._served.find_symptoms(usual)
            if not (await self._is_kept(usual, symptom) or await self._is_settled(usual, symptom, readings))
        ]

    async def _is_kept(self, usual: UsualReading, symptom: Symptom) -> bool:
        """Real failures are mostly mild, so the alarm of one column may begin only one step later."""
        by_step = [
            [await self._candidate.alarm(probe) == alarm for probe, alarm in alarms]
            for step in usual.list_steps(symptom)
            if (alarms := await self._served.alarms_at_step(usual, symptom, step))
        ]
        begins_late = len(symptom) == 1 and len(by_step) > 1 and not any(by_step[0] + by_step[1])
        return not begins_late and sum(map(sum, by_step)) >= KEPT_SHARE * sum(map(len, by_step))

    async def _is_settled(self, usual: UsualReading, symptom: Symptom, readings: Sequence[Sample]) -> bool:
        """One of two columns is enough: boosted trees also alarm at many odd variants of a failure that they know."""
        return any([await self._is_right(_witnesses(usual, (shift,), readings)) for shift in symptom])

    async def _is_right(self, witnesses: Sequence[Sample]) -> bool:
        """Whether the candidate is right on the real alarms among these: they are false, or it raises them too."""
        are_right = [
            await self._candidate.answer(sample.cells or {}) == sample.label
            for sample in witnesses
            if await self._served.alarm(sample.cells or {})
        ]
        return sum(are_right) >= WITNESSES_MIN and 2 * sum(are_right) > len(are_right)

    async def _knows_more(self, usual: UsualReading, readings: Sequence[Sample]) -> bool:
        """Whether it has alarms that no labelled failure explains. These may find the same failures in another way."""
        failing = [sample for sample in readings if sample.label != self._collector.normal_class]
        known = [symptom async for symptom in self._served.find_symptoms(usual)]
        new = [symptom async for symptom in self._candidate.find_symptoms(usual) if symptom not in known]
        return any(len(_witnesses(usual, symptom, failing)) < WITNESSES_MIN for symptom in new)


def _witnesses(usual: UsualReading, symptom: Symptom, readings: Sequence[Sample]) -> list[Sample]:
    """Return the real readings that show a symptom most clearly."""

    def strength(sample: Sample) -> float:
        return usual.strength(symptom, sample.cells or {})

    return [sample for sample in nlargest(WITNESSES_MAX, readings, key=strength) if strength(sample) >= UNUSUAL]
