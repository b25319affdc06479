"""Runs the stream worker while a stream matches a source of this site, or something is owed to a sink or a broker."""

import json
import os
from contextlib import suppress
from dataclasses import asdict
from typing import Any

from agent.config.data_origins import person_fields
from agent.config.settings import SiteSettings
from agent.daemon.api.json_bodies import Json
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.on_demand_worker import Demand, OnDemandWorker
from agent.drivers.database.audit_log import AuditLog
from agent.drivers.processes.child_process import Callbacks, ChildProcess
from agent.drivers.processes.worker_client import WorkerClient
from agent.drivers.system.clock import wall_s
from agent.features.streams.daemon.normal_answers import normal_answers
from agent.features.streams.daemon.plan import RATE_SHARES, plan_runs
from agent.features.streams.daemon.status import StreamStatus
from agent.features.streams.logic.stream_messages import (
    FROM_STREAM_WORKER,
    MESSAGE_BYTES_MAX,
    TO_STREAM_WORKER,
    AuditReply,
    AuditRequest,
    ReportRequest,
    StreamWorkerSettings,
)
from agent.features.streams.settings.drawn_shapes import DrawnShapes
from agent.features.streams.settings.sections import SinkSection, SourceSection
from agent.foundation.errors import AtollError
from agent.logic.audit.hash_chain import Decision
from agent.logic.audit.sink_batches import permitted
from agent.logic.serving.error_responses import OK, status_of
from agent.logic.site.models.trained_versions import stamp_of
from agent.wire.catalog_documents import Key
from agent.wire.documents.stream import Stream
from agent.wire.messagepack_codec import unpack

WORKER = "agent.features.streams.workers.stream_worker"
START_S_MAX = 60.0
"""How long an erasure waits for the worker, which starts slowly on a busy small board."""
FOLLOW_EVERY_S = 2.0
"""Heat and the groups of jurisdictions change without notice to features."""


class StreamSupervisor:
    """Keeps the worker's settings up to date, and passes its reports to ``status``."""

    def __init__(self, core: Core, audit: AuditLog, status: StreamStatus, shapes: DrawnShapes) -> None:
        self._shapes = shapes
        self._core, self._audit, self._status = core, audit, status
        self._may_have_events = core.settings.streams_dir.exists()
        self._erasures = 0
        callbacks = Callbacks(self._received, status.forget, ping=TO_STREAM_WORKER.pack(ReportRequest()))
        self.worker = OnDemandWorker(
            "stream worker", WORKER, callbacks, self._demand, self._clean_up, core.driver.spawn
        )

    async def forget_events(self, order: Json) -> Json:
        """Have the worker erase a person's events. It is started if need be, because events outlast their streams."""
        return await self._erase("/forget", order)

    async def forget_readings(self) -> None:
        """Have the worker drop the readings that it remembers of devices."""
        sources = self._core.settings.get_tables(SourceSection).values()
        if self.worker.process and any(part.url_file or part.url.lower().startswith("mqtt") for part in sources):
            await self._erase("/forget-readings", {})

    async def _erase(self, path: str, order: Json) -> Json:
        client = WorkerClient(self._core.settings.streams_socket, "stream worker", START_S_MAX)
        self._erasures += 1
        self.worker.follow()
        try:
            return dict(await client.call("POST", path, order))
        finally:
            self._erasures -= 1  # the next look at the demand stops the worker
            await client.close()

    def _demand(self) -> Demand:
        core = self._core
        plan = plan_runs(core.site.catalog.of_kind(Stream), core.settings, core.site.identities.groups)
        self._status.follow(plan)
        runs = tuple((run.stream, run.source) for run in plan if run.may_run)
        self._may_have_events |= bool(runs)
        # The worker deletes the inbox once it has ended the sessions of former sources.
        may_owe_events = core.settings.get_tables(SinkSection) and self._may_have_events
        is_owing = may_owe_events or os.path.exists(core.settings.inbox_path)  # noqa: PTH110 - never raises
        if not (runs or self._erasures or is_owing):
            return Demand(None, FOLLOW_EVERY_S if plan else None)
        name, share = core.site.identity.claims.name, RATE_SHARES[core.site.throttled.step]
        collected = tuple(part.collect for part in core.settings.datasets.values() if part.collect)
        normal = tuple(normal_answers(core.settings, *run) for run in runs)
        sections = _sections(core.settings, self._shapes)
        persons, restored_s = person_fields(core.settings), self._restored_s(runs)
        settings = StreamWorkerSettings(name, sections, runs, share, collected, normal, persons, restored_s)
        return Demand(TO_STREAM_WORKER.pack(settings), FOLLOW_EVERY_S)

    def _restored_s(self, runs: tuple[tuple[Stream, str], ...]) -> float:
        lost_s = self._core.notes.lost_s
        stamps = (stamp_of(self._core.site.catalog, Key(stream.kind, stream.name)) for stream, _ in runs)
        return lost_s if lost_s and any(stamp.wall_ms <= 1000 * lost_s for stamp in stamps) else 0.0

    def _clean_up(self) -> None:
        self._status.forget()
        with suppress(OSError):  # a socket that is left would tell the gateway that the worker is restarting
            self._core.settings.streams_socket.unlink()

    def _received(self, data: bytes) -> None:
        if (process := self.worker.process) is None:
            return
        message = FROM_STREAM_WORKER.unpack(data, MESSAGE_BYTES_MAX)
        if isinstance(message, AuditRequest):
            self._core.driver.spawn(self._write_entry(process, message))
        else:
            self._status.take(message, wall_s())
            self._may_have_events = bool(message.runs) or self._status.owes_sinks

    async def _write_entry(self, worker: ChildProcess, request: AuditRequest) -> None:
        reply, pid = AuditReply(request.number, OK), worker.pid
        try:
            decision = permitted(unpack(Decision, request.decision), self._core.site.identities.groups)
            await self._audit.write(decision, int(wall_s() * 1000))
        except AtollError as error:
            reply = AuditReply(request.number, status_of(error), str(error))
        if worker.pid == pid:  # a restarted worker uses the same numbers
            worker.post(TO_STREAM_WORKER.pack(reply))


def _sections(settings: SiteSettings, shapes: DrawnShapes) -> bytes:
    """Return what the worker needs of the settings, as JSON in the form of the file."""

    def table(part: Any) -> dict[str, object]:
        return {key: value for key, value in asdict(part).items() if value is not None}

    sections = {
        "site": table(settings.site),
        "network": table(settings.network),
        "maintenance": {"time_zone": zone} if (zone := settings.maintenance.time_zone) else {},
        "storage": table(settings.storage),
        "sources": {name: table(part) for name, part in shapes.applied(settings.get_tables(SourceSection)).items()},
        "snapshots": table(settings.snapshots),
        "sinks": {name: table(part) for name, part in settings.get_tables(SinkSection).items()},
    }
    return json.dumps(sections, default=str).encode()
