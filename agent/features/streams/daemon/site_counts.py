"""Connects the totals of streams to the site. Their code is loaded only where a stream counts or somebody asks."""

import asyncio
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

from aiohttp import web

from agent.daemon.api.data_provenance import answering
from agent.daemon.api.json_bodies import answer
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.findings import Finding, for_each
from agent.daemon.core.site_names import name_of
from agent.drivers.system.clock import wall_s
from agent.features.streams.logic.answers import CountingSites
from agent.features.streams.settings.drawn_shapes import DrawnShapes
from agent.features.streams.settings.sections import SourceSection
from agent.logic.training.origin_policy import VIEWER
from agent.wire.answers.streams import CountPage
from agent.wire.documents.stream import Stream

if TYPE_CHECKING:
    from agent.features.streams.daemon.counts import Counts

METRICS_EVERY_S: Final = 10.0


class SiteCounts:
    """The question, route, check and metrics of the totals."""

    def __init__(self, core: Core, shapes: DrawnShapes) -> None:
        self._core = core
        self._shapes = shapes
        self._metrics = ""

    async def question(self, arguments: Mapping[str, Any], _: str = "") -> CountPage:
        """Return this site's totals."""
        return CountPage.merge({"site": self._core.site.identity.claims.name}, await self._counts().answer(arguments))

    async def sites(self, request: web.Request) -> web.Response:
        """Check a query, and name the sites to ask. Those that are off have totals too, and must not go unnoticed."""
        site = self._core.site
        own = (await self.question(request.query)).site
        members = {name_of(site, member) for member in site.swim.members() if not site.identities.is_gone(member)}
        away = {identity.claims.name for identity, _ in self._core.away()}
        return answer(CountingSites(site=own, fleet=sorted({own} | members | away)))

    def findings(self) -> Iterable[Finding]:
        """Return the warnings about lines and zones."""
        lost = [*self._shapes.cropped_away(self._core.settings.get_tables(SourceSection))]
        cropped = for_each("stream-shapes", "advice", lost, "draw it again, or widen the crop") if lost else ()
        return [*cropped, *(self._counts().findings() if self._counting() else ())]

    def metrics(self) -> str:
        """Return today's totals as last read."""
        return self._metrics

    async def run(self) -> None:
        """Read today's totals again and again, because a scrape must not wait for the disk."""
        while True:
            with answering(VIEWER):
                self._metrics = await self._counts().metrics() if self._counting() else ""
            await asyncio.sleep(METRICS_EVERY_S)

    def _counting(self) -> dict[tuple[str, str], SourceSection]:
        sources = self._shapes.applied(self._core.settings.get_tables(SourceSection))
        streams = [stream for stream in self._core.site.catalog.of_kind(Stream) if stream.events == "tracks"]
        return {(stream.name, name): part for stream in streams for name, part in sources.items() if stream.reads(name)}

    def _counts(self) -> "Counts":
        from agent.features.streams.daemon.counts import Counts  # noqa: PLC0415 - see the module's docstring

        return Counts(self._core.settings, self._counting(), wall_s())
