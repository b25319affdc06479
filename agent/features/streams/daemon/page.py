"""The routes of the web UI's views of streams and counts.

=========  ==========================  ============================================================================
GET        /1/streams/fleet            {streams}; ``?site=S``: of one site, with history
GET        /1/streams/totals           {totals}: the answer of each site to ``counts``, whose arguments it takes
GET        /1/streams/latest           ``?site=S&stream=N&source=N``: {latest}, events without what the model said
POST       /1/sources/{name}/frame     {stream, find}: {jpeg: base64 or null, boxes, events, shapes}, and as the next
POST       /1/sources/{name}/devices   {stream, find}: {devices, matching, normal, now}, the most urgent first
POST       /1/sources/{name}/device    {stream, device, hours}: {state, curves, alarms, failures, events}
POST       /1/sources/{name}/events    {stream, event, device}: the {events} before that id
POST       /1/sources/{name}/snapshot  {stream, event}: {jpeg}
GET, POST  /1/sources/{name}/shapes    {lines, zones, inside}; the answer has those of the settings as ``configured``
=========  ==========================  ============================================================================

The first three also have ``missing`` and ``metered`` (names of sites), ``site_count``, ``asked`` and ``unanswered``
(see ``FleetAnswers``). The others are for admins, and a POST takes ``NAME@SITE`` too. A GET would be shared among
browsers, and repeated every second.
"""

import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import TYPE_CHECKING, Final, TypeAlias

from aiohttp import web

from agent.daemon.api.data_provenance import Answerer, answer_with, itemized
from agent.daemon.api.json_bodies import Json, answer, read_object
from agent.daemon.api.many_sites import answer_within, ask_fleet
from agent.daemon.api.requester import requester_of
from agent.daemon.api.roles import PageRoute
from agent.daemon.api.site_listing import LISTED_MAX
from agent.daemon.audit.access_log import AccessLog
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.site_names import name_of
from agent.drivers.system.clock import monotonic_s
from agent.features.streams.logic.answers import FleetListing, FleetStream
from agent.features.streams.settings.drawn_shapes import DrawnShapes
from agent.foundation.errors import AtollError
from agent.foundation.json_object import JsonObject
from agent.wire.answers.streams import CountPage, CountRow, LatestEvents
from agent.wire.question_types import EventsRequest
from agent.wire.questions import COUNTS, LATEST_EVENTS, SOURCE, STREAMS, Answer, Arguments, Question

if TYPE_CHECKING:
    from agent.features.streams.daemon.source_access import SourceAccess

ASKED_AT_ONCE: Final = 8
ANSWER_S: Final = 8.0
"""A site that takes longer is named as missing, so that it does not hold up the others."""
FRESH_S, FRESH_S_PER_SITE, FRESH_S_PER_ROW = 3.0, 0.2, 0.02
"""Answers are reused this long, so that however many people look, at most five sites a second are asked."""
METERED_FRESH_S: Final = 300.0
"""The same over a metered link, because a page may stay open all day."""
KEPT_MAX: Final = 64
"""Selections whose answers are kept: as many as the web UI follows."""
ROWS_MAX: Final = 20_000
"""Totals in one answer, about 5 MB: a month of three lines at each listed site. Twice as many are kept."""
RECENT_POINTS: Final = 20
"""Of a stream's history, for the small curve in the table of all sites."""


@dataclass(slots=True)
class _Listing:
    query: dict[str, str]
    content: FleetListing = field(default_factory=FleetListing)
    """Empty until the sites have answered."""
    fresh_until: float = 0.0
    row_count: int = 0
    metered: dict[str, tuple[float, Sequence[JsonObject]]] = field(default_factory=dict)
    """By site: until when its answer is reused, and that answer."""


_Reader: TypeAlias = Callable[[str, _Listing], Awaitable[Sequence[JsonObject]]]


class PageStreams:
    """Asks the sites only while somebody looks."""

    def __init__(self, core: Core, shapes: DrawnShapes, access: AccessLog, on_drawn: Callable[[], None]) -> None:
        self._core, self._shapes, self._access, self._on_drawn = core, shapes, access, on_drawn
        self._listings: dict[tuple[object, ...], _Listing] = {}

    @cached_property
    def _sources(self) -> "SourceAccess":
        from agent.features.streams.daemon.source_access import SourceAccess  # noqa: PLC0415 - loaded on first use

        return SourceAccess(self._core, self._shapes, self._access, self._on_drawn)

    def routes(self) -> list[web.RouteDef]:
        """Routes of this module."""
        return [
            PageRoute("viewer", web.get("/1/streams/fleet", itemized(partial(self._list, "streams", self._streams)))),
            PageRoute("viewer", web.get("/1/streams/totals", itemized(partial(self._list, "totals", self._totals)))),
            PageRoute("viewer", web.get("/1/streams/latest", itemized(partial(self._list, "latest", self._latest)))),
            PageRoute("admin", web.get("/1/sources/{name}/shapes", self._show_shapes), logins=()),
            PageRoute("admin", web.post("/1/sources/{name}/shapes", partial(self._act, "shapes")), logins=()),
            PageRoute("admin", web.post("/1/sources/{name}/frame", partial(self._act, "frame")), logins=()),
            PageRoute("admin", web.post("/1/sources/{name}/devices", partial(self._act, "devices")), logins=()),
            PageRoute("admin", web.post("/1/sources/{name}/device", partial(self._act, "device")), logins=()),
            PageRoute("admin", web.post("/1/sources/{name}/events", partial(self._act, "events")), logins=()),
            PageRoute("admin", web.post("/1/sources/{name}/snapshot", partial(self._act, "snapshot")), logins=()),
        ]

    def questions(self) -> list[Answerer]:
        """What the web UI of other sites asks this one."""
        return [
            answer_with(SOURCE, lambda arguments, _: self._sources.answer_site(arguments)),
            answer_with(LATEST_EVENTS, lambda arguments, _: self._sources.event_figures(arguments)),
        ]

    async def _list(self, kind: str, read: _Reader, request: web.Request) -> web.Response:
        known = ("site", "stream", "source", "by", "since", "until", "sum")
        query = {key: request.query[key][:80] for key in known if request.query.get(key)}
        key, listings = (kind, *query.items()), self._listings
        listing = listings.pop(key, _Listing(query))
        while len(listings) >= KEPT_MAX or sum(other.row_count for other in listings.values()) > 2 * ROWS_MAX:
            del listings[next(iter(listings))]
        listings[key] = listing
        if monotonic_s() >= listing.fresh_until:
            listing.fresh_until = math.inf
            self._core.driver.spawn(self._collect(listing, kind, read))
        return answer(listing.content)

    async def _collect(self, listing: _Listing, kind: str, read: _Reader) -> None:
        site = self._core.site
        own = name_of(site, site.me)
        known = {name_of(site, site_id) for site_id in site.swim.members()} | {
            identity.claims.name for identity, _ in self._core.away()
        }
        names = [listing.query["site"]] if "site" in listing.query else [own, *sorted(known - {own})]
        asked = names[:LISTED_MAX]
        listing.metered = {name: kept for name, kept in listing.metered.items() if monotonic_s() < kept[0]}
        kept_parts = (part for _, parts in listing.metered.values() for part in parts)
        listing.row_count = sum(len(part.rows) for part in kept_parts if isinstance(part, CountPage))

        async def ask(name: str) -> Sequence[JsonObject]:
            if name in listing.metered:
                return listing.metered[name][1]
            rows = await read(name, listing)
            if name != own and self._is_metered(name):
                listing.metered[name] = monotonic_s() + METERED_FRESH_S, rows
            return rows

        found = await ask_fleet(names, ask, at_once=ASKED_AT_ONCE)
        sites = FleetListing(
            missing=list(found.failures),
            site_count=len(names),
            asked=len(asked),
            metered=sorted(listing.metered),
            unanswered=found.list_unanswered(),
        )
        listing.content = FleetListing.merge({kind: [row for rows in found.answers.values() for row in rows]}, sites)
        fresh_s = FRESH_S + FRESH_S_PER_SITE * len(asked) + FRESH_S_PER_ROW * listing.row_count
        listing.fresh_until = monotonic_s() + fresh_s

    def _is_metered(self, other: str) -> bool:
        with suppress(AtollError):
            if self._core.questions.member(other).record.is_metered:
                return True
        return self._core.settings.membership.link == "metered"

    async def _ask(self, site: str, question: Question[Arguments, Answer], arguments: Arguments) -> Answer:
        return await answer_within(ANSWER_S, self._core.questions.ask(site, question, arguments))

    async def _streams(self, site: str, listing: _Listing) -> list[FleetStream]:
        reply = await self._ask(site, STREAMS, STREAMS.arguments(takes_null=True))
        sinks = {row.sink: row for row in reply.sinks}
        first = 0 if "site" in listing.query else -RECENT_POINTS
        rows = [FleetStream.merge(row) for row in reply.streams]
        for row in rows:
            row.site = site
            row.dropped = reply.dropped
            row.history = row.history[first:]
            row.delivery = sinks.get(row.sink)
        return rows

    async def _totals(self, site: str, listing: _Listing) -> list[CountPage]:
        arguments = {key: value for key, value in listing.query.items() if key not in ("site", "source")}
        rows: list[CountRow] = []
        while listing.row_count < ROWS_MAX:
            reply = await self._ask(site, COUNTS, arguments)
            rows += reply.rows
            listing.row_count += len(reply.rows) or 1
            if not reply.next:
                reply.site = site
                reply.rows = rows
                return [reply]
            arguments["since"] = reply.next
        return [CountPage(site=site, rows=[], withheld=[], notes=[], is_left_out=True)]

    async def _latest(self, site: str, listing: _Listing) -> list[LatestEvents]:
        wanted: EventsRequest = {"source": listing.query.get("source", ""), "stream": listing.query.get("stream", "")}
        return [await self._ask(site, LATEST_EVENTS, wanted)]

    async def _show_shapes(self, request: web.Request) -> web.Response:
        return answer(self._sources.shapes(request.match_info["name"]))

    async def _act(self, action: str, request: web.Request) -> web.Response:
        (name, site), requester = self._access.locate(request.match_info["name"]), await requester_of(request)
        arguments: Json = {"action": action, "source": name}
        if action == "shapes":
            arguments["shapes"] = await read_object(request, ("lines", "zones", "inside"))
        elif request.body_exists:
            arguments.update(await read_object(request, ("stream", "event", "device", "find", "hours")))
        if not site:
            return answer(await self._sources.act(requester, name, arguments))
        arguments["is_metered"] = self._is_metered(site)
        content = await self._access.ask_for(requester, self._core.questions, site, SOURCE, arguments)
        return answer(content)
