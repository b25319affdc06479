"""Keeps outside the database what a site needs to return to the mesh: its boot epoch, and where to call.

Nobody can call a site behind NAT that has lost its addresses. Members ignore one whose boot epoch has gone back, or
take it for a copy. While the database is sound, it alone counts.
"""

import asyncio
import logging
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

import orjson

from agent.daemon.core.startup_state_loading import JOIN_SEEDS, token_seeds
from agent.drivers.database.store import Store
from agent.drivers.network.http_proxy import authority
from agent.drivers.system.state_files import read_state_file, replace_file, require_type
from agent.foundation.database_write_requests import Put
from agent.foundation.errors import Corruption
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.foundation.state_entries import StateFile
from agent.logic.membership.member_addresses import callable_endpoints, can_relay, is_hidden
from agent.logic.membership.swim import Swim
from agent.wire.membership_records import SiteRecord

Address = tuple[str, int]

ADDRESSES_MAX: Final = 16
"""One that answers is enough, and each is tried for as long as the site runs."""
SEEDS_MAX: Final = ADDRESSES_MAX // 2
"""The join token's addresses may be years old, so they leave room for those of members."""
FIRST_LOOK_S: Final = 10.0
LOOK_EVERY_S: Final = 300.0
"""Hubs are seldom replaced, and each change costs a write to the disk."""

_log = logging.getLogger("atoll.daemon")


class LastRun(Struct):
    """The content of the file."""

    site: SiteId
    boot_epoch: int = 0
    addresses: tuple[Address, ...] = ()


class LastRunFile:
    """The file of one site. A site that has a new identity in the same folder begins it anew."""

    def __init__(self, state_dir: Path, site: SiteId) -> None:
        """Blocks."""
        self._path = state_dir / StateFile.LAST_RUN
        self._seeds: Sequence[Address] = ()
        self.stored = LastRun(site)
        try:
            if (found := read_last_run(state_dir)) is not None and found.site == site:
                self.stored = found
        except Corruption as error:
            _log.warning("%s; it is written anew", error.what)

    async def restore_addresses(self, store: Store) -> None:
        """Give the addresses to a database that was damaged."""
        addresses = _combine(await token_seeds(store), self.stored.addresses)
        text = " ".join(authority(*address) for address in addresses)
        await store.commit([Put("meta", {"key": JOIN_SEEDS, "value": text})])

    async def note_start(self, store: Store, boot_epoch: int) -> None:
        """Call it before the first packet is sent."""
        self._seeds = await token_seeds(store)
        addresses = self.stored.addresses or _combine(self._seeds, ())
        await self._write(LastRun(self.stored.site, max(boot_epoch, self.stored.boot_epoch), addresses))

    async def note_members(self, records: Iterable[SiteRecord], homes: Collection[SiteId]) -> None:
        """Store where members can be called, first this site's homes and other relays."""
        reachable = [record for record in records if not is_hidden(record) and record.status != "left"]
        reachable.sort(key=lambda record: (record.site not in homes, not can_relay(record), record.site))
        endpoints = [endpoint for record in reachable[:ADDRESSES_MAX] for endpoint in callable_endpoints(record)]
        addresses = _combine(self._seeds, [(endpoint.host, endpoint.mesh_port) for endpoint in endpoints])
        if endpoints and addresses != self.stored.addresses:
            await self._write(replace(self.stored, addresses=addresses))

    async def follow_members(self, swim: Swim) -> None:
        """Run until cancelled."""
        await asyncio.sleep(FIRST_LOOK_S)
        while True:
            await self.note_members([member.record for member in swim.members().values()], swim.record.homes)
            await asyncio.sleep(LOOK_EVERY_S)

    async def _write(self, run: LastRun) -> None:
        content = orjson.dumps({"site": run.site.hex(), "boot_epoch": run.boot_epoch, "addresses": run.addresses})
        try:
            await asyncio.to_thread(replace_file, self._path, content)
        except OSError as error:  # a full disk must not keep the site from starting
            _log.error("the second copy of this site's start count and addresses cannot be written: %s", error)
        self.stored = run


def read_last_run(state_dir: Path) -> LastRun | None:
    """Return None if there is no such file, and raise ``Corruption`` if it is damaged. Blocks."""
    return read_state_file(state_dir / StateFile.LAST_RUN, _decode, "restart the agent, which writes it again")


def _combine(seeds: Sequence[Address], others: Sequence[Address]) -> tuple[Address, ...]:
    return tuple(dict.fromkeys([*seeds[:SEEDS_MAX], *others]))[:ADDRESSES_MAX]


def _decode(content: bytes) -> LastRun:
    fields = orjson.loads(content)
    addresses = tuple((require_type(host, str), require_type(port, int)) for host, port in fields["addresses"])
    return LastRun(SiteId(bytes.fromhex(fields["site"])), require_type(fields["boot_epoch"], int), addresses)
