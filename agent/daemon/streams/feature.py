"""Wires streams."""

from collections.abc import Iterator

from aiohttp import web

from agent.config.drawn_shapes import DrawnShapes
from agent.daemon.api.json_bodies import Json, answer
from agent.daemon.api.roles import PageRoute
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.core.findings import Finding
from agent.daemon.streams.page import VIEW, PageStreams
from agent.daemon.streams.status import StreamStatus
from agent.daemon.streams.supervisor import StreamSupervisor
from agent.drivers.database.audit_log import AuditLog
from agent.drivers.system.clock import monotonic_s
from agent.wire.documents.stream import Stream


def wire_streams(core: Core, audit: AuditLog) -> Feature:
    """``audit`` records the events that go to public sinks."""
    status = StreamStatus()
    shapes = DrawnShapes(core.settings.identity_dir)
    supervisor = StreamSupervisor(core, audit, status, shapes)
    page = PageStreams(core, shapes, supervisor.follow)
    core.lifecycle.close_later(supervisor.close)

    async def listing(*_: object, is_private: bool = False) -> Json:
        streams = core.site.catalog.of_kind(Stream)
        unmatched = {
            one.name: one.source for one in streams if one.is_active and not any(map(one.reads, core.settings.sources))
        }
        return {"site": core.site.identity.claims.name, **status.listing(is_private=is_private), "unmatched": unmatched}

    async def show(_: web.Request) -> web.Response:
        return answer(await listing())

    async def show_private(_: web.Request) -> web.Response:
        return answer(await listing(is_private=True))

    def check_worker() -> Iterator[Finding]:
        if supervisor.worker is not None and (why := supervisor.worker.unsteady(monotonic_s())):
            yield Finding("stream-worker", "problem", f"the stream worker is {why}", "see atoll logs")

    return Feature(
        views=[VIEW],
        routes=[
            *page.routes(),
            PageRoute("viewer", web.get("/1/streams", show)),
            web.get("/1/own-streams", show_private),
        ],
        member_questions={"streams": listing},
        checks=[check_worker, status.findings],
        processes=lambda: [] if supervisor.worker is None else [supervisor.worker.status()],
        documents={Stream: supervisor.follow},
        tasks=[supervisor.run],
        metrics=[status.metrics],
        reconfigure=[supervisor.follow],
    )
