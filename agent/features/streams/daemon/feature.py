"""Wires streams."""

from collections.abc import Mapping
from typing import Any

from aiohttp import web

from agent.daemon.api.data_provenance import answer_with, figures_of, itemized, no_data
from agent.daemon.api.json_bodies import answer
from agent.daemon.api.roles import LoginRoute, PageRoute
from agent.daemon.audit.access_log import AccessLog
from agent.daemon.audit.feature import AuditFeature
from agent.daemon.core.feature_interface import Core, Feature
from agent.features.streams.daemon.dormant import VIEWS
from agent.features.streams.daemon.holdings import SnapshotExpiry, stream_holdings
from agent.features.streams.daemon.page import PageStreams
from agent.features.streams.daemon.site_counts import SiteCounts
from agent.features.streams.daemon.status import StreamStatus
from agent.features.streams.daemon.supervisor import StreamSupervisor
from agent.features.streams.settings.drawn_shapes import DrawnShapes
from agent.features.streams.settings.sections import SourceSection
from agent.wire.answers.streams import SiteStreams
from agent.wire.documents.stream import Stream
from agent.wire.questions import COUNTS, STREAMS


def wire_streams(core: Core) -> Feature:
    """The audit log records the events that go to public sinks, and who sees pictures."""
    audit = core.get_feature(AuditFeature).log
    status = StreamStatus()
    shapes = DrawnShapes(core.settings.identity_dir)
    supervisor = StreamSupervisor(core, audit, status, shapes)
    worker, core.forget_events = supervisor.worker, supervisor.forget_events
    core.forget_readings = supervisor.forget_readings
    page = PageStreams(core, shapes, AccessLog(core.site, audit), worker.follow)
    expiry = SnapshotExpiry(core)
    counts = SiteCounts(core, shapes)
    core.lifecycle.close_later(worker.close)

    async def listing(arguments: Mapping[str, Any], _: str = "") -> SiteStreams:
        streams = core.site.catalog.of_kind(Stream)
        unmatched = {
            stream.name: stream.source
            for stream in streams
            if stream.is_active and not any(map(stream.reads, core.settings.get_tables(SourceSection)))
        }
        rows = status.listing(takes_null=bool(arguments.get("takes_null")))
        return SiteStreams(
            site=core.site.identity.claims.name,
            streams=rows.streams,
            sinks=rows.sinks,
            dropped=rows.dropped,
            unmatched=unmatched,
        )

    async def show(_: web.Request) -> web.Response:
        return answer(await listing({"takes_null": True}))

    async def describe_model(request: web.Request) -> web.Response:
        from agent.features.streams.daemon.model_metadata import model_metadata  # noqa: PLC0415 - loaded on first use

        return answer(await model_metadata(core, request.query.get("model", ""), request.query.get("source", "")))

    return Feature(
        holdings=stream_holdings(core, status, worker, shapes),
        views=VIEWS,
        routes=[
            *page.routes(),
            PageRoute("viewer", web.get("/1/streams", itemized(show))),
            LoginRoute("viewer", web.get("/1/own-streams", show)),
            LoginRoute("publisher", web.get("/1/stream-model", describe_model)),
            LoginRoute("viewer", web.get("/1/counting-sites", counts.sites)),
        ],
        questions=[*page.questions(), answer_with(STREAMS, listing), answer_with(COUNTS, counts.question)],
        checks=[
            no_data(expiry.checks),
            no_data(worker.checks),
            no_data(counts.findings),
            itemized(status.findings, status.origins),
        ],
        processes=worker.processes,
        documents={Stream: worker.follow},
        tasks=[expiry.run, worker.run, counts.run],
        metrics=[figures_of(status.origins, status.metrics), figures_of(status.origins, counts.metrics)],
        reconfigure=[expiry.follow, worker.follow],
    )
