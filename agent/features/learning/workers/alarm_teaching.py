"""Makes up readings with the served version's alarms, so that a job learns what the labels do not show.

They are made when a trainer starts, from the samples that jobs may read then, and are never stored. Whatever keeps a
sample from jobs, or deletes it, therefore applies to them too.
"""

import asyncio
import logging
import math
import sqlite3
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from heapq import nsmallest
from itertools import zip_longest
from typing import Final

import orjson
from aiohttp import web

from agent.daemon.api.json_bodies import answer
from agent.features.learning.drivers.sample_store import Sample
from agent.features.learning.logic.labels import label_of
from agent.features.learning.logic.learning_routes import ALARMS_PATH
from agent.features.learning.logic.probes import (
    HEALTHY_MAX,
    HEALTHY_MIN,
    UNUSUAL,
    WITNESSES_MAX,
    WITNESSES_MIN,
    Cells,
    Symptom,
    UsualReading,
    find_usual_readings,
)
from agent.features.learning.workers.collector import Collector
from agent.features.learning.workers.local_models import LocalModels
from agent.features.learning.workers.probed_version import Alarm, ProbedVersion, seeded
from agent.features.learning.workers.replay import NOT_NOW
from agent.foundation.errors import Busy
from agent.logic.bundles.column_kinds import column_name
from agent.wire.internal.collected_data import TAUGHT_BYTES_MAX, TaughtAlarm

TEACHING_S_MAX: Final = 90.0
"""A trainer waits so long, and then gets the alarms that were found. Ten columns take about a thousand requests."""
BUSY_PAUSE_S: Final = 1.0
STRENGTHS: Final = tuple(4 * 1.125**number for number in range(24))
"""From 4 to 60 standard deviations, finely enough to find where an alarm begins. Milder ones teach false alarms."""
STRENGTHS_TAUGHT, STRENGTHS_APART = 3, 1.4
"""Only the mildest are taught: models extend an alarm outwards, and huge numbers would spoil a scaling."""
READINGS_PER_STRENGTH: Final = 8
HARMLESS: Final = (UNUSUAL, 2.5) * 6
"""Strengths of normal readings. Without these, a model would begin to alarm right at the edge of the usual ones."""
SIMILAR: Final = 1.5
"""A real reading can refute a made-up one if their symptoms differ in strength by this factor at most."""
BEFORE_MILDEST: Final = 0.9
"""Where an alarm is to begin, as a share of the mildest strength that is taught."""

_log = logging.getLogger("atoll.learning")


def alarms_route(collectors: Mapping[str, Collector], models: LocalModels) -> web.RouteDef:
    """Return the route. It takes seconds and changes nothing, so other routes need not wait for it."""

    async def show(request: web.Request) -> web.Response:
        if (collector := collectors.get(request.match_info["name"])) is None:
            raise Busy("the dataset is not open", mend="try again; if it lasts, see atoll doctor")
        try:
            return answer({"alarms": await teach_alarms(collector, models)})
        except (OSError, sqlite3.Error) as error:
            raise Busy("the samples cannot be read", why=str(error), mend="see atoll doctor") from None

    return web.get(ALARMS_PATH, show)


async def teach_alarms(collector: Collector, models: LocalModels) -> list[TaughtAlarm]:
    """Return the alarms of the served version that no labels refute; none unless the samples are readings."""
    terms, normal = collector.terms, collector.normal_class
    readings = [sample for sample in collector.for_jobs() if sample.cells] if normal else []
    healthy = [sample.cells or {} for sample in readings if sample.label == normal][-HEALTHY_MAX:]
    if len(healthy) < HEALTHY_MIN:
        return []

    async def ask(cells: Cells) -> object:
        while True:
            try:
                result = await models.ask(terms.model, cells, (), terms.answer_field, terms.classes, is_bound=True)
            except NOT_NOW:
                await asyncio.sleep(BUSY_PAUSE_S)
            else:
                return label_of(result, collector.classes)

    served = ProbedVersion(ask, lambda: normal)
    taught, room = list[TaughtAlarm](), TAUGHT_BYTES_MAX
    try:
        async with asyncio.timeout(TEACHING_S_MAX):
            async for lesson in _list_lessons(find_usual_readings(healthy), served, readings):
                if alarm := await lesson.make(normal, collector.label_column):
                    if (room := room - len(orjson.dumps(alarm))) < 0:
                        break
                    taught.append(alarm)
    except TimeoutError:
        _log.warning(
            "model %s responds too slowly, so a job learns only %d of its alarms; see atoll learning review %s",
            terms.model,
            len(taught),
            terms.name,
        )
    return taught


async def _list_lessons(
    states: Sequence[UsualReading], served: ProbedVersion, readings: Sequence[Sample]
) -> AsyncIterator["_SyntheticReadings"]:
    for state, usual in enumerate(states):
        async for symptom in served.find_symptoms(usual):
            yield _SyntheticReadings(symptom, state, usual, served, readings)


class _SyntheticReadings:
    """The made-up readings of one symptom in one state."""

    def __init__(
        self, symptom: Symptom, state: int, usual: UsualReading, served: ProbedVersion, readings: Sequence[Sample]
    ) -> None:
        self._symptom, self._state, self._usual, self._served = symptom, state, usual, served
        self._random = seeded(symptom, "teaching")  # a candidate is checked on other probes than it has learned
        strengths = ((usual.strength(symptom, sample.cells or {}), sample) for sample in readings)
        self._unusual = [(strength, sample) for strength, sample in strengths if strength >= UNUSUAL]

    async def make(self, normal: str, label_column: str) -> TaughtAlarm | None:
        """Return None if labels refute the alarm at every strength."""
        if not (by_strength := await self._find_alarms()):
            return None
        turns = zip_longest(*by_strength.values(), await self._find_harmless(normal))
        rows = (probe | {label_column: label} for turn in turns for probe, label in filter(None, turn))
        (mildest,), middle = self._make_probes([min(by_strength)]), self._usual.cells
        milder = {name: middle[name] + BEFORE_MILDEST * (mildest[name] - middle[name]) for name, _ in self._symptom}
        return TaughtAlarm(
            rows=[{column_name(name): cell for name, cell in row.items()} for row in rows],
            label_column=column_name(label_column),
            begins_above={column_name(column): milder[column] for column, sign in self._symptom if sign > 0},
            begins_below={column_name(column): milder[column] for column, sign in self._symptom if sign < 0},
            state=self._state,
        )

    async def _find_alarms(self) -> dict[float, list[Alarm]]:
        found: dict[float, list[Alarm]] = {}
        for strength in STRENGTHS:
            if len(found) == STRENGTHS_TAUGHT or strength < STRENGTHS_APART * max(found, default=0):
                continue
            if not await self._served.alarms_at_step(self._usual, self._symptom, strength):
                continue
            probes = self._make_probes([strength] * READINGS_PER_STRENGTH)
            refuted = await self._find_refuted(strength, self._unusual)
            alarms = await self._served.alarms_caused(self._usual, self._symptom, probes)
            if standing := [(probe, alarm) for probe, alarm in alarms if alarm not in refuted]:
                found[strength] = standing
        return found

    async def _find_harmless(self, normal: str) -> list[tuple[Cells, str]]:
        """A failure that shows far more clearly in another column does not refute these."""
        symptoms = self._usual.list_symptoms()
        alike = (
            (strength, sample)
            for strength, sample in self._unusual
            if all(self._usual.strength(other, sample.cells or {}) <= SIMILAR * strength for other in symptoms)
        )
        if normal in await self._find_refuted(UNUSUAL, alike):
            return []
        return [(probe, normal) for probe in self._make_probes(HARMLESS) if await self._served.answer(probe) == normal]

    async def _find_refuted(self, strength: float, unusual: Iterable[tuple[float, Sample]]) -> list[object]:
        """Return the answers that the served version wrongly gives to real readings with about so strong a symptom."""
        weakest, strongest = strength / SIMILAR, strength * SIMILAR
        similar = (pair for pair in unusual if weakest <= pair[0] <= strongest or pair[0] == math.inf)
        nearest = nsmallest(WITNESSES_MAX, similar, key=lambda pair: abs(pair[0] - strength))
        answers = [(await self._served.answer(sample.cells or {}), sample.label) for _, sample in nearest]
        wrong = [given for given, label in answers if given != label]
        return [given for given in wrong if wrong.count(given) >= WITNESSES_MIN]

    def _make_probes(self, strengths: Sequence[float]) -> list[Cells]:
        return self._usual.make_probes(self._symptom, strengths, self._random)
