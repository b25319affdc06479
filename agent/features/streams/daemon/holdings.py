"""Finds this site's streams, its undelivered events and its drawings; deletes its snapshots when their time is up."""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from agent.config.holding_kinds import DRAWINGS, EVENTS, SNAPSHOTS, STREAMS, TOTALS, HoldingKind
from agent.config.sections.people import is_listed
from agent.daemon.api.data_provenance import figures_of
from agent.daemon.core.called_models import affected_model
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.findings import Finding, for_each
from agent.daemon.core.holdings import Change, Finder, Found, PossibleHolding
from agent.daemon.core.on_demand_worker import OnDemandWorker
from agent.drivers.system.clock import wall_s
from agent.features.streams.daemon.plan import plan_runs
from agent.features.streams.daemon.status import StreamStatus
from agent.features.streams.settings.drawn_shapes import DrawnShapes
from agent.features.streams.settings.sections import SourceSection
from agent.foundation.ids import SiteId
from agent.wire.documents.stream import Stream

SWEEP_EVERY_S = 60.0
WORKER_FOLLOWS_S = 2.0
"""After a change, a second sweep deletes what the worker has written before it got the new settings."""


def stream_holdings(
    core: Core, status: StreamStatus, worker: OnDemandWorker, shapes: DrawnShapes
) -> dict[HoldingKind, Finder]:
    """For ``Feature.holdings``."""

    async def streams(_: SiteId, change: Change) -> Found:
        found = []
        for run in plan_runs(core.site.catalog.of_kind(Stream), core.settings, core.site.identities.groups):
            model = change.stream_models.get(run.stream.name, run.stream.model)
            if run.may_run and (needed := await affected_model(core, change, model)):
                may_leave = change.lost_models and core.settings.get_tables(SourceSection)[run.source].residency
                fallback = " from here or another site within its residency" if may_leave else ""
                found.append(f"{run.stream.name} on {run.source} needs {needed}{fallback}")
        return found

    async def events(*_: object) -> Found:
        if not (outbox := next(iter(EVENTS.files(core.settings)), None)):
            return []
        backlog = status.backlog if worker.process else await asyncio.to_thread(_read_backlog, outbox)
        if backlog is None:
            return [PossibleHolding("", "its outbox cannot be read now")]
        return [f"{count} for sink {sink}" for sink, count in backlog.items()]

    def snapshots(*_: object) -> Found:
        return [
            name for name in core.settings.get_tables(SourceSection) if is_listed(name, core.settings.snapshots.sources)
        ]

    def totals(*_: object) -> Found:
        return ["" for _ in TOTALS.files(core.settings)]

    def drawings(*_: object) -> Found:
        sources = core.settings.get_tables(SourceSection)
        return [name for name, source in shapes.applied(sources).items() if source != sources[name]]

    return {
        STREAMS: streams,
        EVENTS: figures_of(status.origins, events),
        DRAWINGS: drawings,
        TOTALS: totals,
        SNAPSHOTS: snapshots,
    }


def _read_backlog(outbox: Path) -> dict[str, int] | None:
    """Events outlive their stream and their sink, and then no worker runs that could count them."""
    from agent.features.streams.drivers.outbox import read_backlog  # noqa: PLC0415 - few sites have such events

    return read_backlog(outbox)


class SnapshotExpiry:
    """Sweeps at the start, after each change of the settings, and regularly at a site that has had snapshots."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._changed = asyncio.Event()
        self._failures: list[str] = []

    def follow(self, _: object) -> None:
        """Apply changed settings now."""
        self._changed.set()

    def checks(self) -> Iterator[Finding]:
        """Yield a problem while snapshots outlast their time."""
        yield from for_each("old-snapshots", "problem", self._failures, "check the disk of state_dir")

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            pause_s = WORKER_FOLLOWS_S if self._changed.is_set() else SWEEP_EVERY_S
            self._changed.clear()
            settings = self._core.settings
            if is_needed := settings.snapshots.sources or SNAPSHOTS.files(settings):
                from agent.features.streams.daemon.snapshot_files import sweep_snapshots  # noqa: PLC0415 - few sites keep any

                try:
                    await asyncio.to_thread(sweep_snapshots, settings, wall_s())
                    self._failures = []
                except OSError as error:
                    self._failures = [f"expired snapshots cannot be deleted: {error.strerror}"]
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_s if is_needed else None):
                    await self._changed.wait()
