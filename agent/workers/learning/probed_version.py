"""Asks one version of a model about readings, and finds the symptoms at which it raises an alarm."""

from collections.abc import AsyncIterator, Awaitable, Callable
from itertools import islice
from random import Random
from typing import Final

import orjson

from agent.foundation.errors import AtollError
from agent.learning.probes import FIRST_STEPS, Cells, Symptom, UsualReading, pair_up
from agent.workers.learning.replay import NOT_NOW

SYMPTOMS_MAX: Final = 1000
"""Of one column, and as many of two: all of 500 columns, and all pairs of 22. Each takes two requests or more."""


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
            else:
                silent.append(symptom)
        for symptom in islice(pair_up(silent), SYMPTOMS_MAX):
            if await self._alarms_at(usual, symptom):
                yield symptom

    async def _alarms_at(self, usual: UsualReading, symptom: Symptom) -> bool:
        return any([await self.alarm(probe) for probe in usual.make_probes(symptom, FIRST_STEPS, seeded(symptom))])


def seeded(*purpose: object) -> Random:
    """Return the same numbers at each run, so that the answers to their probes are known."""
    return Random(" ".join(map(repr, purpose)))  # noqa: S311 - not a secret
