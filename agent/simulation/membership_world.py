"""Simulates N membership machines on an unreliable network, from one seed.

The world stands in for everything below membership: the envelope (unknown senders and stale boot
epochs are dropped), ICMP (a dead process on a living host refuses), the calls of a state sync (all pages
of ``MemberSync`` at one instant, or none), a stopped process (no steps, no wake-ups, packets wait).
"""

import hashlib
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from random import Random
from types import SimpleNamespace
from typing import Any

from agent.foundation.ids import SiteId
from agent.foundation.signer_interface import Signer
from agent.foundation.state_machine_interface import NEVER, Woke
from agent.logic.identity.gossip_encryption import SHORT_ID_BYTES
from agent.logic.membership.events import (
    GossipReceived,
    Introduced,
    IsolationChanged,
    Leave,
    LocalChanged,
    PortRefused,
    RememberCoordinate,
    RememberPeer,
    SendFailed,
    SendGossip,
    SwimEffect,
    SwimEvent,
    SyncEnded,
    SyncWith,
)
from agent.logic.membership.records_and_accusations import read_statement
from agent.logic.membership.settings import Settings
from agent.logic.membership.swim import Swim
from agent.logic.site.mesh.member_sync import MemberSync
from agent.logic.site.mesh.membership_discovery_and_sync import PAGES_MAX
from agent.logic.site.mesh.simultaneous_join_batching import JoinBatching
from agent.simulation.membership_checks import MembershipChecks
from agent.simulation.network import Faults, Network
from agent.wire.gossip import GOSSIP, GossipMessage
from agent.wire.limits import PACKET_BYTES_MAX
from agent.wire.membership_records import Accusation, CertificateChain, Endpoint, Feature, Signed, SiteRecord
from agent.wire.mesh_calls import Introduction, SyncReply, SyncRequest

ENVELOPE_BYTES = 37
IP_UDP_BYTES = 28
SYNC_ROUND_TRIPS = 3
"""Round trips of a sync on a new connection: TCP, TLS and the request."""
SYNC_TIMEOUT_S = 3.0
STATEMENTS_KEPT_MAX = 100_000
"""Size of the cache, some 100 MB; decoding a dropped statement again costs 10 microseconds."""


class FakeSigner:
    """Uses keyed hashes as signatures, and records each statement that a site really made."""

    def __init__(self, me: SiteId, known: set[SiteId], made: dict[bytes, SiteId]) -> None:
        """``known``: this site's set of admitted keys; ``made``: the record of all statements."""
        self._me, self._known, self._made = me, known, made

    def sign(self, body: bytes) -> bytes:
        """As ``Signer``."""
        self._made[body] = self._me
        return hashlib.blake2b(body, key=self._me, digest_size=64).digest()

    def is_signed_by(self, site: SiteId, body: bytes, signature: bytes) -> bool:
        """As ``Signer``."""
        if site not in self._known:
            return False
        return signature == hashlib.blake2b(body, key=site, digest_size=64).digest()


class _CertificateChains:
    """Stands in for a site's identities and trust log in a sync. A passport is the site's id, and never expires."""

    _IDENTITY = SimpleNamespace(not_before=datetime(2026, 1, 1, tzinfo=UTC), not_after=datetime(2999, 1, 1, tzinfo=UTC))

    def __init__(self, by_short_id: dict[bytes, SiteId]) -> None:
        self.resolve = by_short_id.get

    def passport(self, site: SiteId) -> CertificateChain:
        return CertificateChain((site,))

    def get(self, _: SiteId) -> SimpleNamespace:
        return self._IDENTITY

    def revoked(self) -> frozenset[SiteId]:
        return frozenset()

    known, retired = get, revoked


@dataclass(slots=True)
class MembershipSite:
    """One simulated site: its machine, and state that survives a restart."""

    id: SiteId
    endpoint: Endpoint
    known: set[SiteId]
    book: dict[SiteId, Signed] = field(default_factory=dict)
    place: bytes = b""
    """The stored coordinate."""
    swim: Swim | None = None
    sync: MemberSync = field(init=False)
    boot_epoch: int = 0
    wake: float = NEVER
    arrivals: JoinBatching[None] = field(default_factory=JoinBatching)
    is_metered: bool = False
    bytes_sent: int = 0
    bytes_received: int = 0
    is_isolated: bool = False
    has_dead_uplink: bool = False
    is_off: bool = False
    """True if the host is off, so that packets are not refused but lost."""
    clock_s: float = 0.0
    """The site's monotonic clock minus virtual time; whole seconds, to avoid rounding."""


@dataclass(frozen=True, slots=True)
class Packet:
    """A sealed gossip message: it opens only at the boot of the receiver that it was sealed for."""

    message: GossipMessage
    sender_boot: int
    target_boot: int


class StatementCache:
    """Decodes each statement once for all sites, which share the frozen result."""

    def __init__(self) -> None:
        """Start with an empty cache."""
        self._statements: dict[bytes, SiteRecord | Accusation] = {}

    def read(self, body: bytes) -> SiteRecord | Accusation:
        """As ``read_statement``."""
        if (known := self._statements.get(body)) is None:
            known = read_statement(body)
            if len(self._statements) >= STATEMENTS_KEPT_MAX:
                self._statements.clear()
            self._statements[body] = known
        return known


def _content(record: SiteRecord) -> tuple[object, ...]:
    """Return a record's content without sequence and coordinate."""
    return (
        record.incarnation,
        record.status,
        record.endpoint,
        record.load,
        record.capacity,
        record.serving,
        record.catalog,
    )


def _is_same(one: dict[SiteId, tuple[str, SiteRecord]], other: dict[SiteId, tuple[str, SiteRecord]]) -> bool:
    """Whether two views are equal, apart from coordinates."""
    if len(one) != len(other):
        return False
    for site, (state, record) in one.items():
        theirs = other.get(site)
        if theirs is None or theirs[0] != state:
            return False
        if theirs[1] is not record and _content(theirs[1]) != _content(record):
            return False
    return True


def site_id(index: int) -> SiteId:
    """Return a stable id for the n-th simulated site."""
    return SiteId(hashlib.sha256(b"site %d" % index).digest())


class MembershipWorld:
    """Runs the machines, applies faults and calls the checker."""

    def __init__(
        self,
        *,
        seed: int,
        settings: Settings,
        faults: Faults | None = None,
        measures_bytes: bool = False,
        machine: Callable[..., Swim] = Swim,
    ) -> None:
        """Start empty at virtual time 0.

        Args:
            seed: one seed gives one trace.
            settings: of every site.
            faults: of every message.
            measures_bytes: pack each packet, count and bound its bytes (slower).
            machine: what to run; tests pass mutants that the checker must catch.
        """
        self._machine = machine
        self.rng = Random(seed)  # noqa: S311 - reproducible on purpose
        self.settings = settings
        self.network: Network[SiteId] = Network(self.rng, self._deliver, faults)
        self.sites: dict[SiteId, MembershipSite] = {}
        self._by_short_id: dict[bytes, SiteId] = {}
        self.metered: frozenset[int] = frozenset()
        """Numbers of the sites that are to be on metered links."""
        self.made: dict[bytes, SiteId] = {}
        self._statements = StatementCache()
        self._last_to_differ: SiteId | None = None
        self.checks: MembershipChecks = MembershipChecks(self.made)
        self.measures_bytes = measures_bytes
        self.syncs: dict[str, int] = {}
        """Number of requested state syncs, by reason."""

    @property
    def now(self) -> float:
        """Virtual time in seconds."""
        return self.network.now

    def local(self, site: MembershipSite) -> float:
        """Return the monotonic clock of ``site``."""
        return self.now + site.clock_s

    def signer(self, site: MembershipSite) -> Signer:
        """Return what signs for ``site``."""
        return FakeSigner(site.id, site.known, self.made)

    # --- life ------------------------------------------------------------------------------------
    def add(self, index: int, seeds: Iterable[SiteId] = ()) -> SiteId:
        """Install and start the n-th site; it joins through ``seeds``."""
        me = site_id(index)
        endpoint = Endpoint(f"10.{index >> 16 & 255}.{index >> 8 & 255}.{index & 255}", 7411, 7412)
        self.sites[me] = MembershipSite(me, endpoint, {me}, is_metered=index in self.metered)
        self.start(me, seeds)
        return me

    def start(self, me: SiteId, seeds: Iterable[SiteId] = ()) -> None:
        """Start a site's process with its next boot epoch and its peer book."""
        site = self.sites[me]
        site.boot_epoch += 1
        site.is_off = site.is_isolated = False
        settings = self.settings
        if site.is_metered:
            settings = Settings.metered()
        site.swim = self._machine(
            record=self._first_record(site),
            signer=self.signer(site),
            settings=settings,
            rng=Random(self.rng.getrandbits(64)),  # noqa: S311 - reproducible on purpose
            now=self.local(site),
            read=self._statements.read,
        )
        self._by_short_id[me[:SHORT_ID_BYTES]] = me
        passports: Any = _CertificateChains(self._by_short_id)
        site.sync = MemberSync(passports.passport(me), passports, site.swim, passports)
        site.sync.recertified(passports.passport(me), passports.get(me))
        site.wake = NEVER
        self._started(site)
        seeds = list(seeds)
        statements = [other.swim.signed for seed in seeds if (other := self.sites[seed]).swim is not None]
        site.known.update(seeds)
        statements += site.book.values()
        self.step(me, Introduced(tuple(statements)))

    def _first_record(self, site: MembershipSite) -> SiteRecord:
        sequence = site.boot_epoch << 32
        return SiteRecord(
            site.id,
            sequence,
            site.boot_epoch,
            sequence,
            "alive",
            site.endpoint,
            load=0.0,
            capacity=1.0,
            serving=(),
            catalog=bytes(8),
            coordinate=site.place,
            is_metered=site.is_metered,
            features=int(Feature.DIGESTS),
        )

    def _started(self, site: MembershipSite) -> None:
        """The machine of a site exists, and has not had an event yet."""
        self.checks.started(site.id, self.now)

    def kill(self, me: SiteId, *, host: bool = False) -> None:
        """End a process at once; with ``host`` the machine too, so that its packets are lost."""
        site = self.sites[me]
        site.is_off = host
        self._stop(site)
        self.checks.stopped(me, self.now)

    def leave(self, me: SiteId) -> None:
        """Let a site leave, and stop it half a second later."""
        self.step(me, Leave())
        self.checks.stopped(me, self.now)
        self.network.call_at(self.now + 0.5, self._stop, self.sites[me])

    def _stop(self, site: MembershipSite) -> None:
        site.swim = None

    def pause(self, me: SiteId, for_s: float) -> None:
        """Stop a process as SIGSTOP does, or a blocked event loop."""
        self.network.pause(me, self.now + for_s)

    def change(self, me: SiteId, change: LocalChanged) -> None:
        """Change something at a site."""
        self.step(me, change)

    def introduce(self, a: SiteId, b: SiteId) -> None:
        """Introduce two sites to each other, as a seed or mDNS does."""
        for me, other in ((a, b), (b, a)):
            self._introduce(self.sites[me], ((other, self.swim(other).signed),))

    def run(self, for_s: float) -> None:
        """Advance virtual time."""
        self.network.run_until(self.now + for_s)

    def swim(self, me: SiteId) -> Swim:
        """Return the machine of a running site."""
        machine = self.sites[me].swim
        assert machine is not None, "the site is running"
        return machine

    def running(self) -> list[SiteId]:
        """Return the sites whose process runs."""
        return [site.id for site in self.sites.values() if site.swim is not None]

    # --- the driver's part -----------------------------------------------------------------------
    def step(self, me: SiteId, event: SwimEvent) -> None:
        """Pass an event to a machine and carry out its effects."""
        site = self.sites[me]
        if site.swim is None:
            return
        if (until := self.network.paused_until(me)) > 0.0:
            boot = site.boot_epoch
            self.network.call_at(until, self._step_late, site, boot, event)
            return
        effects = site.swim.step(event, self.network.now + site.clock_s)
        for effect in effects:
            self._carry_out(site, effect)
        self.checks.stepped(me, site.swim, effects, self.network.now)
        self._arm(site)

    def _step_late(self, site: MembershipSite, boot: int, event: SwimEvent) -> None:
        if site.boot_epoch == boot:
            self.step(site.id, event)

    def _arm(self, site: MembershipSite) -> None:
        if site.swim is None:
            return
        at = site.swim.wake_at() - site.clock_s
        self.checks.armed(site.id, at, self.network.now)
        if at < site.wake:
            site.wake = at
            self.network.call_at(at, self._wake, site, site.boot_epoch)

    def _wake(self, site: MembershipSite, boot: int) -> None:
        if site.swim is None or site.boot_epoch != boot or self.network.now < site.wake:
            return
        if (until := self.network.paused_until(site.id)) > 0.0:
            site.wake = until
            self.network.call_at(until, self._wake, site, boot)
            return
        site.wake = NEVER
        if site.swim.wake_at() <= self.local(site):
            self.step(site.id, Woke())
        else:
            self._arm(site)

    def _carry_out(self, site: MembershipSite, effect: SwimEffect) -> None:
        match effect:
            case SendGossip():
                self._send(site, effect)
            case SyncWith():
                self.syncs[effect.reason] = self.syncs.get(effect.reason, 0) + 1
                self._dial(site, effect)
            case IsolationChanged():
                site.is_isolated = effect.is_isolated
            case RememberPeer():
                site.book[effect.site] = effect.signed
            case RememberCoordinate():
                site.place = effect.coordinate
            case _:
                pass

    def _send(self, site: MembershipSite, effect: SendGossip) -> None:
        if self.measures_bytes:
            size = len(GOSSIP.pack(effect.message)) + ENVELOPE_BYTES
            assert size <= PACKET_BYTES_MAX, f"a packet of {size} bytes"
            site.bytes_sent += size + IP_UDP_BYTES
            self.sites[effect.target].bytes_received += size + IP_UDP_BYTES
        if site.has_dead_uplink:
            failed = SendFailed(effect.target)
            self.network.call_at(self.now, self.step, site.id, failed)
            return
        target = site.swim.members().get(effect.target) if site.swim is not None else None
        target_boot = 0 if target is None else target.record.boot_epoch
        packet = Packet(effect.message, site.boot_epoch, target_boot)
        self.network.post(site.id, effect.target, packet)

    def _deliver(self, source: SiteId, target: SiteId, payload: object) -> None:
        site = self.sites[target]
        if isinstance(payload, PortRefused):
            self.step(target, payload)
            return
        assert isinstance(payload, Packet), "nothing else is posted"
        if site.swim is None:
            if not site.is_off:
                self.network.post(target, source, PortRefused(target))
            return
        if payload.target_boot != site.boot_epoch or source not in site.known:
            return
        known = site.swim.members().get(source)
        if known is not None and payload.sender_boot < known.record.boot_epoch:
            return
        self.step(target, GossipReceived(source, payload.message))

    # --- state sync ------------------------------------------------------------------------------
    def may_sync(self, site: MembershipSite, other: MembershipSite) -> bool:
        """Whether two sites accept each other's certificates."""
        return site is not other

    def _dial(self, site: MembershipSite, effect: SyncWith) -> None:
        self._start_sync(site, effect.site)

    def _start_sync(self, site: MembershipSite, target: SiteId, after_s: float = 0.0) -> None:
        one_way_s = self.network.one_way_s(site.id, target)
        at = self.now + after_s + 2 * SYNC_ROUND_TRIPS * one_way_s
        self.network.call_at(at, self._sync, site, self.sites[target], site.boot_epoch)

    def _sync(self, site: MembershipSite, other: MembershipSite, boot: int) -> None:
        if site.swim is None or site.boot_epoch != boot:
            return
        paused = max(self.network.paused_until(site.id), self.network.paused_until(other.id))
        is_open = self.network.is_connected(site.id, other.id) and not site.has_dead_uplink
        is_open = is_open and self.may_sync(site, other)
        if other.swim is None or other.has_dead_uplink or paused > 0 or not is_open:
            refused = other.swim is None and not other.is_off and is_open
            end = SyncEnded(other.id, succeeded=False)
            delay_s = 0.0 if refused else SYNC_TIMEOUT_S
            self.network.call_at(self.now + delay_s, self.step, site.id, end)
            return
        site.known.add(other.id)
        other.known.add(site.id)
        is_new = site.id not in other.swim.members()
        self._introduce(other, ((site.id, site.swim.signed),), is_caller=True)
        if not is_new:
            self._answer_sync(site, other, boot)
            return
        # As ``site.mesh.membership_discovery_and_sync`` does: sites that join at the same time are answered together.
        other.arrivals.add(boot, site.id, None, self.now)
        self.network.call_at(other.arrivals.due_at, self._answer_arrivals, other)

    def _answer_arrivals(self, other: MembershipSite) -> None:
        for boot, site, _ in other.arrivals.take(self.now):
            self._answer_sync(self.sites[site], other, boot)

    def _answer_sync(self, site: MembershipSite, other: MembershipSite, boot: int) -> None:
        if site.swim is None or site.boot_epoch != boot:
            return
        if other.swim is None:
            self.step(site.id, SyncEnded(other.id, succeeded=False))
            return
        for page in range(PAGES_MAX):
            if not self._sync_page(site, other, is_next=page > 0):
                break
        self.step(site.id, SyncEnded(other.id, succeeded=True))

    def _sync_page(self, site: MembershipSite, other: MembershipSite, *, is_next: bool) -> bool:
        """Exchange a request, its reply and a push, as ``SiteMembership`` does; return whether another page follows."""
        sync, roots = site.sync, (site.sync.root(), other.sync.root())
        request = sync.describe(SyncRequest(sync.me(has_passport=True), (), ()), other.id, is_next_page=is_next)
        answer = other.sync.answer(request, site.id, 0.0)
        reply = SyncReply(
            (), (), answer.wanted, (), load_percent=0, member_parts=answer.parts, wanted_heads=answer.wanted_heads
        )
        push = sync.push(reply, other.id)
        self._introduce_members(site, answer.members)
        self._introduce_members(other, push.members)
        is_complete = answer.is_all and push.is_all
        has_parts = sync.note_reply(other.id, reply, is_complete=is_complete)
        return has_parts if is_complete else bool(answer.parts) or roots != (sync.root(), other.sync.root())

    def _introduce_members(self, site: MembershipSite, members: list[Introduction]) -> None:
        """Introduce the statements whose speaker's passport the site has, or gets with them."""
        new = {member.passport.chain[0] for member in members if member.passport.chain}
        pairs = ((self.made[member.record.body], member.record) for member in members)
        self._introduce(site, (pair for pair in pairs if pair[0] in site.known or pair[0] in new))

    def _introduce(
        self, site: MembershipSite, pairs: Iterable[tuple[SiteId, Signed]], *, is_caller: bool = False
    ) -> None:
        pairs = list(pairs)
        site.known.update(speaker for speaker, _ in pairs)
        if pairs:
            signed = tuple(signed for _, signed in pairs)
            self.step(site.id, Introduced(signed, is_by_sync=True, is_caller=is_caller))

    # --- what the world can see ------------------------------------------------------------------
    def views(self) -> list[dict[SiteId, tuple[object, ...]]]:
        """Return each running site's view of all sites' state and record, without coordinates.

        Coordinates spread by syncs only (see ``membership/coordinate_tracking.py``): views may differ.
        """
        result = []
        for me in self.running():
            swim = self.swim(me)
            view: dict[SiteId, tuple[object, ...]] = {
                member.site: (member.state, *_content(member.record)) for member in swim.members().values()
            }
            view[me] = ("alive", *_content(swim.record))
            result.append(view)
        return result

    def has_converged(self) -> bool:
        """Whether all running sites agree, and are right about the running ones."""
        running = self.running()
        if self._last_to_differ in running:
            # Sites that differed a moment ago probably still do, so most calls compare only two views.
            running.remove(self._last_to_differ)
            running.insert(1, self._last_to_differ)
        first = self._view(running[0]) if running else {}
        up = set(running)
        gone = ("dead", "left")
        if any(
            site not in first or first[site][0] not in (("alive",) if site in up else gone)
            for site in self.sites
            if site in first or site in up
        ):
            return False
        for me in running[1:]:
            if not _is_same(first, self._view(me)):
                self._last_to_differ = me
                return False
        return True

    def _view(self, me: SiteId) -> dict[SiteId, tuple[str, SiteRecord]]:
        swim = self.swim(me)
        view: dict[SiteId, tuple[str, SiteRecord]] = {
            site: (member.state, member.record) for site, member in swim.members().items()
        }
        view[me] = ("alive", swim.record)
        return view

    def until_converged(self, within_s: float, step_s: float = 0.1) -> float | None:
        """Run until all sites agree; return the duration, or None if they did not."""
        start = self.now
        while self.now - start < within_s:
            if self.has_converged():
                return self.now - start
            self.run(step_s)
        return self.now - start if self.has_converged() else None
