"""Collects the sums of all sites for the statistics of a data set.

======  ===============  ==================================================================================
POST    /1/statistics    ``{"request": text, "author", "signature"}`` -> as ``atoll dataset describe --json``
======  ===============  ==================================================================================

``request`` is the very text that was signed (``agent.training.data_statistics.request``); the others are hexadecimal.
A site's sums are added as they arrive. No route gives them out, and they are never stored.
"""

import asyncio
from collections.abc import Callable, Iterable

from aiohttp import web

from agent.daemon.api.json_bodies import Json, read_hex, read_object
from agent.daemon.api.many_sites import ask_sites
from agent.daemon.api.response_keepalive import answer_slowly
from agent.daemon.jobs.statistics_contribution import WAIT_S, StatisticsContribution
from agent.drivers.mesh.client import MeshClient
from agent.drivers.training.dataset_sums_process import READ_S_MAX
from agent.foundation.errors import AtollError, Busy, Malformed, Refused, Unreachable, UsageError
from agent.foundation.ids import ID_BYTES, SiteId
from agent.identity.certificates import Identity
from agent.membership.roster import LOST
from agent.site.site import Site
from agent.training.data_statistics.disclosure import describe
from agent.training.data_statistics.request import StatisticsRequest
from agent.training.data_statistics.sums import Totals
from agent.wire.mesh_calls import Declined, Reply
from agent.wire.residency_matching import is_within
from agent.wire.statistics_messages import DataSums, NoSumsYet, StatisticsWanted

SITES_AT_ONCE_MAX = 32
"""Each reads its data for some seconds, and its sums take up to 4 MiB here."""
COLLECTIONS_MAX = 4
"""At the same time; it bounds their memory."""
CALL_S = WAIT_S + 35.0
"""With time for the largest sums at 1 Mbit/s."""
SITE_S_MAX = READ_S_MAX + CALL_S
AGAIN_S = 0.5
"""Pause before a site that still reads is asked again."""
_OLDER = "unknown message tag"
"""The error with which sites of earlier releases answer the call."""


class AdminStatistics:
    """Asks all sites for an operator at this one."""

    def __init__(
        self, site: Site, mesh: MeshClient, own: StatisticsContribution, away: Callable[[], Iterable[Identity]]
    ) -> None:  # fmt: skip
        """``away``: sites that are no members now because their certificates have expired."""
        self._site, self._mesh, self._own, self._away = site, mesh, own, away
        self._under_way = 0

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def statistics(request: web.Request) -> web.StreamResponse:
            body = await read_object(request, ("request", "author", "signature"))
            if not isinstance(text := body.get("request"), str):
                raise UsageError("request: expected the text of a JSON object")
            author = read_hex(body.get("author"), ID_BYTES, "author")
            signature = read_hex(body.get("signature"), 64, "signature")
            wanted = StatisticsWanted(text, author, signature)
            return await answer_slowly(request, self.statistics(wanted))

        return [web.post("/1/statistics", statistics)]

    async def statistics(self, wanted: StatisticsWanted) -> Json:
        """Return what may be shown of the total, and which sites are in it.

        Raises:
            UsageError: the request is not valid, or too many are under way.
        """
        request, _ = self._own.checked(self._site.me, wanted)
        if self._under_way >= COLLECTIONS_MAX:
            raise Busy("this site is collecting other statistics", mend="ask again later")
        self._under_way += 1
        try:
            return await self._collect(request, wanted)
        finally:
            self._under_way -= 1

    async def _collect(self, request: StatisticsRequest, wanted: StatisticsWanted) -> Json:
        asked = {one.site.hex(): one for one in self._sites(request)}
        totals, adding = Totals(request), asyncio.Lock()
        counted: list[str] = []
        left_out: list[tuple[str, str]] = []
        labels: set[tuple[str, ...]] = set()

        async def add(site: str) -> bool:
            if (sums := await self._sums_of(asked[site].site, wanted)) is None:
                return False
            async with adding:
                await asyncio.to_thread(totals.add, sums)
            labels.add(sums.label)
            return True

        async def heard(site: str, has_data: bool | AtollError) -> None:  # noqa: FBT001 - as ``ask_sites`` calls it
            if isinstance(has_data, AtollError):
                left_out.append((asked[site].claims.name, str(has_data)))
            elif has_data:
                counted.append(asked[site].claims.name)

        await ask_sites(asked, add, heard, SITES_AT_ONCE_MAX)
        return {
            "dataset": request.dataset, "sites": sorted(counted),
            "left_out": [{"site": name, "why": why} for name, why in sorted(left_out)],
            "labels": sorted(labels - {()}), "epsilon": request.epsilon or None,
            **await asyncio.to_thread(describe, totals),
        }  # fmt: skip

    def _sites(self, request: StatisticsRequest) -> list[Identity]:
        """All sites, also those that are away; for a job, those within its residency."""
        site = self._site
        known = (site.identity, *map(site.identities.get, site.swim.members()), *self._away())
        return [
            one
            for one in known
            if one is not None
            and is_within(one.claims.jurisdiction, request.residency, site.identities.groups)
        ]

    async def _sums_of(self, site: SiteId, wanted: StatisticsWanted) -> DataSums | None:
        """None if the site has no such data set.

        Raises:
            AtollError: why the site is left out.
        """
        try:
            async with asyncio.timeout(SITE_S_MAX):
                while (reply := await self._call(site, wanted)) == NoSumsYet(has_data=True):  # noqa: ASYNC110 - another site
                    await asyncio.sleep(AGAIN_S)
        except TimeoutError:
            raise Unreachable(f"it has not read its data within {SITE_S_MAX:.0f} s") from None
        if isinstance(reply, Declined):
            raise Refused(reply.reason)
        if not isinstance(reply, DataSums | NoSumsYet):
            raise Malformed("its answer is of another kind")
        return reply if isinstance(reply, DataSums) else None

    async def _call(self, site: SiteId, wanted: StatisticsWanted) -> Reply:
        if site == self._site.me:
            return await self._own.answer(site, wanted)
        member = self._site.swim.members().get(site)
        if member is None or member.state in LOST:
            raise Unreachable("it is offline")
        try:
            return (await self._mesh.call(site, member.record.endpoint, wanted, CALL_S))[1]
        except Unreachable as error:
            if _OLDER in error.why:
                raise Refused("it runs an older version of Atoll", mend="upgrade it") from None
            raise Unreachable("it does not answer", why=error.why or error.what) from None
