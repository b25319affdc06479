"""This site's view of the others: membership, discovery, state sync and the trust log.

Discovery finds an address, a state sync with it brings records, passports, documents and trust log
entries. A site that the trust log revokes, or that a successor replaces, is removed everywhere at
once.
"""

from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import partial
from random import Random
from typing import Protocol, assert_never

from agent.foundation.database_write_requests import Put, Scalar, Write
from agent.foundation.errors import Malformed
from agent.foundation.ids import SiteId
from agent.foundation.link_limits import DIRECT_ROUND_TRIPS, link_limit_s
from agent.foundation.signer_interface import Signer
from agent.foundation.state_machine_interface import Woke
from agent.logic.catalog.catalog import Catalog
from agent.logic.catalog.history import DocumentHistory
from agent.logic.catalog.hybrid_clock import DIFFERS_MS, IN_THE_FUTURE, Clocks, HybridClock
from agent.logic.identity.certificates import Identity
from agent.logic.identity.claims import Claims
from agent.logic.identity.known_identities import KnownIdentities
from agent.logic.identity.trust_log import TrustLog
from agent.logic.membership import events as swim_events
from agent.logic.membership.gossip_paths import GossipPaths
from agent.logic.membership.member_addresses import addresses_of, is_hidden
from agent.logic.membership.records_and_accusations import Read
from agent.logic.membership.settings import Settings as SwimSettings
from agent.logic.membership.swim import Swim
from agent.logic.site.mesh.blocked_port_detection import Reachability
from agent.logic.site.mesh.connection_planning import ConnectionPlanner
from agent.logic.site.mesh.duplicate_identities import COPIED, DuplicateIdentities
from agent.logic.site.mesh.inbound_reachability import InboundReachability, closed_reason
from agent.logic.site.mesh.model_list_fetch import ModelListFetch
from agent.logic.site.mesh.peer_candidate_addresses import Discovery
from agent.logic.site.mesh.simultaneous_join_batching import JoinBatching
from agent.logic.site.mesh.state_sync import DOCUMENTS_PER_MESSAGE_MAX, FORGOTTEN, StateSync
from agent.logic.site.restored_state import COORDINATE_KEY, VOTING_BARRED_KEY, lost_at
from agent.logic.site.site_events_and_effects import (
    CallEnded,
    GatewayChanged,
    LogMessage,
    MemberMoved,
    MeshLeft,
    Persist,
    SendReply,
    SiteEffect,
    Then,
    TrustChanged,
)
from agent.logic.site.unreachable_reason_codes import UnreachableReason
from agent.wire.catalog_documents import Document
from agent.wire.gossip import CatalogChange
from agent.wire.limits import RUMOR_BYTES_MAX
from agent.wire.membership_records import STATEMENTS, CertificateChain, Endpoint, InboundBlock, Signed, SiteRecord
from agent.wire.mesh_calls import Call, Declined, Done, Introduction, Push, SyncReply, SyncRequest
from agent.wire.messagepack_codec import pack
from agent.wire.trust_heads import TrustHeads

SYNC_TIMEOUT_S = 10.0
PAGES_MAX = 1000
"""Pages of one state sync: 10,000 members and 100,000 documents need 861. A member that always has
more, or has what this site refuses, is asked again at the next sync."""
PAGE_S_MAX = 3.0
"""A page takes a tenth of a second; a site that has not asked for the next by then has given up."""
FORGET_EVERY_S = 3600.0
"""How often expired documents are removed from the catalog."""
CLOCKS_SETTLE_S = 3.0
"""Members whose clocks jump together with this site's need a moment to notice it."""
CLOCKS_UNHEARD_S = 300.0
"""How long a hub stays closed because of clocks that it no longer hears."""
WITNESSES = 2
"""Number of members with which a duplicate syncs: to see the other's records, or so that they can report it."""
_REPEATED_REASONS = (swim_events.CATALOG_DIFFERS, swim_events.VIEWS_DIFFER)
"""Syncs that may be skipped, because the next probe asks for them again."""


class MembersHost(Protocol):
    """What ``SiteMembership`` needs from the rest of the site."""

    def emit(self, *effects: SiteEffect) -> None:
        """Add effects, to be carried out after those before them."""

    def ask(self, site: SiteId | None, endpoint: Endpoint, message: Call, timeout_s: float, then: Then) -> None:
        """Call a site (None: any site at that address); ``then`` gets the result."""

    def take_documents(self, documents: tuple[Document, ...], now: float, *, has_more: bool = False) -> list[str]:
        """Merge documents; returns why each was refused, empty if it was taken.

        ``has_more``: further documents follow at once.
        """

    def catalog_changed(self, now: float) -> None:
        """Announce the digest of catalog and trust log, and update the wanted models."""

    def member_changed(self, site: SiteId) -> None:
        """Note that a site's state, record or passport changed.

        One call of ``members_changed`` or ``records_changed`` follows for many such changes.
        """

    def members_changed(self, now: float) -> None:
        """A member joined, left, died or came back."""

    def records_changed(self, now: float) -> None:
        """Another site's record changed, for instance the models it serves."""

    def bar_from_voting(self, reason: str, wall_s: float) -> None:
        """Never vote again with this identity."""

    def wall_s(self, now: float) -> float:
        """Unix time."""


class SiteMembership:
    """Membership, discovery and state sync of one site."""

    def __init__(
        self,
        *,
        host: MembersHost,
        record: SiteRecord,
        identity: Identity,
        passport: CertificateChain,
        signer: Signer,
        settings: SwimSettings,
        identities: KnownIdentities,
        trust: TrustLog,
        catalog: Catalog,
        clock: HybridClock,
        history: DocumentHistory,
        rng: Random,
        now: float,
        read: Read,
    ) -> None:
        """``record`` is this site's first record since its start; ``read``: see ``Swim``."""
        self.me = me = record.site
        self._host, self._rng, self._identities = host, rng, identities
        self._emit, self._own_claims = host.emit, identity.claims
        self.duplicates = DuplicateIdentities(me, record.boot_epoch, record.mark)
        self.swim = Swim(record=record, signer=signer, settings=settings, rng=rng, now=now, read=read)
        self.discovery, self.reachability = Discovery(rng), Reachability()
        self.joining: JoinBatching[SyncRequest] = JoinBatching()
        self.state_sync = StateSync(me, passport, identities, self.swim, catalog, clock, trust, history)
        self.inventories = ModelListFetch(self.swim, rng, host.ask, self.step)
        self.gossip_paths = GossipPaths(lambda: self.swim.record, self.swim.members(), self.swim.ack_delay_s)
        self.planner = ConnectionPlanner(
            lambda: self.swim.record,
            self.swim.members(),
            self._claims,
            lambda: identities.groups,
            self.discovery.found_at,
            link_s=self.swim.link_s,
        )
        self.inbound = InboundReachability(
            self.swim, rng, host.ask, self._inbound_changed, self.planner.is_public, self.gossip_paths.links
        )
        self.state_sync.recertified(passport, identity)
        identities.learn_retired(identity)
        self.is_isolated = False
        self._was_away = True
        """True from a start or an isolation until this site has fetched all that one member has."""
        self.synced_with: set[SiteId] = set()
        """The members whose whole catalog and trust log this site has fetched since its start."""
        self._asks_clocks_at: float | None = None
        self._homes: tuple[SiteId, ...] = ()
        """As last announced; with homes, a hidden site takes replicas."""
        self.clocks = Clocks()
        self._forgets_at = now + FORGET_EVERY_S
        self._warned_refusals: dict[SiteId, str] = {}
        self._syncing: set[tuple[str, int]] = set()
        self._sending_pages_until: dict[SiteId, float] = {}
        self._fetching_pages_until: dict[SiteId, float] = {}
        """Until when the next page of a sync is expected to be fetched: by a member from here, and by this site from a
        member."""

    @property
    def is_catching_up(self) -> bool:
        """Whether this site may have missed documents, and there is a member to ask."""
        if not self._was_away or self.is_isolated:
            return False
        return any(member.state in ("alive", "suspect") for member in self.swim.members().values())

    def wake_at(self) -> float:
        """When the next timer is due."""
        return min(
            self.swim.wake_at(),
            self.discovery.wake_at(),
            self.joining.due_at,
            self.inventories.wake_at(),
            self.inbound.wake_at(),
        )

    def woke(self, now: float) -> None:
        """Do what is due."""
        if now >= self.swim.wake_at():
            self.step(Woke(), now)
        for call, sender, request in self.joining.take(now):
            self._answer_sync(call, sender, request, now)
        self.inventories.woke(now)
        self.inbound.woke(now)
        if now >= self._forgets_at:  # needs no timer: something wakes this site every second
            self._forgets_at = now + FORGET_EVERY_S
            if writes := self.state_sync.forget(self._host.wall_s(now)):
                self._emit(Persist(tuple(writes)))
                self._host.catalog_changed(now)
        if self._asks_clocks_at is not None and now >= self._asks_clocks_at:  # probes wake it often enough
            self._asks_clocks_at = None
            self._sync_with_witnesses()
        if self.duplicates.take_look(now):
            self.step(swim_events.Refute(), now)
            self._sync_with_witnesses()
        self.contact_candidates(now)

    def check_clocks(self, before_s: float, offset_s: float, now: float) -> None:
        """Ask for the members' clocks again if old reports speak against this site's; takes its last two offsets.

        A clock that jumps may be right, as after a pause of a virtual machine. And a hub that calls its clock wrong
        loses its guests, so it would never hear that theirs were set.
        """
        if abs(self.clocks.ahead_ms(offset_s)) <= DIFFERS_MS:
            return
        has_jumped = 1000 * abs(offset_s - before_s) > DIFFERS_MS
        is_closed_hub = self.inbound.closed & (InboundBlock.CLOCK | InboundBlock.MESH) == InboundBlock.CLOCK
        is_unheard = is_closed_hub and now > self.clocks.heard_at + CLOCKS_UNHEARD_S
        if has_jumped or (is_unheard and not self.clocks.are_outdated):
            self.clocks.are_outdated, self._asks_clocks_at = True, now + CLOCKS_SETTLE_S

    def _clock_heard(self, site: SiteId, wall_ms: int, now: float) -> None:
        if self._asks_clocks_at is None:
            self.clocks.heard(site, wall_ms, now)

    def _inbound_changed(self, closed: InboundBlock, now: float) -> None:
        """Others can call this site, or no longer can; tell them in this site's record."""
        if closed & InboundBlock.CLOCK:
            why = closed_reason(closed, self.swim.record.endpoint)
            self._emit(LogMessage(f"other sites cannot call this one: {why}", is_warning=True))
        elif closed & InboundBlock.MESH:
            self._emit(LogMessage("other sites cannot call this one, so it keeps connections to two home relays"))
        else:
            self._emit(LogMessage("other sites can call this one"))
        self.step(swim_events.LocalChanged(closed=int(closed)), now)
        self._host.records_changed(now)

    # --- calls from members ----------------------------------------------------------------------
    def sync_requested(self, call: int, sender: SiteId, request: SyncRequest, now: float) -> None:
        """Answer a state sync; a new site waits briefly, so that sites that join together learn of each other."""
        self.learn_trust((), request.trust, now)
        caller = record_of(request.me)
        if caller is not None and caller.site == sender:
            self.check_duplicate(caller, now, is_live=True)
        is_new = sender not in self.swim.members()
        self.introduce((request.me,), now, is_caller=True)
        self._load_heard(sender, request.load_percent, now)
        if is_new:
            self.joining.add(call, sender, request, now)
        else:
            self._answer_sync(call, sender, request, now)

    def _load_heard(self, site: SiteId, load_percent: int | None, now: float) -> None:
        if load_percent is not None:
            self.step(swim_events.LoadReceived(site, load_percent), now)

    def push_received(self, push: Push, now: float) -> None:
        """Take what a member sends because this site lacks it."""
        self.learn_trust(push.trust_entries, None, now)
        self.introduce(push.members, now)
        has_more = len(push.documents) >= DOCUMENTS_PER_MESSAGE_MAX
        self._host.take_documents(push.documents, now, has_more=has_more)

    def _answer_sync(self, call: int, sender: SiteId, request: SyncRequest, now: float) -> None:
        reply = self.state_sync.answer(request, sender, self._host.wall_s(now))
        self._set_paging(self._sending_pages_until, sender, now, has_more=reply.has_more)
        self._emit(SendReply(call, reply))

    def _set_paging(self, until: dict[SiteId, float], site: SiteId, now: float, *, has_more: bool) -> None:
        if has_more:
            until[site] = now + link_limit_s(PAGE_S_MAX, self.swim.link_s(site), DIRECT_ROUND_TRIPS)
        else:
            until.pop(site, None)

    def _is_sending_pages(self, site: SiteId | None, now: float) -> bool:
        """Whether a site fetches pages from here, so that nothing need be pushed to it."""
        return site is not None and now < self._sending_pages_until.get(site, now)

    def _is_paging(self, site: SiteId, now: float) -> bool:
        """Whether a second sync would only repeat pages that are being transferred."""
        return self._is_sending_pages(site, now) or self._is_fetching_pages(now)

    def _is_fetching_pages(self, now: float, but: SiteId | None = None) -> bool:
        """Whether this site fetches pages from any member other than ``but``."""
        return any(now < until for site, until in self._fetching_pages_until.items() if site != but)

    # --- membership ------------------------------------------------------------------------------
    def heard(self, event: swim_events.GossipReceived, now: float) -> None:
        """Handle a gossip packet; its documents first, so that membership compares the digest after them."""
        if isinstance(event.message, CatalogChange) and event.message.documents:
            self._host.take_documents(event.message.documents, now)
        self.step(event, now)

    def step(self, event: swim_events.SwimEvent, now: float) -> None:  # noqa: C901, PLR0912 - one case an effect
        """Give membership an event and carry out its effects."""
        moved: list[SiteId] = []
        has_record = False
        for effect in self.swim.step(event, now):
            match effect:
                case swim_events.SendGossip():
                    self._emit(effect)
                case swim_events.SyncWith(site, endpoint, reason):
                    if reason in _REPEATED_REASONS and self._is_paging(site, now):
                        self.step(swim_events.SyncEnded(site, succeeded=True), now)
                    else:
                        self._sync(site, endpoint, reason=reason)
                case swim_events.RememberCoordinate(coordinate):
                    row: dict[str, Scalar] = {"key": COORDINATE_KEY, "value": coordinate}
                    self._emit(Persist((Put("meta", row),)))
                case swim_events.RememberPeer(site, signed):
                    self._store_peer(site, signed.body, signed.signature)
                case swim_events.MemberChanged(site, before, after):
                    self._host.member_changed(site)
                    moved.append(site)
                    self._look_for_successor(site, now)
                    self.inventories.changed(site, now)
                    name = self._name(site)
                    was = "" if before is None else f" (was {before})"
                    state = "has left" if after == "left" else f"is {after}"
                    self._emit(LogMessage(f"{name} {state}{was}", after == "dead"), GatewayChanged(site))
                case swim_events.RecordChanged(site, record, has_other_address):
                    if has_other_address:
                        self._emit(MemberMoved(site, record.endpoint.host))
                    has_record = has_record or site != self.me or record.homes != self._homes
                    self._homes = self.swim.record.homes
                    self._host.member_changed(site)
                    self.inventories.changed(site, now)
                    self.check_duplicate(record, now, is_live=False)
                    self._emit(GatewayChanged(None if site == self.me else site))
                case swim_events.IsolationChanged(is_isolated):
                    self._isolation_changed(now, is_isolated=is_isolated)
                case swim_events.IdentityCloned(_, record):
                    if record is not None:
                        self._own_key_duplicated(record, now, is_live=False)
                case _:
                    assert_never(effect)
        if moved:
            self._host.members_changed(now)
            self.inbound.members_changed(now, moved)
        if has_record:
            self._host.records_changed(now)

    def _isolation_changed(self, now: float, *, is_isolated: bool) -> None:
        self.is_isolated = is_isolated
        text = "isolated: no other site is heard" if is_isolated else "no longer isolated"
        self._emit(LogMessage(text, is_warning=True))
        if is_isolated:
            self._was_away = True
            self.discovery.retry_soon(now, is_alone=True)
            return
        self.reachability.network_changed()
        if self._was_away:
            self._sync_with_witnesses()

    def check_duplicate(self, record: SiteRecord, now: float, *, is_live: bool) -> None:
        """Check whether two processes use one key; ``is_live``: the key's owner sent the record in a call."""
        if record.site == self.me and is_live:
            self._own_key_duplicated(record, now, is_live=True)
        elif text := self.duplicates.check_other(record, now):
            self._emit(LogMessage(f"{text} ({self._name(record.site)})", is_warning=True))

    def _sync_with_witnesses(self) -> None:
        """Sync with a few members. Suspects are included: while two copies use one key, packets reach the wrong one."""
        there = [peer for peer in self.swim.members().values() if peer.state in ("alive", "suspect")]
        for member in self._rng.sample(there, min(WITNESSES, len(there))):
            self._sync(member.site, member.record.endpoint)

    def _own_key_duplicated(self, record: SiteRecord, now: float, *, is_live: bool) -> None:
        """Another process signed a record with this site's key: never vote again, and leave if told to."""
        finding = self.duplicates.check_own(record, now, self.swim.record.endpoint, is_live=is_live)
        if finding is None:
            return
        if finding.is_news:
            wall_s = self._host.wall_s(now)
            day = datetime.fromtimestamp(wall_s, UTC).date()
            row = {"key": VOTING_BARRED_KEY, "value": f"{self.me.hex()} {day} {COPIED}"}
            self._emit(Persist((Put("meta", row), lost_at(wall_s))), LogMessage(finding.text, is_warning=True))
            self._host.bar_from_voting(finding.text, wall_s)
        if finding.call is not None:
            self._sync(self.me, finding.call)
        if finding.must_leave:
            self._sync_with_witnesses()
            self._emit(MeshLeft(finding.text), GatewayChanged())

    def _store_peer(self, site: SiteId, record: bytes, signature: bytes) -> None:
        passport = self._identities.passport(site)
        if passport is not None:
            row: dict[str, Scalar] = {
                "site": site,
                "record": record,
                "signature": signature,
                "passport": pack(passport),
                "seen_at": 0.0,
            }
            self._emit(Persist((Put("peers", row),)))

    def introduce(
        self, introductions: Sequence[Introduction], now: float, *, is_from_book: bool = False, is_caller: bool = False
    ) -> None:
        """Admit sites with a valid passport and take their records."""
        admitted = self.state_sync.admit(tuple(introductions), self._host.wall_s(now))
        if admitted:
            records = tuple(introduction.record for introduction in admitted)
            self.step(swim_events.Introduced(records, is_from_book, not is_from_book, is_caller), now)
        self._passports_changed(now)

    def take_record(self, record: Signed, now: float) -> None:
        """Take a member's record that has come with a call."""
        self.introduce((Introduction(CertificateChain(()), record),), now)

    def _passports_changed(self, now: float) -> None:
        """Store renewed passports, and remove sites that were replaced by a new one of the same name."""
        members = self.swim.members()
        renewed = self._identities.take_renewed()
        self.state_sync.members.renewed(renewed)
        for site in renewed:
            member = members.get(site)
            if member is not None and member.signed is not None:
                self._store_peer(site, member.signed.body, member.signed.signature)
                self._host.member_changed(site)  # its claims may differ
                self._emit(GatewayChanged(site))
        if renewed:
            self._host.records_changed(now)
        if any(site in members for site in self._identities.retired()):
            gone, effects = self.state_sync.remove_refused(())
            self._emit(*effects, GatewayChanged(), *map(GatewayChanged, gone))
            self.step(swim_events.Revoked(gone), now)
            self._host.members_changed(now)

    def _claims(self, site: SiteId) -> Claims | None:
        if site == self.me:
            return self._own_claims
        identity = self._identities.get(site)
        return None if identity is None else identity.claims

    def _name(self, site: SiteId) -> str:
        identity = self._identities.get(site)
        return identity.claims.name if identity is not None else site.hex()[:8]

    # --- discovery and state sync ----------------------------------------------------------------
    def look_for(self, record: SiteRecord, now: float) -> None:
        """Try the addresses of a site that has been a member."""
        # Hidden sites would take the places of those through which the others are found.
        for address in () if is_hidden(record) and record.homes else addresses_of(record):
            self.discovery.learn(
                Endpoint(address.host, address.port, record.endpoint.data_port), "book", record.site, now
            )

    def _look_for_successor(self, site: SiteId, now: float) -> None:
        """Call whoever is at a lost member's address: a new hub has other keys, and cannot call a hidden site."""
        member = self.swim.members().get(site)
        if member is None or member.state == "alive" or is_hidden(member.record):
            return
        if is_hidden(self.swim.record) or site in self._identities.issuer_sites():
            self.look_for(member.record, now)

    def contact_candidates(self, now: float) -> None:
        """Start a state sync with each address that discovery has due."""
        if now < self.discovery.wake_at():
            return  # called at every wake-up, and the rest is O(members)
        alive = {site: member for site, member in self.swim.members().items() if member.state == "alive"}
        if self.is_isolated:
            alive = {}  # nobody answers any more; a call shows the reason
        # The private address of a hidden site elsewhere may be that of a new one in this network.
        records = [member.record for member in alive.values() if not (is_hidden(member.record) and member.record.homes)]
        own = self.swim.record.endpoint
        addresses = {(address.host, address.port) for record in records for address in addresses_of(record)}
        addresses |= {(record.endpoint.host, record.endpoint.mesh_port) for record in records}
        addresses.add((own.host, own.mesh_port))
        known = set(alive)
        for hint in self.discovery.take_due(now, addresses, known | {self.me}):
            self._sync(None, hint.endpoint, hint.timeout_s)

    def _sync(
        self,
        site: SiteId | None,
        endpoint: Endpoint,
        timeout_s: float = SYNC_TIMEOUT_S,
        page: int = 0,
        reason: str = "",
    ) -> None:
        def answered(ended: CallEnded, at: float) -> None:
            who, reply, error = ended.site, ended.reply, ended.error
            if isinstance(reply, SyncReply):
                self._synced(who, endpoint, reply, page, reason, at)
            elif not error:
                error = reply.reason if isinstance(reply, Declined) else "no answer"
            self._syncing.discard(address)
            self.discovery.attempt_ended(
                endpoint, error, who, at, cause=ended.cause, is_me=who == self.me, is_for_one_site=site is not None
            )
            if site is None:
                self.inbound.members_changed(at)  # a member may be known at a public address now
                self.contact_candidates(at)  # a slot is free for the next address
            target = who if who is not None else site
            if target is not None:
                cause = ended.cause if error else UnreachableReason.ANSWERED
                self.reachability.record_call(
                    target, at, cause, error, boot_epoch if target == site else None, network_epoch=network_epoch
                )
            if target is not None and target != self.me:
                self.step(swim_events.SyncEnded(target, not error), at)

        record = None if site is None else self.planner.record(site)
        boot_epoch = None if record is None else record.boot_epoch
        network_epoch = self.reachability.network_epoch
        address = (endpoint.host, endpoint.mesh_port)
        self._syncing.add(address)
        request = self.state_sync.request(site, reason, is_next_page=page > 0)
        self._host.ask(site, endpoint, request, timeout_s, answered)

    def _synced(
        self, who: SiteId | None, endpoint: Endpoint, reply: SyncReply, page: int, reason: str, now: float
    ) -> None:
        """Apply the reply, push what the other side lacks, and go on while either has more."""
        has_learned = self.learn_trust(reply.trust_entries, reply.trust, now)
        is_pulling = self._is_sending_pages(who, now)
        push, is_all_pushed = (None, True) if is_pulling else self.state_sync.push(reply, who)
        root = self.state_sync.members.root()
        self.introduce(reply.members, now)
        has_learned = has_learned or self.state_sync.members.root() != root
        is_full = len(reply.documents) >= DOCUMENTS_PER_MESSAGE_MAX
        errors = self._host.take_documents(reply.documents, now, has_more=is_full)
        is_complete = is_all_pushed and not reply.has_more
        has_parts = who is not None and self._note_sync_reply(who, reply, errors, now, is_complete=is_complete)
        has_digests = page == 0 or reply.parts or reply.member_parts
        is_useful = bool(has_learned or errors.count("") or push or has_digests)
        has_more = page < PAGES_MAX and (has_parts if is_complete else is_useful)
        if who != self.me and not (has_more and reply.has_more):
            self._caught_up_with(who)
        if self._is_fetching_pages(now, but=who):
            has_more = False  # another member sends the same pages; the next sync brings the rest
        if who is not None:
            self._set_paging(self._fetching_pages_until, who, now, has_more=has_more)
        next_page = partial(self._sync, who, endpoint, page=page + 1, reason=reason) if has_more else None
        if push is not None and who is not None:
            self._push_then(who, endpoint, push, next_page)
        elif next_page is not None:
            next_page()

    def _note_sync_reply(
        self, who: SiteId, reply: SyncReply, errors: Sequence[str], now: float, *, is_complete: bool
    ) -> bool:
        """Note what the reply tells about its sender; True if parts of the member list remain to be compared."""
        self.state_sync.note_reply(who, reply)
        has_parts = self.state_sync.members.note_reply(who, reply, is_complete=is_complete)
        self._clock_heard(who, reply.wall_ms, now)
        self._load_heard(who, reply.load_percent, now)
        if not reply.parts:
            self._warn_of_refusals(who, [error for error in errors if error != FORGOTTEN])
        return has_parts

    def _push_then(self, who: SiteId, endpoint: Endpoint, push: Push, next_page: Callable[[], object] | None) -> None:
        """Send ``push``, and ask for the next page only once it was taken."""

        def pushed(ended: CallEnded, _: float) -> None:
            if next_page is not None and isinstance(ended.reply, Done):
                next_page()

        self._host.ask(who, endpoint, push, SYNC_TIMEOUT_S, pushed)

    def _caught_up_with(self, site: SiteId | None) -> None:
        self._was_away = False
        if site is not None:
            self.synced_with.add(site)

    def _warn_of_refusals(self, site: SiteId, errors: Sequence[str]) -> None:
        """Warn once per member why its documents are refused here; nobody else would notice."""
        first = next((error for error in errors if error), "")
        kind = "future" if IN_THE_FUTURE in first else first  # that text contains seconds
        if self._warned_refusals.get(site, "") == kind:
            return
        if not kind:
            del self._warned_refusals[site]  # resolved; warn again if it returns
            return
        self._warned_refusals[site] = kind
        count = sum(map(bool, errors))
        text = f"{count} of {self._name(site)}'s resources are refused: {first}"
        self._emit(LogMessage(text, is_warning=True))

    def sync_with(self, site: SiteId, reason: str = swim_events.CATALOG_DIFFERS) -> None:
        """Sync with a member, by default only the documents, unless a sync with it is running."""
        member = self.swim.members().get(site)
        if member is None:
            return
        endpoint = member.record.endpoint
        if (endpoint.host, endpoint.mesh_port) not in self._syncing:
            self._sync(site, endpoint, reason=reason)

    # --- the trust log ---------------------------------------------------------------------------
    def learn_trust(self, entries: Sequence[bytes], theirs: TrustHeads | None, now: float) -> bool:
        """Take trust log entries from a member whose log has the heads ``theirs``; returns whether any was new."""
        writes = self.state_sync.learn(entries)
        self.trust_changed(writes, now)
        self._emit(*self.state_sync.clear_doubt(theirs))
        return bool(writes)

    def trust_changed(self, writes: Sequence[Write], now: float) -> None:
        """Apply a change of the trust log; it is on disk before anybody is told."""
        if not writes:
            return
        gone, effects = self.state_sync.remove_refused(writes)
        self._emit(*effects)
        for site in gone:
            # Only its issuer was removed. It may have a new certificate already, and be this site's only way in.
            if not self._identities.is_gone(site):
                self.look_for(self.swim.members()[site].record, now)
        if gone:
            self.step(swim_events.Revoked(gone), now)
            self._host.members_changed(now)
        self._host.catalog_changed(now)
        self.step(swim_events.CatalogGrew(), now)
        self._emit(TrustChanged(), GatewayChanged(), *map(GatewayChanged, gone))


def record_of(introduction: Introduction) -> SiteRecord | None:
    """The record in an introduction, unverified; None if it does not decode."""
    try:
        statement = STATEMENTS.unpack(introduction.record.body, RUMOR_BYTES_MAX)
    except Malformed:
        return None
    return statement if isinstance(statement, SiteRecord) else None
