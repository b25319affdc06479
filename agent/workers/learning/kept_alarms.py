"""Checks that a candidate keeps the served version's alarms, as far as no labels speak against them.

A version that is trained on a few weeks of readings knows only the failures of those weeks. The next weeks seldom
bring the others either, so no label would show what it has forgotten. Probes do.
"""

from collections.abc import Sequence
from heapq import nlargest
from itertools import islice
from random import Random
from typing import Final, NamedTuple

import orjson

from agent.drivers.database.sample_store import Sample
from agent.foundation.errors import AtollError
from agent.learning.probes import FIRST_STEPS, PROBES_PER_STEP, STEPS, UNUSUAL, Cells, Symptom, UsualReading, pair_up
from agent.wire.internal.learning_messages import Candidate
from agent.workers.learning.collector import Collector
from agent.workers.learning.local_models import LocalModels
from agent.workers.learning.replay import NOT_NOW, ask_version

HEALTHY_MIN, HEALTHY_MAX = 20, 2000
"""Readings that show what is usual."""
SYMPTOMS_MAX: Final = 1000
"""Of one column, and as many of two: all of 500 columns, and all pairs of 22. Each takes two requests or more."""
KEPT_SHARE: Final = 0.75
"""Of the probes of a symptom. Two versions do not begin to alarm at the very same value."""
WITNESSES_MIN, WITNESSES_MAX = 2, 20
"""Labelled readings that decide about a symptom. A single one may be mistyped."""


class LostAlarm(NamedTuple):
    """A symptom at which only the served version raises an alarm."""

    symptom: Symptom
    probes: list[tuple[Cells, str]]
    """With the served version's alarms, the mildest first."""


class KeptAlarms:
    """The check of one candidate. ``run`` goes on where it was interrupted, because all answers are remembered."""

    def __init__(self, candidate: Candidate, collector: Collector, models: LocalModels) -> None:
        self._candidate, self._collector, self._models = candidate, collector, models
        self._usual: UsualReading | None = None
        self._answers: dict[tuple[str, bytes], object] = {}
        self._revision: object = None
        self._has_passed = False
        self.lost: list[LostAlarm] | None = None
        """None until there are labels enough to check."""

    @property
    def is_due(self) -> bool:
        """Whether new labels may change the result."""
        return not self._has_passed and self._revision != self._collector.revision

    async def run(self) -> None:
        """Renew ``lost``; raises the errors of ``NOT_NOW``."""
        revision, normal = self._collector.revision, self._collector.normal_class
        readings = [sample for sample, _ in self._collector.weigh_labelled() if sample.cells]
        healthy = [sample.cells or {} for sample in readings if sample.label == normal][-HEALTHY_MAX:]
        if self._usual is None and len(healthy) >= HEALTHY_MIN:
            self._usual = UsualReading(healthy)
        if self._usual is not None:
            lost = await self._find_lost(self._usual, readings)
            # Later labels may explain its other alarms, so this excuse is checked again.
            is_excused = lost and not self._candidate.is_from_job and await self._knows_more(self._usual, readings)
            self.lost, self._has_passed = [] if is_excused else lost, not lost
        self._revision = revision

    async def _find_lost(self, usual: UsualReading, readings: Sequence[Sample]) -> list[LostAlarm]:
        lost = []
        for symptom in await self._find_symptoms(usual, self._candidate.served):
            probes = usual.make_probes(symptom, sorted(STEPS * PROBES_PER_STEP), _seeded(symptom))
            alarms = [(probe, alarm) for probe in probes if (alarm := await self._alarm(self._candidate.served, probe))]
            kept = [await self._alarm(self._candidate.version, probe) == alarm for probe, alarm in alarms]
            if sum(kept) < KEPT_SHARE * len(kept) and not await self._is_settled(usual, symptom, readings):
                lost.append(LostAlarm(symptom, alarms))
        return lost

    async def _find_symptoms(self, usual: UsualReading, version: str) -> list[Symptom]:
        """Return those at which a version alarms. None does if the usual reading alarms, which the labels refute."""
        if await self._alarm(version, usual.cells):
            return []

        async def alarms_at(symptom: Symptom) -> bool:
            probes = usual.make_probes(symptom, FIRST_STEPS, _seeded(symptom))
            return any([await self._alarm(version, probe) for probe in probes])

        singles = usual.list_symptoms()[:SYMPTOMS_MAX]
        found = [symptom for symptom in singles if await alarms_at(symptom)]
        pairs = islice(pair_up([symptom for symptom in singles if symptom not in found]), SYMPTOMS_MAX)
        return found + [symptom for symptom in pairs if await alarms_at(symptom)]

    async def _is_settled(self, usual: UsualReading, symptom: Symptom, readings: Sequence[Sample]) -> bool:
        """One of two columns is enough: boosted trees also alarm at many odd variants of a failure that they know."""
        return any([await self._is_right(_witnesses(usual, (shift,), readings)) for shift in symptom])

    async def _is_right(self, witnesses: Sequence[Sample]) -> bool:
        """Whether the candidate is right on the real alarms among these: they are false, or it raises them too."""
        are_right = [
            await self._answer(self._candidate.version, sample.cells or {}) == sample.label
            for sample in witnesses
            if await self._alarm(self._candidate.served, sample.cells or {})
        ]
        return sum(are_right) >= WITNESSES_MIN and 2 * sum(are_right) > len(are_right)

    async def _knows_more(self, usual: UsualReading, readings: Sequence[Sample]) -> bool:
        """Whether it has alarms that no labelled failure explains. These may find the same failures in another way."""
        failing = [sample for sample in readings if sample.label != self._collector.normal_class]
        known = await self._find_symptoms(usual, self._candidate.served)
        new = (symptom for symptom in await self._find_symptoms(usual, self._candidate.version) if symptom not in known)
        return any(len(_witnesses(usual, symptom, failing)) < WITNESSES_MIN for symptom in new)

    async def _alarm(self, version: str, cells: Cells) -> str:
        answer = await self._answer(version, cells)
        return answer if isinstance(answer, str) and answer != self._collector.normal_class else ""

    async def _answer(self, version: str, cells: Cells) -> object:
        key = version, orjson.dumps(cells)
        if key not in self._answers:
            try:
                self._answers[key] = await ask_version(cells, self._candidate, version, self._collector, self._models)
            except NOT_NOW:
                raise
            except AtollError:  # a model may refuse numbers that are out of range
                self._answers[key] = None
        return self._answers[key]


def _witnesses(usual: UsualReading, symptom: Symptom, readings: Sequence[Sample]) -> list[Sample]:
    """Return the real readings that show a symptom most clearly."""

    def strength(sample: Sample) -> float:
        return usual.strength(symptom, sample.cells or {})

    return [sample for sample in nlargest(WITNESSES_MAX, readings, key=strength) if strength(sample) >= UNUSUAL]


def _seeded(symptom: Symptom) -> Random:
    """The same probes at each run, so that their answers are known."""
    return Random(repr(symptom))  # noqa: S311 - not a secret
