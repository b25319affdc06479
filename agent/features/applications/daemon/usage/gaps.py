"""Writes the gaps of this site and of former members into the store of usage, from where they are copied."""

import asyncio
import logging
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from agent.daemon.core.site_names import name_of
from agent.daemon.core.startup_state_loading import USAGE_SINCE
from agent.daemon.core.store_queries import read_meta
from agent.drivers.database.store import Store
from agent.drivers.system.clock import wall_s
from agent.features.applications.daemon.usage.site_usage import SiteUsage
from agent.features.applications.drivers.usage_store import UsageStore
from agent.features.applications.logic.usage.departures import make_mark
from agent.features.applications.logic.usage.gaps import REMEMBERED_S, OlderSite, follow_older_sites, make_gap
from agent.foundation.database_write_requests import Put
from agent.foundation.errors import AtollError, Malformed
from agent.logic.site.site import Site
from agent.wire.capability_levels import Capability, supports
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.usage_records import Gap

KEY: Final = "usage_older_sites"
"""Row of the table ``meta``. The record of a member goes with its revocation, and is not loaded once it has expired."""
UPDATE_EVERY_S: Final = 10.0
"""Less than a site is drained before its retirement."""

_log = logging.getLogger("atoll.usage")


@dataclass(frozen=True, slots=True)
class _Stored:
    sites: tuple[OlderSite, ...]


class UsageGaps:
    """Follows the releases of the members."""

    def __init__(self, site: Site, store: Store, usage: SiteUsage) -> None:
        self._site = site
        self._store = store
        self._usage = usage
        self._older: tuple[OlderSite, ...] | None = None
        """As stored; None until that is read."""
        self._lock = asyncio.Lock()

    async def keep_updating(self) -> None:
        """Update until cancelled."""
        while True:
            with suppress(AtollError):  # a failing disk has a finding of its own, and fails the next report
                await self.update()
            await asyncio.sleep(UPDATE_EVERY_S)

    async def update(self) -> None:
        """Store every gap that is known by now, or raise ``AtollError``."""
        async with self._lock:
            if self._older is None:
                await self._write_own()
                await self._mark_predecessors()
                self._older = await self._load()
            site = self._site
            members = site.swim.members()
            newer = {other for other, member in members.items() if supports(member.record, Capability.APPLICATIONS)}
            seen = [
                OlderSite(other, name_of(site, other), member.record.boot_epoch)
                for other, member in members.items()
                if other not in newer
            ]
            gone = {*site.trust.revoked(), *site.identities.retired()}
            older, gaps = follow_older_sites(self._older, seen, newer, gone, int(wall_s()))
            if gaps:
                await self._usage.use(partial(UsageStore.merge, parts=gaps))
            if older != self._older:
                await self._store.commit((Put("meta", {"key": KEY, "value": pack(_Stored(older))}),))
                self._older = older

    async def _write_own(self) -> None:
        since = int(await read_meta(self._store, USAGE_SINCE) or 0)
        if wall_s() - since > REMEMBERED_S:
            return
        site = self._site
        own = (head.ledger for head in await self._usage.use(UsageStore.list_heads) if head.ledger.site == site.me)
        if not any(ledger.gap and ledger.gap.until == since for ledger in own):
            gap = make_gap(site.me, site.identity.claims.name, Gap(since, site.swim.record.boot_epoch))
            await self._usage.use(partial(UsageStore.merge, parts=[gap]))

    async def _mark_predecessors(self) -> None:
        """The certificate tells when they were replaced, but only until it is renewed."""
        identity = self._site.identity
        if formers := identity.claims.replaces:
            marks = [make_mark(former, "replaced", int(identity.begins_at.timestamp())) for former in formers]
            await self._usage.use(partial(UsageStore.merge, parts=marks))

    async def _load(self) -> tuple[OlderSite, ...]:
        stored = await read_meta(self._store, KEY)
        try:
            return () if stored is None else unpack(_Stored, stored).sites
        except Malformed as error:
            _log.warning("the stored list of sites that keep no usage cannot be read, so it begins anew: %s", error)
            return ()
