"""Sends this site's ledgers to the sites that keep copies, and keeps the copies of others."""

import asyncio
import logging
import shutil
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from agent.daemon.core.findings import Audience, Finding
from agent.drivers.mesh.client import MeshClient
from agent.drivers.mesh.server import Handle
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.disk_errors import as_store_fault
from agent.features.applications.daemon.usage.site_usage import SiteUsage
from agent.features.applications.drivers.usage_store import UsageStore
from agent.features.applications.logic.usage.replication_plan import (
    COPY_EVERY_S,
    METERED_EVERY_S,
    ReplicaHolder,
    ReplicationPlan,
    may_keep,
)
from agent.foundation.disk_space import RESERVE_BYTES
from agent.foundation.errors import AtollError, Busy, Refused, StoreFault
from agent.foundation.ids import SiteId, short
from agent.logic.membership.roster import LOST
from agent.logic.site.site import Site
from agent.wire.capability_levels import Capability, supports
from agent.wire.mesh_calls import Call, Declined, Reply
from agent.wire.usage_records import LEDGERS_MAX, ROWS_MAX, KeepUsage, LedgerHead, LedgerPart, UsageKept

CALL_TIMEOUT_S: Final = 8.0
CALLS_MAX: Final = 50
"""To one site in one round, so that a year of old usage does not hold up the copies at the other."""
UNCOPIED_S_MAX: Final = 3 * METERED_EVERY_S
"""Then the operator is told."""
FREE_BYTES_MIN: Final = 2 * RESERVE_BYTES
"""Copies leave this much room for the site's own usage."""

_log = logging.getLogger("atoll.usage")


class UsageReplication:
    """Performs the ``ReplicationPlan``. A site also passes on the ledgers of retired sites, since nobody else would."""

    def __init__(self, site: Site, mesh: MeshClient, usage: SiteUsage, folder: Path) -> None:
        self._site = site
        self._mesh = mesh
        self._usage = usage
        self._folder = folder
        self._plan = ReplicationPlan()
        self._uncopied: dict[bytes, tuple[LedgerHead, float]] = {}
        """The oldest head of each ledger that no other site has, and since when."""

    def wrap(self, others: Handle) -> Handle:
        """Handle ``KeepUsage``; pass all other calls to ``others``."""

        async def handle(sender: SiteId, message: Call) -> Reply:
            if not isinstance(message, KeepUsage):
                return await others(sender, message)
            try:
                self._check_parts(sender, message.parts)
                return UsageKept(await self._usage.use(partial(self._keep, message.parts)))
            except AtollError as error:
                return Declined(error.what)

        return handle

    def _check_parts(self, sender: SiteId, parts: Sequence[LedgerPart]) -> None:
        identities = self._site.identities
        if not all(owner == sender or identities.is_gone(owner) for owner in {part.head.ledger.site for part in parts}):
            raise Refused("a site sends only its own usage, and that of retired sites")
        place = self._site.identity.claims.jurisdiction
        if not all(may_keep(part.head.ledger, place, identities.groups) for part in parts):
            raise Refused("the residency of the usage excludes this site")

    def _keep(self, parts: Sequence[LedgerPart], store: UsageStore) -> tuple[int, ...]:
        with as_store_fault("the free space is not known"):
            free_bytes = shutil.disk_usage(self._folder).free
        if free_bytes < FREE_BYTES_MIN:
            raise StoreFault("the disk is too full for copies of usage")
        return store.merge(parts)

    async def keep_copying(self) -> None:
        """Send what has changed, until cancelled."""
        begun_at = monotonic_s()
        while True:
            await asyncio.sleep(begun_at + COPY_EVERY_S - monotonic_s())  # a silent site must not delay the other
            begun_at = monotonic_s()
            with suppress(StoreFault, Busy):  # the next write reports it
                await self.copy()

    async def copy(self, *, is_urgent: bool = False) -> bool:
        """Send what has changed, and return whether other sites now have everything.

        ``is_urgent``: do not spare metered links.
        """
        await self._usage.write()
        if not self._usage.has_file:
            return True
        site = self._site
        heads = await self._usage.use(UsageStore.list_heads)
        gone = {*site.trust.revoked(), *site.identities.retired()}
        self._plan.forget(lambda other: other in gone)
        keepers = [keeper for keeper in self._list_keepers() if keeper.site not in gone]
        owners = {site.me, *gone}
        heads = [head for head in heads if head.ledger.site in owners]
        heads.sort(key=lambda head: -head.changed_at)
        now = monotonic_s()
        due = self._plan.choose(heads, keepers, site.identities.groups, now)
        async with asyncio.TaskGroup() as calls:
            for keeper, lacking in due.items():
                if is_urgent or self._plan.may_call(keeper, now, is_metered=site.swim.record.is_metered):
                    calls.create_task(self._send(keeper, lacking))
        waiting = {key: entry for key, entry in self._uncopied.items() if not self._plan.count_copies(entry[0])}
        # While all others keep no usage, their own gaps will cover the time of this site's.
        uncopied = (head for head in heads if not self._plan.count_copies(head) and (keepers or not head.ledger.gap))
        self._uncopied = {head.ledger.id: waiting.get(head.ledger.id, (head, now)) for head in uncopied}
        return not self._uncopied

    async def hand_over(self) -> bool:
        """Like ``copy``, before this site is retired. Absent sites do not count, because they may never return."""
        living = {keeper.site for keeper in self._list_keepers()}
        self._plan.forget(lambda other: other not in living)
        return await self.copy(is_urgent=True)

    def _list_keepers(self) -> Iterator[ReplicaHolder]:
        for member in self._site.swim.members().values():
            record = member.record
            identity = self._site.identities.get(member.site)
            if identity is not None and member.state not in LOST and supports(record, Capability.APPLICATIONS):
                place = identity.claims.jurisdiction
                yield ReplicaHolder(
                    member.site, place, record.mark, record.is_metered, bool(record.closed or record.homes)
                )

    async def _send(self, keeper: ReplicaHolder, heads: list[LedgerHead]) -> None:
        try:
            for _ in range(CALLS_MAX):
                confirmed = [(head, self._plan.get_confirmed(keeper, head)) for head in heads]
                lacking = [(head, sequence) for head, sequence in confirmed if (sequence or 0) < head.sequence]
                if not lacking:
                    return
                parts = await self._usage.use(partial(_read_parts, lacking[:LEDGERS_MAX]))
                for part, sequence in zip(parts, await self._call(keeper, parts), strict=True):
                    self._plan.confirm(keeper, part.head.ledger.id, sequence, monotonic_s())
        except AtollError as error:
            _log.debug("%s has not taken its copy of the usage: %s", short(keeper.site), error)
            self._plan.fail(keeper, monotonic_s())

    async def _call(self, keeper: ReplicaHolder, parts: tuple[LedgerPart, ...]) -> tuple[int, ...]:
        member = self._site.swim.members().get(keeper.site)
        if member is None:
            raise Refused("it is no longer a member")
        _, reply = await self._mesh.call(keeper.site, member.record.endpoint, KeepUsage(parts), CALL_TIMEOUT_S)
        if isinstance(reply, UsageKept) and len(reply.sequences) == len(parts):
            return reply.sequences
        raise Refused(reply.reason if isinstance(reply, Declined) else "its response is of another kind")

    def check(self) -> Iterator[Finding]:
        """Yield advice if the loss of this site would lose usage."""
        now = monotonic_s()
        late = [head.ledger for head, since in self._uncopied.values() if now - since > UNCOPIED_S_MAX]
        if late and self._site.swim.members():
            yield Finding(
                "usage-copies",
                "advice",
                "no other site has a copy of some of this site's usage",
                "run a second site of this release within its residency, or make backups (docs/operate/usage.md)",
                readers=Audience.DOCTOR,
                origins=tuple({origin for ledger in late for origin in ledger.origins}),
            )


def _read_parts(lacking: Sequence[tuple[LedgerHead, int | None]], store: UsageStore) -> tuple[LedgerPart, ...]:
    """Fill one message. A site that has not said how much it has of a ledger is asked that first."""
    parts = []
    room = ROWS_MAX
    for head, sequence in lacking:
        if sequence is None:
            parts.append(LedgerPart(head, after=head.sequence))
        elif room:
            parts.append(store.read_part(head.ledger.id, sequence, room))
            room -= len(parts[-1].rows)
    return tuple(parts)
