"""Gathers a device's page from the stream worker's memory and from the data set that keeps the stream's readings.

The consent for the source opens the device's state, events and recent readings to another site. Kept readings and
reported failures are samples, so they need the consent for the data set too, and their use is recorded under its name.
"""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

from agent.config.data_origins import dataset_origin
from agent.daemon.api.json_bodies import Json
from agent.daemon.api.requester import Requester
from agent.daemon.audit.access_log import AccessLog
from agent.daemon.core.feature_interface import Core
from agent.drivers.processes.worker_client import WorkerClient
from agent.drivers.system.clock import wall_s
from agent.features.streams.daemon.normal_answers import dataset_of, normal_answers
from agent.features.streams.logic.answers import DeviceCurves, DeviceFacts, DeviceState, DeviceView
from agent.features.streams.logic.device_alarms import AlarmRule
from agent.features.streams.logic.device_history import DeviceHistory, KeptReading
from agent.features.streams.logic.kept_readings_route import DEVICE_PATH
from agent.features.streams.logic.source_spec import SILENT_AFTER_S
from agent.features.streams.settings.sections import SourceSection
from agent.foundation.errors import AtollError, NotFound, Unreachable, UsageError
from agent.logic.bundles.column_kinds import column_name
from agent.wire.documents.stream import Stream
from agent.wire.origin import Origin

DAY_S: Final = 86_400
HOURS_DEFAULT: Final = 7 * 24
HOURS_MAX: Final = 366 * 24
"""Samples are kept for a year by default."""
LEARNING_WORKER_S: Final = 3.0
"""With the stream worker's time, less than other sites wait for the answer."""


class _Kept(NamedTuple):
    readings: Sequence[KeptReading] = ()
    origins: Sequence[Origin] = ()
    is_cut: bool = False
    problem: str = ""


class DevicePage:
    """The caller checks the access to the source, and records it."""

    def __init__(self, core: Core, access: AccessLog) -> None:
        self._core = core
        self._access = access

    async def content(
        self, requester: Requester, source: str, arguments: Mapping[str, Any], remembered: Json
    ) -> tuple[DeviceView, Sequence[Origin]]:
        """Return the page, and the origins of the samples in it. ``remembered`` is the stream worker's answer."""
        settings = self._core.settings
        stream = self._stream(str(arguments.get("stream", "")), source)
        hours = arguments.get("hours", HOURS_DEFAULT)
        if not isinstance(hours, int) or not 0 < hours <= HOURS_MAX:
            raise UsageError(f"hours: expected a whole number from 1 to {HOURS_MAX}")
        if not remembered:
            raise Unreachable(f"stream {stream.name} does not run now", mend="see its state under Streams")
        now = wall_s()
        state = DeviceState.read(remembered["state"]) if remembered["state"] else None
        history = DeviceHistory(
            since=now - 3600 * hours,
            now=now,
            rule=AlarmRule(normal_answers(settings, stream, source), stream.classes),
            gap_s=settings.get_tables(SourceSection)[source].silent_after_s or SILENT_AFTER_S,
            recent=remembered["recent"],
            changes=remembered["changes"],
            missing=state.missing if state else (),
            is_silent=state is not None and not state.alive,
        )
        kept = _Kept()
        if dataset := dataset_of(settings, stream):
            fields = stream.fields or [*dict.fromkeys(name for _, values in history.recent for name in values)]
            query = {"source": source, "device": str(arguments.get("device", "")), "since": history.since}
            kept = await self._kept(requester, dataset, query | {"fields": fields, "window": stream.window})
            history = self._with_dataset(history, requester, stream, dataset, kept)
        facts = DeviceFacts(
            state=state,
            now=now,
            is_metered=bool(arguments.get("is_metered")),
            normal=history.rule.normal,
            dataset=dataset,
            takes_logs=bool(dataset and settings.datasets[dataset].feedback_days),
            is_cut=kept.is_cut,
            dataset_problem=kept.problem,
        )
        return DeviceView.merge(facts, await asyncio.to_thread(_drawn, history)), kept.origins

    def _stream(self, name: str, source: str) -> Stream:
        for stream in self._core.site.catalog.of_kind(Stream):
            if stream.name == name and stream.reads(source):
                return stream
        raise NotFound(f"no stream {name[:80]!r} reads source {source}")

    async def _kept(self, requester: Requester, dataset: str, query: Json) -> _Kept:
        """The rest of the page is of use without them, so a refusal or a failure becomes ``problem``."""
        settings = self._core.settings
        origins = [dataset_origin(settings, dataset)]
        client = WorkerClient(settings.learning_socket, "learning worker")
        try:
            if requester.site is not None:
                self._access.admit(settings, "datasets", dataset)
            async with asyncio.timeout(LEARNING_WORKER_S):
                found = await client.call("POST", DEVICE_PATH.format(name=dataset), query)
            origins += (Origin(**fields | {"residency": tuple(fields["residency"])}) for fields in found["origins"])
            self._access.require_within(requester, origins)
            if found["readings"]:
                await self._access.record_read(requester, dataset, "viewed")
        except TimeoutError:
            return _Kept(problem="the learning worker is busy; try again")
        except AtollError as error:
            return _Kept(problem=str(error))
        finally:
            await client.close()
        return _Kept([KeptReading(*row) for row in found["readings"]], origins, found["is_cut"])

    def _with_dataset(
        self, history: DeviceHistory, requester: Requester, stream: Stream, dataset: str, kept: _Kept
    ) -> DeviceHistory:
        settings = self._core.settings
        part = settings.datasets[dataset]
        readings = kept.readings
        if part.answer_field != stream.answer_field:  # they are about another part of the model's answer
            readings = [row._replace(answer=None) for row in readings]
        # Recent readings are the same rows as the samples, so each data set's residency and floor hold for them too.
        collecting = [name for name, other in settings.datasets.items() if other.collect == part.collect]
        may_get_rows = self._access.may_get(requester, [dataset_origin(settings, name) for name in collecting])
        person = column_name(part.person)
        recent = [
            (at, {name: value for name, value in values.items() if column_name(name) != person})
            for at, values in (history.recent if may_get_rows else ())
        ]
        # Two kept readings may be almost two steps apart, at the start of one and the end of the next.
        spacing_s = 2 * DAY_S / part.samples_per_day if readings and part.samples_per_day else 0.0
        return replace(history, recent=recent, kept=readings, gap_s=max(history.gap_s, spacing_s))


def _drawn(history: DeviceHistory) -> DeviceCurves:
    return DeviceCurves(curves=history.curves(), alarms=history.alarms(), failures=history.failures())
