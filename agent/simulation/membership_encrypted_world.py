"""The membership simulation with real encryption: an attacker can read and send packets.

Added to ``MembershipWorld``: every packet is packed, sealed, opened and checked by the code that a
site runs; packets and state syncs go to addresses, which change and change hands; sites keep a
durable boot epoch, a peer book and the revocations they have heard of; each boot of a site has its
own monotonic clock. Signatures stay keyed hashes, as only their interface matters here.
"""

import hashlib
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from agent.foundation.errors import Malformed, NotFound
from agent.foundation.ids import SiteId
from agent.foundation.signer_interface import Signer
from agent.logic.identity.gossip_encryption import SHORT_ID_BYTES, Sealer
from agent.logic.membership.events import (
    GossipReceived,
    LocalChanged,
    PortRefused,
    Revoked,
    SendFailed,
    SendGossip,
    SyncEnded,
    SyncWith,
)
from agent.logic.membership.settings import Settings
from agent.logic.membership.swim import Swim
from agent.simulation.membership_encrypted_world_checks import FleetChecks
from agent.simulation.membership_world import SYNC_TIMEOUT_S, FakeSigner, MembershipSite, MembershipWorld, site_id
from agent.simulation.network import Faults
from agent.wire.gossip import GOSSIP, Ack, GossipMessage, Nack
from agent.wire.limits import PACKET_BYTES_MAX
from agent.wire.membership_records import Endpoint, Signed

CAPTURED_MAX = 512
"""Packets from the whole run that the attacker keeps to resend."""
CLOCK_SPREAD_S = 1 << 20
"""Random start of monotonic clocks: only differences are meaningful."""
REVOCATION_SPREAD_S = 2.0
"""Time in which a revocation reaches all connected sites; others get it by sync."""

_links: dict[tuple[SiteId, SiteId], Any] = {}
"""Cache of derived keys by (owner, other); simulated sites have the same keys in every run."""


@lru_cache(maxsize=4096)
def gossip_private(site: SiteId) -> X25519PrivateKey:
    """Return the X25519 key of a simulated site."""
    return X25519PrivateKey.from_private_bytes(hashlib.sha256(b"gossip key" + site).digest())


@lru_cache(maxsize=4096)
def gossip_public(site: SiteId) -> bytes:
    """What its certificate says."""
    return gossip_private(site).public_key().public_bytes_raw()


def _endpoint(host: str) -> Endpoint:
    return Endpoint(host.rpartition("/")[2], 7411, 7412)


class LinkedSealer(Sealer):
    """The real sealer, with cached key agreement."""

    def _link(self, site: SiteId) -> Any:
        if self._lookup(site) is None:
            return None
        link = _links.get((self._me, site))
        if link is None:
            link = _links[self._me, site] = super()._link(site)
        return link


class RevokingSigner(FakeSigner):
    """A ``FakeSigner`` that reports signatures and rejects revoked keys."""

    def __init__(self, world: "SealedWorld", site: MembershipSite) -> None:
        super().__init__(site.id, site.known, world.made)
        self._world, self._site, self._revoked = world, site.id, world.revoked[site.id]

    def sign(self, body: bytes) -> bytes:
        """As ``Signer``."""
        self._world.checks.signed(self._site, body, self._world.now)
        return super().sign(body)

    def is_signed_by(self, site: SiteId, body: bytes, signature: bytes) -> bool:
        """As ``Signer``."""
        return site not in self._revoked and super().is_signed_by(site, body, signature)


@dataclass(frozen=True, slots=True)
class Datagram:
    """A packet on the wire; only the sender knows ``meant`` (an ICMP error contains the address)."""

    packet: bytes
    meant: SiteId


class SealedWorld(MembershipWorld):
    """Sites that communicate by datagrams and state syncs, under attack."""

    checks: FleetChecks

    def __init__(
        self,
        *,
        seed: int,
        settings: Settings,
        faults: Faults | None = None,
        machine: Callable[..., Swim] = Swim,
        sealer: Callable[..., Sealer] = LinkedSealer,
        signer: Callable[["SealedWorld", MembershipSite], Signer] = RevokingSigner,
        is_epoch_synced: bool = True,
    ) -> None:
        """As ``MembershipWorld``; ``sealer``, ``signer`` and ``is_epoch_synced`` are for mutants."""
        super().__init__(seed=seed, settings=settings, faults=faults, machine=machine)
        self.checks = FleetChecks(self.made)
        self.hosts: dict[str, SiteId] = {}
        """The current site at each address. Behind a router that is ``ROUTER/PRIVATE ADDRESS``."""
        self.addresses: dict[SiteId, str] = {}
        """The last address of each site, in the same form."""
        self.revoked: dict[SiteId, set[SiteId]] = {}
        """Revocations known to each site; durable."""
        self.captured: deque[tuple[SiteId, SiteId, Datagram]] = deque(maxlen=CAPTURED_MAX)
        self._make_sealer, self._make_signer = sealer, signer
        self._is_epoch_synced = is_epoch_synced
        self._disk_epochs: dict[SiteId, int] = {}
        self._sealers: dict[SiteId, Sealer] = {}
        self._shorts: dict[bytes, SiteId] = {}

    # --- life ------------------------------------------------------------------------------------
    def add(self, index: int, seeds: Iterable[SiteId] = ()) -> SiteId:
        """Install and start the n-th site at a new address."""
        return self.install(index, f"10.{index >> 16 & 255}.{index >> 8 & 255}.{index & 255}", seeds)

    def install(self, index: int, host: str, seeds: Iterable[SiteId] = ()) -> SiteId:
        """A new identity at ``host``; it knows the revocations that its seeds know."""
        me, seeds = site_id(index), list(seeds)
        self.sites[me] = MembershipSite(me, _endpoint(host), {me}, is_metered=index in self.metered)
        self._shorts[me[:SHORT_ID_BYTES]] = me
        self.revoked[me] = set()
        self.hosts[host], self.addresses[me] = me, host
        for seed in seeds:
            self._learn_revocations(me, self.revoked[seed])
        self.start(me, seeds)
        return me

    def start(self, me: SiteId, seeds: Iterable[SiteId] = ()) -> None:
        """Start a process, after its boot epoch was stored."""
        site = self.sites[me]
        site.clock_s = float(self.rng.randrange(CLOCK_SPREAD_S))
        site.boot_epoch = self._disk_epochs.get(me, 0)
        epoch = site.boot_epoch + 1
        if self._is_epoch_synced:
            self._disk_epochs[me] = epoch
        self.checks.booted(me, epoch)
        self._sealers[me] = self._make_sealer(
            me,
            gossip_private(me),
            epoch,
            lambda other: self._public_of(site, other),
            lambda other: self._epoch_of(site, other),
            self._shorts.get,
        )
        super().start(me, seeds)

    def kill(self, me: SiteId, *, host: bool = False) -> None:
        """End a process; with ``host`` the power fails, and unsynced data is lost."""
        if not host:
            self._disk_epochs[me] = self.sites[me].boot_epoch
        super().kill(me, host=host)

    def forget_peers(self, me: SiteId) -> None:
        """Delete the peer book of a stopped site, with all keys it knew."""
        site = self.sites[me]
        assert site.swim is None, "a running site writes its book again"
        site.book.clear()
        site.known.clear()
        site.known.add(me)

    def move(self, me: SiteId, host: str) -> None:
        """Change a site's address; a running site is notified by its system."""
        site = self.sites[me]
        if self.has_address(me):
            del self.hosts[self.addresses[me]]
        self.hosts[host], self.addresses[me] = me, host
        site.endpoint = _endpoint(host)
        self.step(me, LocalChanged(endpoint=site.endpoint))

    def has_address(self, me: SiteId) -> bool:
        """False if another site has taken its address."""
        return self.hosts.get(self.addresses[me]) == me

    def suspend(self, me: SiteId, for_s: int) -> None:
        """Suspend the whole machine, including its monotonic clock (whole seconds)."""
        self.pause(me, for_s)
        self.sites[me].clock_s -= for_s

    def revoke(self, victim: SiteId, at: SiteId) -> None:
        """Tell ``at`` that a key is revoked, and push that to the sites it reaches."""
        self._learn_revocations(at, {victim})
        for other in self.sites:
            delay_s = self.rng.uniform(0.0, REVOCATION_SPREAD_S)
            if other not in (at, victim):
                self.network.call_at(self.now + delay_s, partial(self._push, at, other, victim))

    def _push(self, source: SiteId, target: SiteId, victim: SiteId) -> None:
        is_up = self.sites[target].swim is not None and self.sites[source].swim is not None
        if is_up and self.network.is_connected(source, target):
            self._learn_revocations(target, {victim})

    def _learn_revocations(self, me: SiteId, victims: Iterable[SiteId]) -> None:
        for victim in sorted(set(victims) - self.revoked[me] - {me}):
            self.revoked[me].add(victim)
            self.checks.revocation_came(me, victim, self.now)
            self.step(me, Revoked((victim,)))

    def signer(self, site: MembershipSite) -> Signer:
        """Reports each signature to the checks."""
        return self._make_signer(self, site)

    # --- packets ---------------------------------------------------------------------------------
    def sealer(self, me: SiteId) -> Sealer:
        """The envelope of a running site."""
        return self._sealers[me]

    def post_as(self, me: SiteId, target: SiteId, message: GossipMessage) -> None:
        """Send a message in a site's name, with its own key."""
        self._seal_and_post(self.sites[me], target, self.sites[target].endpoint, GOSSIP.pack(message))

    def post_raw(self, source: SiteId, target: SiteId, packet: bytes) -> None:
        """Send any bytes."""
        self.network.post(source, target, Datagram(packet, target))

    def _send(self, site: MembershipSite, effect: SendGossip) -> None:
        if site.has_dead_uplink:
            failed = SendFailed(effect.target)
            self.network.call_at(self.now, lambda: self.step(site.id, failed))
            return
        self._seal_and_post(site, effect.target, effect.endpoint, self.pack(site, effect.message))

    def pack(self, site: MembershipSite, message: GossipMessage) -> bytes:  # noqa: ARG002 - other versions ask
        """Encode a message of ``site``."""
        return GOSSIP.pack(message)

    def _seal_and_post(self, site: MembershipSite, target: SiteId, endpoint: Endpoint, body: bytes) -> None:
        packet, owner = self._seal(site, target, body), self.hosts.get(endpoint.host)
        if packet is not None and owner is not None:
            datagram = Datagram(packet, target)
            self.captured.append((site.id, owner, datagram))
            self.network.post(site.id, owner, datagram)

    def _seal(self, site: MembershipSite, target: SiteId, body: bytes) -> bytes | None:
        try:
            packet = self._sealers[site.id].seal(target, body)
        except NotFound:
            return None
        self.checks.sealed(site.id, packet, self.now)
        return packet

    def _deliver(self, source: SiteId, target: SiteId, payload: object) -> None:
        site = self.sites[target]
        if isinstance(payload, PortRefused):
            self.step(target, payload)
            return
        assert isinstance(payload, Datagram), "nothing else is posted"
        if not self.has_address(target):
            return
        if site.swim is None:
            if not site.is_off:
                self.network.post(target, source, PortRefused(payload.meant))
            return
        if (heard := self._hear(site, source, payload.packet)) is not None:
            self.step(target, heard)

    def _hear(self, site: MembershipSite, source: SiteId, packet: bytes) -> GossipReceived | None:
        opened = self.open(site, source, packet)
        if opened is None:
            return None
        sender, body = opened
        try:
            message = GOSSIP.unpack(body, PACKET_BYTES_MAX)
        except Malformed:
            return None
        self.checks.opened(site.id, sender, packet, self.now)
        if isinstance(message, (Ack, Nack)):
            self.checks.answered(site.id, self.now)
        return GossipReceived(sender, message)

    def open(
        self,
        site: MembershipSite,
        source: SiteId,  # noqa: ARG002 - a mutant trusts the address
        packet: bytes,
    ) -> tuple[SiteId, bytes] | None:
        """Decrypt a packet into sender and body; None if it is invalid."""
        try:
            return self._sealers[site.id].open(packet)
        except Malformed:
            return None

    def _public_of(self, site: MembershipSite, other: SiteId) -> bytes | None:
        if other not in site.known or other in self.revoked[site.id]:
            return None
        return gossip_public(other)

    def _epoch_of(self, site: MembershipSite, other: SiteId) -> int:
        member = None if site.swim is None else site.swim.members().get(other)
        return 0 if member is None else member.record.boot_epoch

    # --- state sync ------------------------------------------------------------------------------
    def _dial(self, site: MembershipSite, effect: SyncWith) -> None:
        owner = self.hosts.get(effect.endpoint.host)
        if owner == effect.site:
            super()._dial(site, effect)
            return
        # No site there, or another one: the server name in the handshake is the SiteId meant.
        end = SyncEnded(effect.site, succeeded=False)
        delay_s = SYNC_TIMEOUT_S if owner is None else 0.01
        self.network.call_at(self.now + delay_s, self.step, site.id, end)

    def may_sync(self, site: MembershipSite, other: MembershipSite) -> bool:
        """Exchange trust logs first; a site refuses peers that it knows to be revoked."""
        if other.swim is None:
            return True
        ours, theirs = self.revoked[site.id], self.revoked[other.id]
        if other.id in ours or site.id in theirs:
            return False
        if self.network.is_connected(site.id, other.id):
            self._learn_revocations(site.id, theirs)
            self._learn_revocations(other.id, ours)
        return True

    def _introduce(
        self, site: MembershipSite, pairs: Iterable[tuple[SiteId, Signed]], *, is_caller: bool = False
    ) -> None:
        revoked = self.revoked[site.id]
        kept = [pair for pair in pairs if pair[0] not in revoked]
        super()._introduce(site, kept, is_caller=is_caller)

    # --- what the world can see ------------------------------------------------------------------
    def has_converged(self) -> bool:
        """Whether all running, unrevoked sites agree, and are right."""
        out = set().union(*self.revoked.values())
        running = [site for site in self.running() if site not in out]
        swims = [self.swim(me) for me in running]
        heights = {me: self.checks.newest(me) for me in running}
        for swim in swims:
            members = swim.members()
            for site in self.sites:
                member = members.get(site)
                if site == swim.record.site or (member is None and site not in heights):
                    continue
                if member is None:
                    return False
                if site in heights:
                    if member.state != "alive" or member.record.sequence < heights[site]:
                        return False
                elif member.state not in ("dead", "left") and site not in out:
                    return False
        return True
