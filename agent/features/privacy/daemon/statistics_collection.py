"""Collects the sums of all sites for the statistics of a data set.

======  ===============  ==================================================================================
POST    /1/statistics    ``{"request": text, "author", "signature"}`` -> as ``atoll dataset describe --json``
======  ===============  ==================================================================================

``request`` is the very text that was signed (``agent.features.privacy.logic.data_statistics.request``); the others are
hexadecimal. All sites first read their data and offer a key. Then each cohort of them runs its secure sums, of which
this site opens only the total.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace

from aiohttp import web

from agent.daemon.api.json_bodies import read_hex, read_object
from agent.daemon.api.logins import this_site
from agent.daemon.api.many_sites import ask_fleet
from agent.daemon.api.response_keepalive import answer_slowly
from agent.drivers.datasets.reader_process import READ_S_MAX
from agent.drivers.mesh.client import MeshClient
from agent.features.privacy.daemon.statistics_contribution import WAIT_S, StatisticsContribution
from agent.features.privacy.logic.answers import OmittedSite, Statistics, StatisticsScope
from agent.features.privacy.logic.data_statistics.masked_sums import CohortTotal, check_offer
from agent.features.privacy.logic.data_statistics.request import StatisticsRequest
from agent.features.privacy.logic.data_statistics.sums import ADDED_COLUMNS_MAX, Totals
from agent.features.privacy.logic.secure_sums.masks import added
from agent.foundation.errors import Busy, Malformed, Refused, TooOld, Unreachable, UsageError
from agent.foundation.ids import ID_BYTES, SiteId
from agent.logic.bundles.column_kinds import listed_columns
from agent.logic.identity.certificates import Identity
from agent.logic.membership.roster import LOST
from agent.logic.site.site import Site
from agent.wire.capability_levels import Capability, supports
from agent.wire.catalog_documents import SUM_SITES_MAX
from agent.wire.mesh_calls import Declined, Reply
from agent.wire.residency_matching import is_within
from agent.wire.statistics_messages import (
    MaskedSums,
    MaskedSumsRequest,
    NoSumsYet,
    StatisticsOffer,
    StatisticsOfferRequest,
)

SITES_AT_ONCE_MAX = 32
"""Sites that are asked at the same time. Each reads its data for some seconds, and its sums take up to 4 MiB here."""
COLLECTIONS_MAX = 4
"""Collections that run at the same time; this bounds their memory."""
CALL_S = WAIT_S + 35.0
"""Time limit of a call, long enough to send the largest sums at 1 Mbit/s."""
SITE_S_MAX = READ_S_MAX + CALL_S
AGAIN_S = 0.5
"""Pause before a site that still reads is asked again."""


class AdminStatistics:
    """Asks all sites for an operator at this one."""

    def __init__(
        self, site: Site, mesh: MeshClient, own: StatisticsContribution, away: Callable[[], Iterable[Identity]]
    ) -> None:
        """``away``: sites that are no longer members because their certificates have expired."""
        self._site, self._mesh, self._own, self._away = site, mesh, own, away
        self._under_way = 0

    async def answer_request(self, request: web.Request) -> web.StreamResponse:
        """Answer ``POST /1/statistics``."""
        body = await read_object(request, ("request", "author", "signature"))
        if not isinstance(text := body.get("request"), str):
            raise UsageError("request: expected the text of a JSON object")
        author = read_hex(body.get("author"), ID_BYTES, "author")
        signature = read_hex(body.get("signature"), 64, "signature")
        wanted = StatisticsOfferRequest(text, author, signature)
        return await answer_slowly(request, self.statistics(wanted))

    async def statistics(self, wanted: StatisticsOfferRequest) -> Statistics:
        """Return what may be shown of the total, and which sites are in it.

        Raises:
            AtollError: the request is not valid, too many are under way, or a secure sum has failed.
        """
        request, _ = self._own.checked(self._site.me, wanted)
        if self._under_way >= COLLECTIONS_MAX:
            raise Busy(f"{this_site()} is collecting other statistics", mend="ask again later")
        self._under_way += 1
        try:
            return await self._collect(request, wanted)
        finally:
            self._under_way -= 1

    async def _collect(self, request: StatisticsRequest, wanted: StatisticsOfferRequest) -> Statistics:
        from agent.features.privacy.logic.data_statistics.disclosure import describe  # noqa: PLC0415 - loaded on first use

        sites = self._sites(request)
        names = {site.site: site.claims.name for site in sites}
        offers, left_out = await self._offers(names, wanted)
        cohorts, totals = _cohorts(offers), Totals(request)
        for cohort in cohorts:
            total = await self._total(wanted.request, cohort, names)
            rows = sum(offer.rows for offer in cohort)
            await asyncio.to_thread(totals.add_cohort, rows, total.columns())
            for offer in cohort:
                if withheld := await asyncio.to_thread(total.withheld, offer):
                    why = "too few sites have that name and type for secure aggregation"
                    left_out[offer.key.site] = f"only its {listed_columns(withheld)}: {why}"
        counted = {offer.key.site: offer for cohort in cohorts for offer in cohort}
        for offer in offers:
            if offer.key.site not in counted:
                who = "the job" if offer.key.sites_min == request.sites_min else "its dataset"
                why = f"{who} allows only sums of {offer.key.sites_min} sites or more"
                left_out[offer.key.site] = why
        reasons = sorted((names[site], why) for site, why in left_out.items())
        scope = StatisticsScope(
            dataset=request.dataset,
            sites=sorted(names[site] for site in counted),
            left_out=[OmittedSite(site=name, why=why) for name, why in reasons],
            labels=sorted({offer.label for offer in counted.values()} - {()}),
            epsilon=request.epsilon or None,
            group_column=request.group_column or None,
            by_person=sorted(names[site] for site, offer in counted.items() if offer.is_by_person),
        )
        return Statistics.merge(scope, await asyncio.to_thread(describe, totals))

    async def _offers(
        self, sites: Iterable[SiteId], wanted: StatisticsOfferRequest
    ) -> tuple[list[StatisticsOffer], dict[SiteId, str]]:
        """Have the sites read their data; also return why some are left out."""
        offers: list[StatisticsOffer] = []
        columns: set[tuple[str, str]] = set()
        known: dict[object, StatisticsOffer] = {}

        async def ask(name: str) -> None:
            if (offer := await self._offer_of(site := _site(name), wanted)) is None:
                return
            check_offer(wanted.request, site, self._site.signer, offer)
            if len(columns.union(offer.names)) > ADDED_COLUMNS_MAX:
                raise Malformed(f"with its columns, the sites have more than {ADDED_COLUMNS_MAX:,} different ones")
            columns.update(offer.names)
            # Most sites have the same columns, and a large fleet's lists would fill the memory.
            like = known.setdefault((offer.names, offer.key.columns), offer)
            offers.append(replace(offer, names=like.names, shapes=like.shapes))

        found = await ask_fleet([site.hex() for site in sites], ask, sites_max=None, at_once=SITES_AT_ONCE_MAX)
        return offers, {_site(name): why for name, why in found.describe_failures().items()}

    async def _total(self, request: str, cohort: Sequence[StatisticsOffer], names: Mapping[SiteId, str]) -> CohortTotal:
        """Run the secure sums of one cohort.

        Raises:
            AtollError: a site has dropped out, or the sums are wrong.
        """
        total = await asyncio.to_thread(CohortTotal, request, cohort)
        row = b""

        async def ask(name: str) -> None:
            nonlocal row
            assert total.wanted is not None, "the loop's condition"
            reply = await self._call(_site(name), total.wanted)
            if isinstance(reply, Declined):
                raise Refused(reply.reason)
            if not isinstance(reply, MaskedSums) or len(reply.row) != total.row_bytes:
                raise Malformed("its response is of another kind")
            row = added(row, reply.row)

        while total.wanted is not None:
            row = bytes(total.row_bytes)
            found = await ask_fleet(
                [offer.key.site.hex() for offer in cohort], ask, sites_max=None, at_once=SITES_AT_ONCE_MAX
            )
            failed = [f"{names[_site(name)]}: {error}" for name, error in found.failures.items()]
            if failed:
                raise Busy("a site has dropped out of the secure aggregation", why=min(failed), mend="ask again")
            await asyncio.to_thread(total.open, row)
        return total

    def _sites(self, request: StatisticsRequest) -> list[Identity]:
        """All sites, also those that are away; for a job, those within its residency."""
        site = self._site
        known = (site.identity, *map(site.identities.get, site.swim.members()), *self._away())
        return [
            identity
            for identity in known
            if identity is not None
            and is_within(identity.claims.jurisdiction, request.residency, site.identities.groups)
        ]

    async def _offer_of(self, site: SiteId, wanted: StatisticsOfferRequest) -> StatisticsOffer | None:
        """Return the site's offer; None if the site has no such data set.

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
        if not isinstance(reply, StatisticsOffer | NoSumsYet):
            raise Malformed("its response is of another kind")
        return reply if isinstance(reply, StatisticsOffer) else None

    async def _call(self, site: SiteId, wanted: StatisticsOfferRequest | MaskedSumsRequest) -> Reply:
        if site == self._site.me:
            return await self._own.answer(site, wanted)
        member = self._site.swim.members().get(site)
        if member is None or member.state in LOST:
            raise Unreachable("it is offline")
        if not supports(member.record, Capability.STATISTICS):
            raise TooOld("it runs an older version of Atoll", mend="upgrade it")
        try:
            return (await self._mesh.call(site, member.record.endpoint, wanted, CALL_S))[1]
        except Unreachable as error:
            raise Unreachable("it does not respond", why=error.why or error.what) from None


def _site(name: str) -> SiteId:
    return SiteId(bytes.fromhex(name))


def _cohorts(offers: Iterable[StatisticsOffer]) -> list[list[StatisticsOffer]]:
    """Divide the sites into the fewest cohorts of equal size, leaving out sites that demand larger cohorts."""
    ordered = sorted(offers, key=lambda offer: (offer.key.sites_min, offer.key.site))
    while ordered:
        count = -(-len(ordered) // SUM_SITES_MAX)
        if ordered[-1].key.sites_min <= len(ordered) // count:
            return [ordered[at::count] for at in range(count)]
        ordered.pop()
    return []
