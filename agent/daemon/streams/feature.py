"""Wires streams."""

from aiohttp import web

from agent.config.drawn_shapes import DrawnShapes
from agent.daemon.api.json_bodies import Json, answer
from agent.daemon.api.roles import PageRoute
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.streams.page import VIEW, PageStreams
from agent.daemon.streams.status import StreamStatus
from agent.daemon.streams.supervisor import StreamSupervisor
from agent.drivers.database.audit_log import AuditLog
from agent.wire.documents.stream import Stream


def wire_streams(core: Core, audit: AuditLog) -> Feature:
    """``audit`` records the events that go to public sinks."""
    status = StreamStatus()
    shapes = DrawnShapes(core.settings.identity_dir)
    worker = StreamSupervisor(core, audit, status, shapes).worker
    page = PageStreams(core, shapes, worker.follow)
    core.lifecycle.close_later(worker.close)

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

    return Feature(
        views=[VIEW],
        routes=[
            *page.routes(),
            PageRoute("viewer", web.get("/1/streams", show)),
            web.get("/1/own-streams", show_private),
        ],
        member_questions={"streams": listing},
        checks=[worker.checks, status.findings],
        processes=worker.processes,
        documents={Stream: worker.follow},
        tasks=[worker.run],
        metrics=[status.metrics],
        reconfigure=[worker.follow],
    )
