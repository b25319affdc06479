"""The membership machine, composed of failure detection, member states, gossip and state sync.

Each site probes one member per protocol period (``detector``). If it does not answer, the site
makes a signed accusation, which spreads as a rumor (``rumors``). Each site counts accusations for
itself (``roster``, ``suspicion``), and the accused refutes with a newer record (``own_record``).
Changes of the catalog spread as themselves (``catalog_spreading``). State syncs repair what rumors
missed (``sync_schedule``), lost members are tried for ever (``lost_member_retry``), and a site that
gets no answer from anybody reports itself as isolated (``isolation``).

Sources: Das, Gupta, Motivala 2002 (SWIM); Dadgar, Phillips, Currey 2018 (Lifeguard).
"""

import math
from collections.abc import Mapping, Sequence
from functools import partial
from types import MappingProxyType
from typing import assert_never

from agent.foundation.ids import SiteId
from agent.foundation.link_limits import link_limit_s
from agent.foundation.randomness import Rng
from agent.foundation.signer_interface import Signer
from agent.foundation.state_machine_interface import NEVER, Woke
from agent.logic.membership.catalog_spreading import CatalogSpreading
from agent.logic.membership.coordinate_tracking import CoordinateTracker
from agent.logic.membership.coordinates import Coordinate
from agent.logic.membership.cpu_shortage import CpuShortage
from agent.logic.membership.detector import FailureDetector
from agent.logic.membership.events import (
    CatalogGrew,
    GossipReceived,
    Introduced,
    InventoryReceived,
    IsolationChanged,
    Leave,
    LoadReceived,
    LocalChanged,
    LoopLagged,
    MemberChanged,
    PortRefused,
    ProbeRequested,
    RecordChanged,
    Refute,
    Revoked,
    SendFailed,
    SwimEffect,
    SwimEvent,
    SyncEnded,
    SyncWith,
)
from agent.logic.membership.isolation import Isolation
from agent.logic.membership.link_measurement import LinkMeasurement
from agent.logic.membership.lost_member_retry import LostMemberRetry
from agent.logic.membership.member import Member, Peer
from agent.logic.membership.member_addresses import has_digests
from agent.logic.membership.own_record import OwnRecord
from agent.logic.membership.packet_building import PacketBuilder
from agent.logic.membership.records_and_accusations import Accusations, Read, read_statement
from agent.logic.membership.roster import Roster
from agent.logic.membership.rumors import Rumors
from agent.logic.membership.settings import DISTANT_PATIENCE_S, METERED_SYNC_S, Settings
from agent.logic.membership.sync_schedule import SyncPlan
from agent.wire.gossip import Ack, CatalogChange, Gossip, Nack, Ping, PingRequest
from agent.wire.membership_records import Served, Signed, SiteRecord, Vitals
from agent.wire.mesh_calls import MemberHead

EVIDENCE_SUBJECTS_MAX = 16
"""Dead members whose accusations go with one state sync (<= 48 statements, 8 KB)."""
NEWS_S = 5.0
"""Members on metered links get rumors for this long after a member came or went, or the catalog changed.
They get no rumors about run times."""
QUIET_AFTER_S = 300.0
"""After so long without such news, state syncs are rarer (``Settings.quiet_sync_s``)."""
ISOLATION_PROBES = 3
"""Members probed at once when nobody answers this site."""
DOUBTFUL_S = 30.0
"""A site that had to refute may have been cut off, so for this long it keeps its evidence against others."""


class Swim:
    """``Machine[SwimEvent, SwimEffect]``: the membership protocol of one site."""

    def __init__(
        self,
        *,
        record: SiteRecord,
        signer: Signer,
        settings: Settings,
        rng: Rng,
        now: float,
        read: Read = read_statement,
    ) -> None:
        """Start without members; give it the peer book and the seeds' replies with ``Introduced``.

        Args:
            record: this site's first record; sequence = incarnation = boot_epoch << 32.
            signer: signs as this site and checks other sites' statements.
            settings: see ``Settings.lan`` and ``Settings.wan``.
            rng: for delays and choices.
            now: monotonic seconds.
            read: decodes and checks a statement; simulated sites in one process may share a cache.
        """
        self._me, self._settings, self._rng = record.site, settings, rng
        self._out: list[SwimEffect] = []
        self._reacted = 0
        self._own = OwnRecord(record, signer, settings, now)
        self._roster = Roster(self._me, signer, settings, self._out)
        self._rumors = Rumors(settings.accusation_rumors_max, settings.record_rumors_max)
        self._isolation = Isolation(settings, now)
        self._cpu = CpuShortage(now)
        self._syncs = SyncPlan(settings, rng, self._ask_sync, now, self._cpu)
        self._packets = PacketBuilder(
            me=self._me,
            own=self._own,
            roster=self._roster,
            rumors=self._rumors,
            settings=settings,
            out=self._out,
            now=now,
        )
        self._locations = CoordinateTracker(
            me=self._me, own=self._own, settings=settings, rng=rng, out=self._out, now=now
        )
        self._links = LinkMeasurement(self._own, self._roster, settings)
        self._detector = FailureDetector(
            me=self._me,
            roster=self._roster,
            packets=self._packets,
            syncs=self._syncs,
            settings=settings,
            rng=rng,
            now=now,
            accuse=lambda peer, is_refused, at: self._accusations.accuse(peer, at, is_refused=is_refused),
            locations=self._locations,
            links=self._links,
        )
        self._recovery = LostMemberRetry(self._roster, settings, rng, self._try_lost)
        self._accusations = Accusations(
            me=self._me,
            signer=signer,
            own=self._own,
            roster=self._roster,
            rumors=self._rumors,
            isolation=self._isolation,
            syncs=self._syncs,
            packets=self._packets,
            detector=self._detector,
            settings=settings,
            rng=rng,
            out=self._out,
            read=read,
            cpu=self._cpu,
            links=self._links,
        )
        self._spreading = CatalogSpreading(
            own=self._own,
            roster=self._roster,
            packets=self._packets,
            syncs=self._syncs,
            order=self._detector.order,
            settings=settings,
            rng=rng,
            out=self._out,
        )
        self._members = MappingProxyType(self._roster.views)
        self._gossip_free_at = float("-inf")
        self._news_at = float("-inf")
        """When a member came or went, or a catalog changed."""
        self._woke_at = NEVER
        self._stepped_at = now
        self._lag_seen_at = float("-inf")
        self._has_left = False
        self._rumors.put((self._me, self._me), self._own.signed)

    # --- reading ---------------------------------------------------------------------------------
    @property
    def record(self) -> SiteRecord:
        """This site's current record."""
        return self._own.record

    @property
    def signed(self) -> Signed:
        """The current record as signed."""
        return self._own.signed

    @property
    def load(self) -> float:
        """Share of this site's inference slots in use."""
        return self._own.load

    @property
    def vitals(self) -> Vitals:
        """This site's load and digests, as its probes tell them."""
        return self._packets.vitals()

    @property
    def is_metered(self) -> bool:
        """Whether this site pays for its traffic."""
        return self._own.record.is_metered

    @property
    def is_isolated(self) -> bool:
        """Whether this site gets no answer from anybody although it should."""
        return self._isolation.is_isolated

    @property
    def malformed(self) -> int:
        """Statements that did not decode and were dropped."""
        return self._accusations.malformed

    @property
    def forged(self) -> int:
        """Statements with a wrong signature or impossible content."""
        return self._accusations.forged

    def members(self) -> Mapping[SiteId, Member]:
        """All known members except this site; a live read-only view."""
        return self._members

    @property
    def serving(self) -> tuple[Served, ...]:
        """All models that this site announced last."""
        return self._own.serving

    def inventory(self, site: SiteId) -> bytes | None:
        """A site's packed model list as named by its newest record; None if it is not known here."""
        if site == self._me:
            return self._own.inventory.packed
        peer = self._roster.get(site)
        return None if peer is None or peer.lacks_inventory else peer.inventory

    def lacks_inventory(self, site: SiteId) -> bool:
        """Whether a reachable member's model list is missing here."""
        peer = self._roster.get(site)
        return peer is not None and peer.lacks_inventory and peer.is_reachable

    def heard_at(self, site: SiteId) -> float | None:
        """When a member's last packet came; None if none has since the start."""
        peer = self._roster.get(site)
        return None if peer is None else peer.heard_at

    def accusations_of(self, site: SiteId) -> tuple[Signed, ...]:
        """The accusations counted against a suspect or dead member; else empty."""
        peer = self._roster.get(site)
        if peer is None or peer.suspicion is None:
            return ()
        return tuple(evidence.signed for evidence in peer.suspicion.accusers.values())

    @property
    def waiting_rumors(self) -> int:
        """Number of statements that wait to be gossiped."""
        return self._rumors.waiting

    @property
    def coordinate(self) -> Coordinate:
        """This site's network coordinate."""
        return self._locations.coordinate

    def distance_s(self, site: SiteId) -> float | None:
        """The round trip to a member: measured if recent, else estimated; None if unknown."""
        peer = self._roster.get(site)
        return None if peer is None else self._locations.distance_s(peer, self._stepped_at)

    def link_s(self, site: SiteId) -> float:
        """The round trip to a member for which time limits must allow (``link_limit_s``); 0 if unknown."""
        peer = self._roster.get(site)
        return 0.0 if peer is None else self._links.round_trip_s(peer, self._stepped_at)

    def slowest_link_s(self) -> float:
        """The longest ``link_s`` of a reachable member, for a wait that may depend on any of them."""
        return max(map(self.link_s, self._roster.reachable()), default=0.0)

    @property
    def own_link_s(self) -> float | None:
        """The measured round trip to the nearest member, in the network alone; None if there is none yet."""
        return self._links.own_link_s

    def ack_delay_s(self) -> float:
        """How much longer than in a LAN this site may go without an ack although all is well."""
        return link_limit_s(self._probe_pause_s(), self._allowed_link_s(), 1)

    def _allowed_link_s(self) -> float:
        return 0.0 if self._settings.has_fixed_timeouts else self.own_link_s or 0.0

    def _probe_pause_s(self) -> float:
        is_alone_in_lan = self._roster.has_distant and not self._roster.near()
        return self._settings.distant_probe_interval_s + DISTANT_PATIENCE_S if is_alone_in_lan else 0.0

    def estimated_s(self, site: SiteId) -> float | None:
        """The round trip to a member by coordinates alone; None if unknown or too inaccurate."""
        peer = self._roster.get(site)
        return None if peer is None else self._locations.estimated_s(peer)

    def heads(self) -> tuple[MemberHead, ...]:
        """The newest known sequence of every site, this one included; a state sync starts with it."""
        mine = MemberHead(self._me, self._own.record.sequence)
        return (mine, *(MemberHead(p.site, p.record.sequence) for p in self._roster.peers()))

    def evidence_for(self, site: SiteId) -> tuple[tuple[SiteId, Signed], ...]:
        """Accusations to send to ``site``: those against itself, and against up to 16 dead members."""
        dead = self._roster.dead()
        chosen = self._rng.sample(dead, min(EVIDENCE_SUBJECTS_MAX, len(dead)))
        subjects = dict.fromkeys((site, *chosen))
        return tuple(pair for subject in subjects for pair in self.evidence_against(subject))

    def evidence_against(self, site: SiteId) -> list[tuple[SiteId, Signed]]:
        """As many accusations against a member as another site needs: (accuser, statement) pairs."""
        peer = self._roster.get(site)
        if peer is None or peer.suspicion is None:
            return []
        pairs = [(accuser, accusation.signed) for accuser, accusation in peer.suspicion.accusers.items()]
        return pairs[: self._settings.accusers_needed]

    def is_condemned(self, site: SiteId) -> bool:
        """Whether a member is dead, or will be unless it refutes in time."""
        peer = self._roster.get(site)
        return peer is not None and self._roster.is_condemned(peer)

    @property
    def is_evidence_doubtful(self) -> bool:
        """Whether the members that are dead here may be the other side of a partition that is healing."""
        return self._stepped_at < self._accusations.refuted_at + DOUBTFUL_S

    def take_touched(self) -> set[SiteId]:
        """The members whose record or state has changed since the last call, removed ones included."""
        touched, self._roster.touched = self._roster.touched, set()
        return touched

    # --- the machine -----------------------------------------------------------------------------
    def step(self, event: SwimEvent, now: float) -> list[SwimEffect]:
        """Handle one event at monotonic time ``now``; effects are to be carried out in order."""
        if (lag_s := now - self._woke_at) > self._settings.lag_tolerance_s:
            self._lagged(lag_s, now)
        self._stepped_at = now
        self._handle(event, now)
        if self._out:
            self._react(now)
        woke_at = now if isinstance(event, Woke) else self._next_wake(now)
        if woke_at <= now or self._detector.period_at <= now:
            # Most packets make nothing due, so skip the checks.
            self._run(now)
            self._react(now)
            woke_at = self._next_wake(now)
            if woke_at <= now:
                # News has just made rumors due for members on metered links.
                self._gossip(now)
                woke_at = self._next_wake(now)
        effects = self._out.copy()
        self._out.clear()
        self._reacted = 0
        self._woke_at = woke_at
        return effects

    def wake_at(self) -> float:
        """When ``Woke`` is due; only ``step`` changes it."""
        return self._woke_at

    def _next_wake(self, now: float) -> float:
        if self._has_left:
            return self._gossip_at(now)
        roster = self._roster
        return min(
            self._detector.wake_at(),
            roster.due_at,
            self._gossip_at(now),
            self._isolation.wake_at,
            self._recovery.wake_at,
            self._syncs.wake_at if roster.members else NEVER,
            self._own.due_at,
            self._spreading.wake_at,
        )

    def _handle(self, event: SwimEvent, now: float) -> None:  # noqa: C901, PLR0912 - one arm an event
        match event:
            case Woke():
                pass
            case GossipReceived():
                self._message_received(event, now)
            case Introduced():
                self._introduced(event, now)
            case SendFailed():
                self._detector.send_failed(event.target)
            case PortRefused():
                peer = self._roster.get(event.target)
                if peer is not None and peer.is_reachable:
                    self._detector.port_refused(peer, now)
            case ProbeRequested():
                peer = self._roster.get(event.target)
                if peer is not None and peer.is_reachable:
                    self._detector.probe(peer, now)
            case LoopLagged():
                if now - self._lag_seen_at >= event.lag_s:
                    self._lagged(event.lag_s, now)
            case LocalChanged():
                self._local_changed(event, now)
            case CatalogGrew():
                self._spreading.grew(event.documents, now)
            case LoadReceived():
                if (peer := self._roster.get(event.site)) is not None:
                    self._roster.take_load(peer, event.load_percent)
            case SyncEnded():
                self._sync_ended(event.target, succeeded=event.succeeded, now=now)
            case InventoryReceived():
                self._roster.take_inventory(event.site, event.packed, is_its_own=event.is_its_own)
            case Revoked():
                self._remove_revoked(event.sites, now)
            case Refute():
                if not self._has_left:
                    self._refute_in_advance(now)
            case Leave():
                self._leave(now)
            case _:
                assert_never(event)

    def _introduced(self, event: Introduced, now: float) -> None:
        news = self._accusations.news
        self._accusations.take_all(event.signed, now, is_caller=event.is_caller)
        if event.is_from_book:
            self._roster.excuse_all(now + self._settings.book_grace_s)
        if not event.is_by_sync:
            self._syncs.join_now(now)
            return
        self._syncs.members_introduced(now)
        if not self._settings.is_metered:
            self._syncs.learned(self._accusations.news - news, now)

    def _local_changed(self, event: LocalChanged, now: float) -> None:
        if self._has_left:
            return
        has_moved = event.endpoint not in (None, self._own.record.endpoint)
        has_other_catalog = event.catalog not in (None, self._own.catalog)
        self._own.change(event, now)
        if has_moved:
            self._address_changed(now)
        if has_other_catalog:
            self._note_news(now)
            self._spreading.changed(now)

    def _run(self, now: float) -> None:
        """Do everything that is due."""
        if self._has_left:
            self._gossip(now)
            return
        if self._own.due_at <= now:
            self._own.publish(now)
            if self._own.record.minor:
                self._out.append(RecordChanged(self._me, self._own.record))
            else:
                self._packets.spread_own()
        self._spreading.run(now)
        self._detector.run(now)
        while self._roster.due_at <= now:
            # Each death can lower the number of accusers needed for the others, so repeat.
            self._accusations.check_suspects(now)
        self._check_isolation(now)
        self._recovery.run(now, is_isolated=self._isolation.is_isolated)
        if self._roster.members:
            unmetered = self._roster.unmetered()
            self._syncs.run_periodic(
                self._roster.callable() or unmetered or self._roster.reachable(),
                self._roster.sites,
                now,
                least_s=self._sync_pause_s(now) if unmetered else METERED_SYNC_S,
                retried=unmetered,
                near=self._roster.near_callable() if self._roster.has_distant else None,
            )
            self._syncs.run_look_up(now)
            self._syncs.run_catalog(now)
            self._syncs.run_repair(self._roster.callable() or unmetered, self._roster.sites, now)
        self._gossip(now)

    def _sync_pause_s(self, now: float) -> float:
        is_quiet = now - self._news_at > QUIET_AFTER_S
        return self._settings.quiet_sync_s if is_quiet else 0.0

    def _note_news(self, now: float) -> None:
        """End the quiet time: a member came or went, or a catalog changed."""
        if self._sync_pause_s(now):
            self._syncs.end_pause(self._roster.sites, now)
        self._news_at = now

    def _react(self, now: float) -> None:
        """Let the other parts react to changed members and records."""
        while self._reacted < len(self._out):
            effect = self._out[self._reacted]
            self._reacted += 1
            if isinstance(effect, MemberChanged):
                self._member_changed(effect, now)
            elif isinstance(effect, RecordChanged):
                self._record_changed(effect, now)

    def _member_changed(self, effect: MemberChanged, now: float) -> None:
        self._update_isolation(now)
        self._resize(now)
        self._note_news(now)
        if effect.after == "alive" and effect.before != "suspect":
            self._detector.order.insert(effect.site)
            if effect.before == "dead" and self._recovery.came_back(now):
                # Several return at once: a partition has healed, and gossip alone leaves gaps.
                self._syncs.bring_forward(now)
        elif effect.after in ("dead", "left"):
            self._recovery.lost(now)

    def _update_isolation(self, now: float) -> None:
        somebody = self._roster.is_anybody_expected
        self._isolation.expect(now, somebody=somebody, is_slow=self._roster.is_answer_slow)

    def _resize(self, now: float) -> None:
        self._own.resize(self._roster.size, now, has_older=bool(self._roster.older()))

    def _record_changed(self, effect: RecordChanged, now: float) -> None:
        if (peer := self._roster.get(effect.site)) is None:
            return
        self._resize(now)  # it may have been upgraded
        if not has_digests(peer.record):
            self._spreading.older_record_changed(peer, now)

    # --- received messages -----------------------------------------------------------------------
    def _message_received(self, heard: GossipReceived, now: float) -> None:  # noqa: C901 - one arm a message
        sender, message = heard.sender, heard.message
        accusations = self._accusations
        for signed in message.rumors:
            if signed.body not in accusations.seen:  # saves a call for most rumors
                accusations.take(signed, sender, now)
        peer = self._roster.get(sender)
        if peer is None or self._has_left:
            return
        peer.heard_at = now
        if peer.suspicion is not None:
            accusations.withdraw(peer, now)
        match message:
            case Ping():
                place = self._locations.for_ack(is_wanted=message.is_place_wanted)
                vitals = self._packets.vitals_for(message)
                waited_ms = int(1000 * heard.waited_s)
                ack = partial(Ack, message.number, self._me, coordinate=place, vitals=vitals, waited_ms=waited_ms)
                self._packets.send(peer, ack, now)
            case Ack():
                self._ack_received(peer, message, heard.waited_s, now)
            case CatalogChange():
                is_notice = not message.documents
                self._spreading.heard(peer, message.vitals.catalog, now, is_notice=is_notice)
            case Nack():
                self._detector.nack_received(sender, message)
                self._answer_received(now)
            case PingRequest():
                self._detector.ping_requested(sender, message, now)
            case Gossip():
                pass
            case _:
                assert_never(message)

    def _ack_received(self, peer: Peer, ack: Ack, waited_s: float, now: float) -> None:
        self._detector.ack_received(peer.site, ack, now)
        if ack.subject != peer.site:
            self._answer_received(now)
            return
        nearest = self._links.ack_received(peer, ack, waited_s, now)
        self._answer_received(now)
        self._vitals_heard(peer, ack.vitals, now)
        if nearest is not None:
            self._detector.probe(nearest, now)

    def _vitals_heard(self, peer: Peer, vitals: Vitals | None, now: float) -> None:
        if not has_digests(peer.record):
            self._spreading.heard(peer, peer.record.catalog, now)
            return
        mine = self.vitals
        vitals = vitals or Vitals(0, mine.catalog, mine.view)
        self._roster.take_load(peer, vitals.load_percent)
        self._spreading.heard(peer, vitals.catalog, now)
        if not (self._settings.is_metered or peer.record.is_metered):  # they get few rumors
            self._syncs.view_heard(now, is_same=vitals.view == mine.view, delay_s=self.ack_delay_s())

    def _answer_received(self, now: float) -> None:
        was_silent, was_isolated = self._isolation.is_silent(now), self._isolation.is_isolated
        self._isolation.heard(now, self._probe_pause_s(), self._allowed_link_s())
        if was_isolated:
            self._packets.is_isolated = False
            self._out.append(IsolationChanged(is_isolated=False))
            self._recovery.came_back(now)
        if was_silent:
            # Accusations made while nobody answered us prove nothing.
            self._detector.drop_probes()
            self._roster.let_guests_settle(now)
            for peer in self._roster.suspects():
                self._roster.withdraw(peer, now)
                self._rumors.drop((peer.site, self._me))

    # --- gossip ----------------------------------------------------------------------------------
    def _gossip_targets(self, now: float) -> Sequence[SiteId]:
        is_news = now - self._news_at < NEWS_S
        return self._roster.reachable() if is_news else self._roster.unmetered()

    def _gossip_at(self, now: float) -> float:
        if not self._rumors.waiting or not self._gossip_targets(now):
            return NEVER
        return self._gossip_free_at

    def _gossip(self, now: float) -> None:
        """Send rumors to a few members: at once after a pause, then at the gossip interval."""
        if self._gossip_at(now) > now:
            return
        self._gossip_free_at = now + self._settings.gossip_interval_s * self._cpu.patience(now)
        reachable = self._gossip_targets(now)
        count = min(self._settings.gossip_fanout, len(reachable))
        for site in self._rng.sample(reachable, count):
            peer = self._roster.get(site)
            if peer is not None and self._rumors.waiting:
                self._packets.send(peer, Gossip, now)

    def _leave(self, now: float) -> None:
        if self._has_left:
            return
        self._own.leave(now)
        self._packets.spread_own()
        self._packets.burst(self._rng)
        self._has_left = True

    def _remove_revoked(self, sites: Sequence[SiteId], now: float) -> None:
        """Remove members whose keys were revoked."""
        for site in sites:
            if (peer := self._roster.get(site)) is None:
                continue
            speakers = [] if peer.suspicion is None else [*peer.suspicion.accusers]
            self._rumors.drop_about(site, [site, *speakers])
            self._roster.remove(peer)
        for peer in self._roster.peers():
            if peer.suspicion is not None:
                self._rumors.drop_about(peer.site, list(sites))
        self._roster.remove_accusers(sites, now)
        self._resize(now)
        self._update_isolation(now)

    # --- repair ----------------------------------------------------------------------------------
    def _sync_ended(self, target: SiteId, *, succeeded: bool, now: float) -> None:
        self._syncs.ended(target, succeeded=succeeded, now=now)
        peer = self._roster.get(target)
        if peer is None or self._has_left:
            return
        self._detector.sync_ended(peer, now, succeeded=succeeded)
        if not succeeded:
            return
        self._answer_received(now)
        if self._roster.is_only_accused_by_me(peer):
            peer.is_relayed = True
            self._accusations.withdraw(peer, now)

    def _ask_sync(self, site: SiteId, reason: str) -> None:
        if (peer := self._roster.get(site)) is not None:
            self._out.append(SyncWith(site, peer.record.endpoint, reason))

    def _try_lost(self, peer: Peer, with_sync: bool, now: float) -> None:  # noqa: FBT001 - callback
        self._detector.ping_once(peer, now)
        if with_sync:
            self._syncs.start_with_silent(peer.site, "lost member", now)

    def _check_isolation(self, now: float) -> None:
        """If nobody answers, probe several members at once; then report that this site is isolated."""
        if self._isolation.must_ask(now):
            sites = self._roster.reachable() or tuple(peer.site for peer in self._roster.peers())
            chosen = self._rng.sample(sites, min(ISOLATION_PROBES, len(sites)))
            for site in chosen:
                peer = self._roster.get(site)
                assert peer is not None, "chosen from the roster"
                if peer.is_reachable:
                    self._detector.probe(peer, now)
                else:
                    self._detector.ping_once(peer, now)
            if self._isolation.is_silent(now) or not (self._roster.is_large or self._roster.has_distant):
                self._syncs.start_with_silent(chosen[0], "nobody heard", now)
        if self._isolation.became_isolated(now):
            self._packets.is_isolated = True
            self._out.append(IsolationChanged(is_isolated=True))
            for peer in self._roster.suspects():
                if self._roster.is_only_accused_by_me(peer):
                    self._rumors.drop((peer.site, self._me))

    def _address_changed(self, now: float) -> None:
        """Our address changed: refute accusations against the old one, and try lost members."""
        self._refute_in_advance(now)
        self._recovery.came_back(now)

    def _refute_in_advance(self, now: float) -> None:
        self._own.refute(self._own.record.sequence, now)
        self._packets.spread_own()
        self._packets.burst(self._rng)

    def _lagged(self, lag_s: float, now: float) -> None:
        """This process was stalled for ``lag_s``: ignore missing answers, and refute in advance."""
        self._lag_seen_at = now
        self._cpu.lagged(lag_s, now)
        self._detector.health.change(min(self._settings.health_max // 2, math.ceil(lag_s)))
        self._detector.lagged(now)
        self._links.lagged()
        self._isolation.lagged(lag_s, now)
        self._roster.hold_all(lag_s, now + self._settings.probe_timeout_s)
        accusable_s = self._settings.probe_timeout_s + self._settings.indirect_timeout_s
        if self._cpu.is_short(now) or self._roster.is_large:
            # Every site pays for a refutation, so wait for an accusation while there is time.
            accusable_s = max(accusable_s, self._roster.floor_s * self._cpu.patience(now) / 2)
        if lag_s >= accusable_s and self._roster.members and not self._has_left:
            self._refute_in_advance(now)
            self._syncs.bring_forward(now)  # rumors that we missed are not repeated
