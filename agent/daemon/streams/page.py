"""The routes of the web UI's view of streams.

=========  ========================  ==============================================================================
GET        /1/streams/fleet          {streams, missing [names], site_count, asked}; ``?site=S``: one, with history
POST       /1/sources/{name}/frame   {jpeg: base64 or null}; a GET would be cached, and repeated every second
GET, POST  /1/sources/{name}/shapes  {lines, zones}; the answer also has those of the settings, as ``configured``
=========  ========================  ==============================================================================

Pictures and shapes are for admins at this site. No question between sites carries them.
"""

import asyncio
import base64
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from aiohttp import ClientError, ClientSession, ClientTimeout, UnixConnector, web

from agent.config.drawn_shapes import DrawnShapes, shapes_of
from agent.daemon.api.derived import itemized
from agent.daemon.api.json_bodies import Json, answer, read_object
from agent.daemon.api.many_sites import ask_sites
from agent.daemon.api.roles import PageRoute, View
from agent.daemon.api.site_listing import LISTED_MAX
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.site_names import name_of
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, NotFound, Unreachable

VIEW: Final = View("streams", "Streams", "streams.js", "viewer", position=25, group="Serve")
ASKED_AT_ONCE: Final = 8
ANSWER_S: Final = 8.0
"""A site that takes longer is named as missing, so that it does not hold up the others."""
FRESH_S, FRESH_S_PER_SITE = 3.0, 0.2
"""Answers are reused this long, so that however many people look, at most five sites a second are asked."""
KEPT_MAX: Final = 16
"""Selections of sites whose answers are kept."""
RECENT_POINTS: Final = 20
"""Of a stream's history, for the small curve in the table of all sites."""


@dataclass(slots=True)
class _Listing:
    content: Json = field(default_factory=dict)
    """Empty until the sites have answered."""
    fresh_until: float = 0.0


class PageStreams:
    """Asks the sites only while somebody looks."""

    def __init__(self, core: Core, shapes: DrawnShapes, on_drawn: Callable[[], None]) -> None:
        self._core, self._shapes, self._on_drawn = core, shapes, on_drawn
        self._listings: dict[str, _Listing] = {}
        self._saving = asyncio.Lock()

    def routes(self) -> list[web.RouteDef]:
        """Routes of this module."""
        return [
            PageRoute("viewer", web.get("/1/streams/fleet", itemized(self._fleet))),
            PageRoute("admin", web.post("/1/sources/{name}/frame", self._frame)),
            PageRoute("admin", web.get("/1/sources/{name}/shapes", self._show_shapes)),
            PageRoute("admin", web.post("/1/sources/{name}/shapes", self._save_shapes)),
        ]

    async def _fleet(self, request: web.Request) -> web.Response:
        site = request.query.get("site", "")
        listing = self._listings[site] = self._listings.pop(site, _Listing())
        if len(self._listings) > KEPT_MAX:
            del self._listings[next(iter(self._listings))]
        if monotonic_s() >= listing.fresh_until:
            listing.fresh_until = math.inf
            self._core.driver.spawn(self._collect(listing, site))
        return answer(listing.content)

    async def _collect(self, listing: _Listing, only: str) -> None:
        site = self._core.site
        own = name_of(site, site.me)
        known = {name_of(site, one) for one in site.swim.members()} | {one.claims.name for one, _ in self._core.away()}
        names = [only] if only else [own, *sorted(known - {own})]
        asked = names[:LISTED_MAX]
        content: Json = {"streams": [], "missing": [], "site_count": len(names), "asked": len(asked)}

        async def ask(name: str) -> list[Json]:
            try:
                async with asyncio.timeout(ANSWER_S):
                    reply = await self._core.questions.ask(name, "streams", b'{"takes_null": true}')
            except TimeoutError:
                raise Unreachable(name) from None
            sinks, first = {one["sink"]: one for one in reply["sinks"]}, 0 if only else -RECENT_POINTS
            common = {"site": name, "dropped": reply["dropped"]}
            return [
                row | common | {"history": row["history"][first:], "delivery": sinks.get(row["sink"])}
                for row in reply["streams"]
            ]

        async def heard(name: str, rows: list[Json] | AtollError) -> None:
            if isinstance(rows, AtollError):
                content["missing"].append(name)
            else:
                content["streams"].extend(rows)

        await ask_sites(asked, ask, heard, ASKED_AT_ONCE)
        listing.content, listing.fresh_until = content, monotonic_s() + FRESH_S + FRESH_S_PER_SITE * len(asked)

    def _source(self, request: web.Request) -> str:
        if (name := request.match_info["name"]) not in self._core.settings.sources:
            raise NotFound(f"this site has no source {name[:80]!r}")
        return name

    async def _frame(self, request: web.Request) -> web.Response:
        name, socket = self._source(request), str(self._core.settings.streams_socket)
        try:
            async with (
                ClientSession(connector=UnixConnector(socket), timeout=ClientTimeout(ANSWER_S)) as http,
                http.get(f"http://worker/frame/{name}", raise_for_status=True) as frame,
            ):
                return answer({"jpeg": base64.b64encode(await frame.read()).decode()})
        except (ClientError, TimeoutError):
            return answer({"jpeg": None})

    async def _show_shapes(self, request: web.Request) -> web.Response:
        name, sources = self._source(request), self._core.settings.sources
        return answer(shapes_of(self._shapes.applied(sources)[name]) | {"configured": shapes_of(sources[name])})

    async def _save_shapes(self, request: web.Request) -> web.Response:
        shapes = await read_object(request, ("lines", "zones"))
        async with self._saving:
            await asyncio.to_thread(self._shapes.save, self._core.settings.sources, self._source(request), shapes)
        self._on_drawn()
        return await self._show_shapes(request)
