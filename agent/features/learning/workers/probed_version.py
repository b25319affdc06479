"""Asks one version of a model about readings, and finds the symptoms at which it raises an alarm."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from itertools import islice
from random import Random
from typing import Final, TypeAlias

import orjson

from agent.features.learning.logic.probes import (
    FIRST_STEPS,
    PROBES_PER_STEP,
    Cells,
    Flip,
    Shift,
    Symptom,
    UsualReading,
    pair_up,
)
from agent.features.learning.workers.replay import NOT_NOW
from agent.foundation.errors import AtollError

SYMPTOMS_MAX: Final = 1000
"""Of one column, and as many of two: all of 500 columns, and all pairs of 22. Each takes two requests or more."""
Alarm: TypeAlias = tuple[Cells, str]
"""A probe, and the class that a version gives it."""


class ProbedVersion:
    """It remembers all answers. Its methods raise the errors of ``NOT_NOW``."""

    def __init__(self, ask: Callable[[Cells], Awaitable[object]], normal_class: Callable[[], str]) -> None:
        self._ask, self._normal_class = ask, normal_class
        self._answers: dict[bytes, object] = {}

    async def answer(self, cells: Cells) -> object:
        """Return its answer as a label; None if it refuses the reading."""
        key = orjson.dumps(cells)
        if key not in self._answers:
            try:
                self._answers[key] = await self._ask(cells)
            except NOT_NOW:
                raise
            except AtollError:  # a model may refuse numbers that are out of range
                self._answers[key] = None
        return self._answers[key]

    async def alarm(self, cells: Cells) -> str:
        """Return the class of its alarm; empty if it raises none."""
        answer = await self.answer(cells)
        return answer if isinstance(answer, str) and answer != self._normal_class() else ""

    async def find_symptoms(self, usual: UsualReading) -> AsyncIterator[Symptom]:
        """Yield those of one column first. None counts if the usual reading alarms, which the labels refute."""
        if await self.alarm(usual.cells):
            return
        silent = []
        for symptom in usual.list_symptoms()[:SYMPTOMS_MAX]:
            if await self._alarms_at(usual, symptom):
                yield symptom
            elif isinstance(symptom[0], Flip) and await self._alarms_at(usual, count := (Shift(*symptom[0]),)):
                yield count  # what looks like a switch may count errors, and alarm only at several
            else:
                silent.append(symptom)
        for symptom in islice(pair_up(silent), SYMPTOMS_MAX):
            if await self._alarms_at(usual, symptom):
                yield symptom

    async def alarms_caused(self, usual: UsualReading, symptom: Symptom, probes: Iterable[Cells]) -> list[Alarm]:
        """Return the alarms that end when the symptom is taken away. The others come from a probe's other numbers."""
        cured = {shift.column: usual.cells[shift.column] for shift in symptom}
        alarms = [(probe, alarm) for probe in probes if (alarm := await self.alarm(probe))]
        return [(probe, alarm) for probe, alarm in alarms if await self.alarm(probe | cured) != alarm]

    async def alarms_at_step(self, usual: UsualReading, symptom: Symptom, step: float) -> list[Alarm]:
        """Return the alarms that a symptom of this strength causes; none unless it does so in most of its probes."""
        probes = usual.make_probes(symptom, [step] * PROBES_PER_STEP, seeded(symptom, step))
        alarms = await self.alarms_caused(usual, symptom, probes)
        return alarms if 2 * len(alarms) > len(probes) else []

    async def _alarms_at(self, usual: UsualReading, symptom: Symptom) -> bool:
        return bool(await self.alarms_caused(usual, symptom, usual.make_probes(symptom, FIRST_STEPS, seeded(symptom))))


def seeded(*purpose: object) -> Random:
    """Return the same numbers at each run, so that the answers to their probes are known."""
    return Random(" ".join(map(repr, purpose)))  # noqa: S311 - not a secret
