"""Handles signed statements about members: records and accusations.

A record counts if its owner signed it and it is newer than the known one. An accusation counts if
it is against the member's current incarnation; this site refutes those against itself. No site can
declare another dead for the whole cluster: each decides by the accusations it has counted.
"""

from collections.abc import Callable, Sequence

from agent.foundation.errors import Malformed
from agent.foundation.ids import SiteId
from agent.foundation.link_limits import link_limit_s
from agent.foundation.randomness import Rng
from agent.foundation.signer_interface import Signer
from agent.logic.membership.cpu_shortage import CpuShortage
from agent.logic.membership.detector import FailureDetector
from agent.logic.membership.events import IdentityCloned, SwimEffect
from agent.logic.membership.isolation import Isolation
from agent.logic.membership.link_measurement import LinkMeasurement
from agent.logic.membership.member import Peer
from agent.logic.membership.own_record import SEQUENCE_MAX, OwnRecord, is_quiet
from agent.logic.membership.packet_building import PacketBuilder
from agent.logic.membership.roster import Roster, StatementResult
from agent.logic.membership.rumors import DuplicateFilter, Rumors
from agent.logic.membership.settings import SMALL_SITES, Settings
from agent.logic.membership.suspicion import Suspicion
from agent.logic.membership.sync_schedule import BULK, SyncPlan
from agent.wire.limits import RUMOR_BYTES_MAX
from agent.wire.membership_records import STATEMENTS, Accusation, Signed, SiteRecord

CORRECT_AGAIN_S = 1.0
"""Least time between two corrections sent to a member that has an outdated state of this site."""
ACCUSATION_BYTES_MAX = 160
"""Twice the present size. Accusations go first into every packet for the accused, so a padded one
could crowd out the rest."""
EVIDENCE_AGAIN_S = 5.0
"""Least time between two messages that repeat the evidence against one dead member."""
CHECK_AGAIN_S = 1.0
"""Mean time between two checks of a suspect that cannot be declared dead yet."""
CHECKERS_GROWTH = 1.4
"""The factor by which the number of sites that probe a suspect with too few accusers grows with each check.

About ``SMALL_SITES`` sites probe it at the first check. If all sites did, each would add its own accusation.
"""
REFUTE_ROUND_TRIPS = 8
"""A suspect has at least so many round trips to refute, which is enough to connect to another home first."""
HOMELESS_PATIENCE = 3.0
"""Factor for the time to refute while the cluster splits, if the suspect or this site depends on homes.

The homes may be cut off, and so may the next relays that are tried. No reminder and no rumor arrives meanwhile.
"""


Read = Callable[[bytes], SiteRecord | Accusation]
"""Decodes a statement; raises ``Malformed``."""


def read_statement(body: bytes) -> SiteRecord | Accusation:
    """Decode and check one statement.

    Raises:
        Malformed: not a statement, or longer than a rumor may be.
    """
    statement: SiteRecord | Accusation = STATEMENTS.unpack(body, RUMOR_BYTES_MAX)
    return statement


class Accusations:
    """Counts accusations, makes them, and declares members dead."""

    def __init__(
        self,
        *,
        me: SiteId,
        signer: Signer,
        own: OwnRecord,
        roster: Roster,
        rumors: Rumors,
        isolation: Isolation,
        syncs: SyncPlan,
        packets: PacketBuilder,
        detector: FailureDetector,
        settings: Settings,
        rng: Rng,
        out: list[SwimEffect],
        read: Read,
        cpu: CpuShortage,
        links: LinkMeasurement,
    ) -> None:
        """Takes the parts of one site's ``Swim``; effects are appended to ``out``."""
        self._read, self._cpu, self._links = read, cpu, links
        self._me, self._signer, self._own, self._roster = me, signer, own, roster
        self._rumors, self._isolation = rumors, isolation
        self._syncs, self._packets = syncs, packets
        self._detector, self._settings, self._rng, self._out = detector, settings, rng, out
        self.seen = DuplicateFilter(settings.seen_max)
        """Bodies of statements that were handled."""
        self.malformed = 0
        self.forged = 0
        self.news = 0
        """Number of statements that were news here, minor changes aside."""
        self.refuted_at = float("-inf")
        """When this site last refuted an accusation."""

    # --- received statements ---------------------------------------------------------------------
    def take_all(self, statements: Sequence[Signed], now: float, *, is_caller: bool) -> None:
        """Handle statements that did not come as rumors; ``is_caller``: see ``Introduced``."""
        # The others know already what a new site learns in its first sync, and get many statements by syncs too.
        is_bulk = len(statements) >= BULK and self._roster.is_large
        is_passed_on = is_caller or (self._syncs.has_joined and not is_bulk)
        for signed in statements:
            self.take(signed, None, now, is_passed_on=is_passed_on)

    def take(self, signed: Signed, sender: SiteId | None, now: float, *, is_passed_on: bool = True) -> None:
        """Handle one statement; ``sender`` is None if it did not come as a rumor."""
        # A sync may bring back a member that was removed with its issuer, with the same record.
        if sender is not None and signed.body in self.seen:
            return
        try:
            statement = self._read(signed.body)
        except Malformed:
            self.malformed += 1
            return
        match statement:
            case Accusation() if len(signed.body) > ACCUSATION_BYTES_MAX:
                self.malformed += 1
            case SiteRecord(site=self._me):
                self._take_own_record(statement, signed, now)
            case SiteRecord():
                self._learn_record(statement, signed, sender, now, is_passed_on=is_passed_on)
            case Accusation(accuser=self._me):
                pass
            case Accusation(subject=self._me):
                self._accused(statement, signed, sender, now)
            case Accusation():
                self._learn_accusation(statement, signed, sender, now, is_passed_on=is_passed_on)

    def _learn_record(
        self, record: SiteRecord, signed: Signed, sender: SiteId | None, now: float, *, is_passed_on: bool
    ) -> None:
        peer = self._roster.get(record.site)
        before = None if peer is None else peer.record
        accusers = [] if peer is None or peer.suspicion is None else [*peer.suspicion.accusers]
        result = self._roster.take_record(record, signed, now)
        self._handle_result(result, signed, sender, now)
        if result is not StatementResult.NEWS:
            return
        peer = self._roster.get(record.site)
        assert peer is not None, "a believed record has a member"
        if peer.suspicion is None:
            self._rumors.drop_about(record.site, accusers)
        if before is not None and is_quiet(before, record):
            return
        self.news += 1
        if is_passed_on and not self._rumors.put((record.site, record.site), signed):
            self._syncs.bring_forward(now)

    def _learn_accusation(
        self, accusation: Accusation, signed: Signed, sender: SiteId | None, now: float, *, is_passed_on: bool
    ) -> None:
        result = self._roster.take_accusation(accusation, signed, now)
        self._handle_result(result, signed, sender, now)
        peer = self._roster.get(accusation.subject)
        if peer is None or peer.suspicion is None:
            return
        if result is StatementResult.NEWS:
            self.news += 1
            if is_passed_on and not self._roster.is_healing(now):
                self._rumors.put((accusation.subject, accusation.accuser), signed)
            if len(peer.suspicion.accusers) == 1 or accusation.is_refused:
                self._confirm(peer, now)
        elif result is StatementResult.SETTLED and sender == accusation.accuser:
            self._send_evidence(peer, sender, now)

    def _send_evidence(self, peer: Peer, speaker: SiteId, now: float) -> None:
        """Send our evidence to a site that still accuses a dead member, because it may have too little.

        It goes to that site only. In a large cluster no two sites hold accusations by the same six members, so
        spreading it would start an endless exchange.
        """
        accuser = self._roster.get(speaker)
        if accuser is None or peer.suspicion is None or now - peer.evidence_sent_at < EVIDENCE_AGAIN_S:
            return
        peer.evidence_sent_at = now
        evidence = peer.suspicion.evidence(self._settings.accusers_needed)
        self._packets.send_statements(accuser, evidence)

    def _handle_result(self, result: StatementResult, signed: Signed, sender: SiteId | None, now: float) -> None:
        match result:
            case StatementResult.NEWS | StatementResult.STALE:
                self.seen.add(signed.body)
            case StatementResult.FORGED:
                self.forged += 1
            case StatementResult.UNKNOWN if sender is not None:
                if self._roster.get(sender) is not None:
                    self._syncs.look_up(sender, now)
            case StatementResult.AHEAD if sender is not None:
                self._want_sync(sender, "newer record", now)
            case _:
                pass

    def _want_sync(self, site: SiteId, reason: str, now: float) -> None:
        if self._roster.get(site) is not None:
            self._syncs.start(site, reason, now)

    # --- accusations -----------------------------------------------------------------------------
    def accuse(self, peer: Peer, now: float, *, is_refused: bool) -> None:
        """Accuse a member whose probe failed, but tell others only if somebody still answers us."""
        if self._cpu.is_short(now) and not is_refused:
            return  # its answer may be waiting to be read
        accusation = Accusation(self._me, peer.site, peer.record.incarnation, is_refused)
        body = STATEMENTS.pack(accusation)
        signed = Signed(body, self._signer.sign(body))
        result = self._roster.take_accusation(accusation, signed, now)
        if result is StatementResult.NEWS and not self._isolation.is_silent(now):
            self._rumors.put((peer.site, self._me), signed)

    def _confirm(self, peer: Peer, now: float) -> None:
        """Probe a newly accused member ourselves, with a chance that keeps the number of probing sites bounded."""
        if peer.suspicion is None or self._me in peer.suspicion.accusers:
            return
        if self._rng.random() * max(1, self._roster.alive) < self._settings.confirmers:
            self._detector.probe(peer, now)

    def check_suspects(self, now: float) -> None:
        """Declare suspects dead whose time to refute is over, if enough members accuse them."""
        needed = self._roster.accusers_needed()
        for peer in self._roster.overdue(now):
            suspicion = peer.suspicion
            assert suspicion is not None, "a suspect has a suspicion"
            if peer.heard_at is not None and peer.heard_at > suspicion.started_at:
                suspicion.started_at = peer.heard_at
                self._roster.hold(peer, now + CHECK_AGAIN_S)
            elif len(suspicion.accusers) < needed:
                self._roster.hold(peer, now + CHECK_AGAIN_S * self._rng.uniform(0.5, 1.5))
                self._seek_accusers(peer, suspicion, now)
            elif suspicion.refused >= min(2, needed):
                self._roster.declare_dead(peer, now)
            elif self._is_in_doubt(peer, suspicion, now):
                self._roster.hold(peer, now + CHECK_AGAIN_S)
            elif suspicion.reminders:
                self._remind(peer, suspicion, now)
            else:
                self._roster.declare_dead(peer, now)

    def _remind(self, peer: Peer, suspicion: Suspicion, now: float) -> None:
        """Send the suspect an accusation; if it is alive, it answers with its refutation."""
        suspicion.reminders -= 1
        low_s, high_s = self._settings.probe_timeout_min_s, self._settings.probe_timeout_s
        self._roster.hold(peer, now + peer.round_trip.timeout_s(low_s, high_s))
        if not peer.record.is_metered:  # reminders from all sites would cost it a day's traffic
            self._packets.send_statements(peer, suspicion.evidence(1))

    def _is_in_doubt(self, peer: Peer, suspicion: Suspicion, now: float) -> bool:
        """Whether a refutation may have missed this site, so that the suspect gets more time."""
        roster = self._roster
        if self._isolation.is_silent(now) or roster.may_be_starting(peer, now) or roster.is_healing(now):
            return True
        if now < suspicion.started_at + link_limit_s(0.0, self._links.round_trip_s(peer, now), REFUTE_ROUND_TRIPS):
            return True
        patience = self._cpu.patience(now)
        if (peer.record.homes or self._own.record.homes) and self._is_splitting():
            patience = max(patience, HOMELESS_PATIENCE)
        return patience > 1 and now < suspicion.started_at + roster.floor_s * patience

    def _is_splitting(self) -> bool:
        """Whether a partition is beginning. On its smaller side rumors are slow, but most probes fail."""
        is_unhealthy = self._detector.health.score >= self._settings.health_max // 2
        return self._roster.are_many_suspected or (is_unhealthy and self._roster.is_large)

    def _seek_accusers(self, peer: Peer, suspicion: Suspicion, now: float) -> None:
        """Look into a suspect with too few accusers: either we missed its refutation, or others missed its silence."""
        if self._me in suspicion.accusers:
            if not self._isolation.is_silent(now):
                self._detector.ping_once(peer, now)  # if it is alive, this tells it what to refute
            return
        checkers = SMALL_SITES * CHECKERS_GROWTH**suspicion.checks
        if checkers < self._roster.alive:
            suspicion.checks += 1
            if self._rng.random() * self._roster.alive > checkers:
                return
        self._detector.probe(peer, now)

    def _accused(self, accusation: Accusation, signed: Signed, sender: SiteId | None, now: float) -> None:
        """Somebody accuses this site: refute it, and correct the sender if it has outdated information."""
        if accusation.incarnation > self._own.record.incarnation:
            return
        is_first = False
        if accusation.incarnation == self._own.record.incarnation:
            if not self._signer.is_signed_by(accusation.accuser, signed.body, signed.signature):
                if sender is not None:
                    self._want_sync(sender, "unknown member", now)
                return
            self._detector.health.change(1)
            self._own.refute(accusation.incarnation, now)
            self.refuted_at = now
            self._packets.spread_own()
            # If others did not hear us, we may have missed news too (the host was suspended).
            self._syncs.bring_forward(now)
            is_first = True
        peer = None if sender is None else self._roster.get(sender)
        if peer is not None and (is_first or now - peer.corrected_at >= CORRECT_AGAIN_S):
            peer.corrected_at = now
            self._packets.send_statements(peer, (self._own.signed,))

    def _take_own_record(self, record: SiteRecord, signed: Signed, now: float) -> None:
        if record.sequence <= self._own.record.sequence:
            self.seen.add(signed.body)
        elif not self._signer.is_signed_by(self._me, signed.body, signed.signature):
            self.forged += 1
        else:
            self._out.append(IdentityCloned(record.sequence, record))
            if record.sequence < SEQUENCE_MAX - 2**32:
                self._own.refute(record.sequence, now)
                self._packets.spread_own()

    def withdraw(self, peer: Peer, now: float) -> None:
        """Take back an accusation that only this site made, because the member answers again."""
        if peer.suspicion is None or not self._roster.is_only_accused_by_me(peer):
            return
        accusation = peer.suspicion.accusers[self._me].signed
        self._roster.withdraw(peer, now)
        self._rumors.drop((peer.site, self._me))
        if not self._isolation.is_silent(now):
            # Accusations made while nobody answered were not sent, so there is nothing to refute.
            self._packets.send_statements(peer, (accusation,))
