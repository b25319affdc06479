"""Makes up readings with the served version's alarms, so that a job learns what the labels do not show.

They are made when a trainer starts, from the samples that jobs may read then, and are never stored. Whatever keeps a
sample from jobs, or deletes it, therefore applies to them too.
"""

import asyncio
import logging
from collections.abc import Mapping, Sequence
from heapq import nsmallest
from typing import Final

import orjson
from aiohttp import web

from agent.bundles.column_kinds import column_name
from agent.daemon.api.json_bodies import answer
from agent.drivers.database.sample_store import Sample
from agent.foundation.errors import Busy
from agent.learning.labels import label_of
from agent.learning.probes import (
    HEALTHY_MAX,
    HEALTHY_MIN,
    STEPS,
    UNUSUAL,
    WITNESSES_MAX,
    WITNESSES_MIN,
    Cells,
    Symptom,
    UsualReading,
)
from agent.wire.internal.learning_messages import TAUGHT_BYTES_MAX, TaughtAlarm
from agent.wire.internal.learning_routes import ALARMS_PATH
from agent.workers.learning.collector import Collector
from agent.workers.learning.local_models import LocalModels
from agent.workers.learning.probed_version import ProbedVersion, seeded
from agent.workers.learning.replay import NOT_NOW

TEACHING_S_MAX: Final = 45.0
"""A trainer waits so long, and then gets the alarms that were found. A table of ten columns takes a few seconds."""
BUSY_PAUSE_S: Final = 1.0
STEPS_TAUGHT: Final = 3
"""The mildest at which the version alarms. Models extend an alarm outwards, and huge numbers would spoil a scaling."""
READINGS_PER_STEP: Final = 8
SIMILAR: Final = 1.5
"""A real reading can refute a made-up one if their symptoms differ in strength by this factor at most."""
BEFORE_MILDEST: Final = 0.8
"""Between the mildest step and the one before it."""

_log = logging.getLogger("atoll.learning")


def alarms_route(collectors: Mapping[str, Collector], models: LocalModels) -> web.RouteDef:
    """Return the route. It takes seconds and changes nothing, so other routes need not wait for it."""

    async def show(request: web.Request) -> web.Response:
        if (collector := collectors.get(request.match_info["name"])) is None:
            raise Busy("the data set is not open", mend="try again; if it lasts, see atoll doctor")
        return answer({"alarms": await teach_alarms(collector, models)})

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

    usual, served = UsualReading(healthy), ProbedVersion(ask, lambda: normal)
    taught, room = list[TaughtAlarm](), TAUGHT_BYTES_MAX
    try:
        async with asyncio.timeout(TEACHING_S_MAX):
            async for symptom in served.find_symptoms(usual):
                if alarm := await _teach(symptom, usual, served, readings, collector.label_column):
                    if (room := room - len(orjson.dumps(alarm))) < 0:
                        break
                    taught.append(alarm)
    except TimeoutError:
        _log.warning(
            "model %s answers too slowly, so a job learns only %d of its alarms; see atoll learning review %s",
            terms.model,
            len(taught),
            terms.name,
        )
    return taught


async def _teach(
    symptom: Symptom, usual: UsualReading, served: ProbedVersion, readings: Sequence[Sample], label_column: str
) -> TaughtAlarm | None:
    strengths = ((usual.strength(symptom, sample.cells or {}), sample) for sample in readings)
    unusual = [(strength, sample) for strength, sample in strengths if strength >= UNUSUAL]
    random = seeded(symptom, "teaching")  # a candidate is checked on other probes than it has learned
    rows_by_step: dict[int, list[Cells]] = {}
    for step in STEPS:
        if len(rows_by_step) == STEPS_TAUGHT or await _is_refuted(step, unusual, served):
            continue
        probes = usual.make_probes(symptom, [step] * READINGS_PER_STEP, random)
        if rows := [probe | {label_column: alarm} for probe in probes if (alarm := await served.alarm(probe))]:
            rows_by_step[step] = [{column_name(name): cell for name, cell in row.items()} for row in rows]
    if not rows_by_step:
        return None
    (milder,) = usual.make_probes(symptom, [BEFORE_MILDEST * min(rows_by_step)], random)
    return TaughtAlarm(
        rows=[rows[place] for place in range(READINGS_PER_STEP) for rows in rows_by_step.values() if rows[place:]],
        label_column=column_name(label_column),
        begins_above={column_name(column): milder[column] for column, sign in symptom if sign > 0},
        begins_below={column_name(column): milder[column] for column, sign in symptom if sign < 0},
    )


async def _is_refuted(step: int, unusual: Sequence[tuple[float, Sample]], served: ProbedVersion) -> bool:
    """Whether the version raises false alarms on real readings with about so strong a symptom."""
    similar = (pair for pair in unusual if step / SIMILAR <= pair[0] <= step * SIMILAR)
    witnesses = [sample for _, sample in nsmallest(WITNESSES_MAX, similar, key=lambda pair: abs(pair[0] - step))]
    are_false = [await served.alarm(sample.cells or {}) not in ("", sample.label) for sample in witnesses]
    return sum(are_false) >= WITNESSES_MIN
