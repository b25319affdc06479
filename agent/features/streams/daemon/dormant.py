"""What wakes streams."""

import os
from typing import Final

from aiohttp import web

from agent.config import holding_kinds
from agent.daemon.api.roles import LoginRoute, PageRoute, View
from agent.daemon.core.dormant_feature import WAKE, Dormant
from agent.daemon.core.feature_interface import Core
from agent.features.streams.settings.sections import SinkSection, SourceSection
from agent.wire.documents.stream import Stream
from agent.wire.questions import COUNTS, LATEST_EVENTS, SOURCE, STREAMS


def _is_used(core: Core) -> bool:
    settings = core.settings
    sources, sinks = settings.get_tables(SourceSection), settings.get_tables(SinkSection)
    if sources or sinks or settings.snapshots.sources:
        return True
    return any(map(os.path.exists, (settings.streams_dir, settings.totals_path, settings.streams_socket)))


def _has_streams(core: Core) -> bool:
    return bool(core.site.catalog.of_kind(Stream)) or _is_used(core)


VIEWS: Final = (
    View("streams", "Streams", "streams.js", "viewer", position=25, group="Serve", is_used=_has_streams),
    View("counts", "Counts", "counts.js", "viewer", position=26, group="Serve", is_used=_has_streams),
)
DORMANT: Final = Dormant(
    is_used=_is_used,
    routes=[
        PageRoute("viewer", web.get("/1/streams/fleet", WAKE)),
        PageRoute("viewer", web.get("/1/streams/totals", WAKE)),
        PageRoute("viewer", web.get("/1/streams/latest", WAKE)),
        PageRoute("admin", web.get("/1/sources/{name}/shapes", WAKE), logins=()),
        PageRoute("admin", web.post("/1/sources/{name}/shapes", WAKE), logins=()),
        PageRoute("admin", web.post("/1/sources/{name}/frame", WAKE), logins=()),
        PageRoute("admin", web.post("/1/sources/{name}/devices", WAKE), logins=()),
        PageRoute("admin", web.post("/1/sources/{name}/device", WAKE), logins=()),
        PageRoute("admin", web.post("/1/sources/{name}/events", WAKE), logins=()),
        PageRoute("admin", web.post("/1/sources/{name}/snapshot", WAKE), logins=()),
        PageRoute("viewer", web.get("/1/streams", WAKE)),
        LoginRoute("viewer", web.get("/1/own-streams", WAKE)),
        LoginRoute("publisher", web.get("/1/stream-model", WAKE)),
        LoginRoute("viewer", web.get("/1/counting-sites", WAKE)),
    ],
    views=VIEWS,
    questions=[SOURCE, LATEST_EVENTS, STREAMS, COUNTS],
    documents=[Stream],
    holdings=[
        holding_kinds.STREAMS,
        holding_kinds.EVENTS,
        holding_kinds.DRAWINGS,
        holding_kinds.TOTALS,
        holding_kinds.SNAPSHOTS,
    ],
)
