"""The states of all other members; only this file changes them.

Transitions (SWIM section 4.2; ``i`` is the incarnation):

    unknown  -- record --------------------------------------> alive | left
    alive    -- accusation of the current i -----------------> suspect
    suspect  -- newer i by its owner (refutation) -----------> alive
    suspect  -- our accusation was the only one, withdrawn --> alive
    suspect  -- enough accusers and the time is over --------> dead
    dead     -- newer i by its owner ------------------------> alive
    any      -- owner's record says left --------------------> left
    left     -- owner's newer record says otherwise ---------> alive

A member's sequence and incarnation never fall, and only a record that it signed changes them.
"""

import enum
from collections.abc import Iterator, Sequence

from agent.foundation.ids import SiteId
from agent.foundation.signer_interface import Signer
from agent.foundation.state_machine_interface import NEVER
from agent.membership.events import MemberChanged, RecordChanged, RememberPeer, SwimEffect
from agent.membership.member import REACHABLE, Member, Peer, State
from agent.membership.member_addresses import has_one_port, is_hidden
from agent.membership.settings import Settings
from agent.membership.suspicion import Suspicion
from agent.wire.limits import MEMBERS_MAX
from agent.wire.membership_records import Accusation, Signed, SiteRecord
from agent.wire.model_inventory import apply_changes, matches_record

LOST: frozenset[State] = frozenset(("dead", "left"))


class StatementResult(enum.Enum):
    """Result of handling a statement."""

    NEWS = enum.auto()
    """It changed a member's state or record: pass it on."""
    STALE = enum.auto()
    """Known already, or outdated."""
    AHEAD = enum.auto()
    """It refers to an incarnation that is not known here yet."""
    SETTLED = enum.auto()
    """It accuses a member that is dead here; the sender may lack the evidence."""
    UNKNOWN = enum.auto()
    """The speaker's key or the subject's record is not known here."""
    FORGED = enum.auto()
    """The signature is not the speaker's, or the statement contradicts itself."""


class Roster:
    """All members except this site."""

    def __init__(
        self, me: SiteId, signer: Signer, settings: Settings, out: list[SwimEffect]
    ) -> None:
        """Effects of each transition are appended to ``out``, which the owner empties."""
        self._me, self._signer, self._settings, self._out = me, signer, settings, out
        self._peers: dict[SiteId, Peer] = {}
        self.views: dict[SiteId, Member] = {}
        self._reachable: tuple[SiteId, ...] | None = ()
        self._unmetered: tuple[SiteId, ...] = ()
        self._unmetered_of: tuple[SiteId, ...] | None = None
        self._callable: tuple[SiteId, ...] = ()
        self._callable_of: tuple[SiteId, ...] | None = None
        self._metered = 0
        """Number of members on metered links, in any state."""
        self._counts: dict[State, int] = {"alive": 0, "suspect": 0, "dead": 0, "left": 0}
        self.members = 0
        """Number of members, in any state."""
        self.alive = 0
        """Number of members that are alive, this site not included."""
        self.is_anybody_reachable = False
        self.sites = 1
        """Size of the cluster: reachable members and this site."""
        self._suspects: dict[SiteId, tuple[Peer, Suspicion]] = {}
        self._lost: list[Peer] | None = []
        """Dead and departed members; None if they must be computed."""
        self._due: float | None = NEVER
        """At or before the earliest deadline; None if it must be computed."""

    def get(self, site: SiteId) -> Peer | None:
        """One member's working state."""
        return self._peers.get(site)

    def peers(self) -> Iterator[Peer]:
        """All members, in the order in which they became known."""
        return iter(self._peers.values())

    def reachable(self) -> tuple[SiteId, ...]:
        """Alive and suspect members; they are probed, get gossip and count for the cluster size."""
        if self._reachable is None:
            self._reachable = tuple(
                peer.site for peer in self._peers.values() if peer.state in REACHABLE
            )
        return self._reachable

    def unmetered(self) -> tuple[SiteId, ...]:
        """Reachable members that are not on a metered link."""
        reachable = self.reachable()
        if not self._metered:
            return reachable
        if self._unmetered_of is not reachable:
            self._unmetered_of = reachable
            self._unmetered = tuple(
                site for site in reachable if not self._peers[site].record.is_metered
            )
        return self._unmetered

    def callable(self) -> tuple[SiteId, ...]:
        """Those of ``unmetered`` that are not hidden."""
        unmetered = self.unmetered()
        if self._callable_of is not unmetered:
            self._callable_of = unmetered
            self._callable = tuple(
                one for one in unmetered if not is_hidden(self._peers[one].record)
            )
        return self._callable

    def metered(self) -> tuple[SiteId, ...]:
        """Reachable members on metered links."""
        if not self._metered:
            return ()
        return tuple(site for site in self.reachable() if self._peers[site].record.is_metered)

    @property
    def is_answer_slow(self) -> bool:
        """Whether only members on metered links can answer, which are rarely asked."""
        is_all_metered = 0 < self._metered == len(self._peers)
        return not self.unmetered() and (self.is_anybody_reachable or is_all_metered)

    @property
    def is_anybody_expected(self) -> bool:
        """Whether any member has not left."""
        return len(self._peers) > self._counts["left"]

    @property
    def size(self) -> int:
        """Sites that have not left, this one included. The peer book gives it at the start, and a partition does not lower it."""
        return self.members - self._counts["left"] + 1

    def suspects(self) -> list[Peer]:
        """Members under suspicion."""
        return [self._peers[site] for site in self._suspects]

    def lost(self) -> list[Peer]:
        """Dead and departed members, in the order in which they became known."""
        if self._lost is None:
            self._lost = [peer for peer in self._peers.values() if peer.state in LOST]
        return self._lost

    def accusers_needed(self) -> int:
        """Distinct accusers needed to declare a suspect dead; fewer if only few members are alive."""
        return max(1, min(self._settings.accusers_needed, self.alive + 1))

    # --- statements ------------------------------------------------------------------------------
    def take_record(self, record: SiteRecord, signed: Signed, now: float) -> StatementResult:
        """Apply a member's record if it is newer."""
        peer = self._peers.get(record.site)
        if peer is not None and record.sequence <= peer.record.sequence:
            return StatementResult.STALE
        if record.incarnation > record.sequence:
            return StatementResult.FORGED
        if not self._signer.is_signed_by(record.site, signed.body, signed.signature):
            return StatementResult.UNKNOWN if peer is None else StatementResult.FORGED
        if peer is None:
            return self._admit(record, signed, now)
        before = peer.record
        if record.incarnation < before.incarnation:
            return StatementResult.FORGED
        peer.record, peer.signed, peer.load = record, signed, record.load
        if before.is_metered != record.is_metered:
            self._metered += 1 if record.is_metered else -1
            self._reachable = None
        if before.closed != record.closed:
            self._callable_of = None
        if before.boot_epoch != record.boot_epoch:
            self._let_settle(peer, now)
        _take_inventory(peer, apply_changes(peer.inventory, before, record))
        peer.coordinate = record.coordinate or peer.coordinate
        has_moved = before.endpoint != record.endpoint
        self._out.append(RecordChanged(peer.site, record, has_moved))
        if (
            has_moved
            or before.boot_epoch != record.boot_epoch
            or (before.closed, bool(before.homes)) != (record.closed, bool(record.homes))
            or (before.status == "left") != (record.status == "left")
        ):
            self._out.append(RememberPeer(peer.site, signed))
        self._follow_record(peer, now)
        self.refresh(peer)
        return StatementResult.NEWS

    def _admit(self, record: SiteRecord, signed: Signed, now: float) -> StatementResult:
        if len(self._peers) >= MEMBERS_MAX:
            return StatementResult.STALE
        state: State = "left" if record.status == "left" else "alive"
        peer = Peer(record.site, record, signed, state, now)
        peer.coordinate, peer.load = record.coordinate, record.load
        _take_inventory(peer, apply_changes(b"", None, record))
        self._peers[record.site] = peer
        self._let_settle(peer, now)
        self._metered += record.is_metered
        self._count(state, 1)
        if state in LOST:
            self._lost = None
        elif self._reachable is not None:
            self._reachable = (*self._reachable, peer.site)
        self.refresh(peer)
        self._out.append(MemberChanged(peer.site, None, state))
        self._out.append(RecordChanged(peer.site, record))
        self._out.append(RememberPeer(peer.site, signed))
        return StatementResult.NEWS

    def take_inventory(self, site: SiteId, packed: bytes, *, is_its_own: bool) -> bool:
        """Apply a member's model list; returns whether the list that its record names is now known.

        ``is_its_own``: the member itself sent it, so it is at least as new as what is known here.
        """
        peer = self._peers.get(site)
        if peer is None or not peer.lacks_inventory:
            return peer is not None
        if is_its_own or matches_record(packed, peer.record):
            _take_inventory(peer, packed)
            self.refresh(peer)
            self._out.append(RecordChanged(peer.site, peer.record))
        return not peer.lacks_inventory

    def _follow_record(self, peer: Peer, now: float) -> None:
        """Change the member's state as its newest record says."""
        record, suspicion = peer.record, peer.suspicion
        if record.status == "left":
            self._set_state(peer, "left", now)
        elif peer.state == "left" or (
            suspicion is not None and record.incarnation > suspicion.incarnation
        ):
            self._set_state(peer, "alive", now)

    def take_accusation(  # noqa: C901, PLR0911 - one return for each reason not to believe
        self, accusation: Accusation, signed: Signed, now: float
    ) -> StatementResult:
        """Count an accusation against a member's current incarnation."""
        peer = self._peers.get(accusation.subject)
        if peer is None:
            return StatementResult.UNKNOWN
        if accusation.incarnation < peer.record.incarnation or peer.state == "left":
            return StatementResult.STALE
        if accusation.incarnation > peer.record.incarnation:
            return StatementResult.AHEAD
        if accusation.accuser == accusation.subject:
            return StatementResult.FORGED
        suspicion = peer.suspicion
        if suspicion is not None and accusation.accuser in suspicion.accusers:
            return StatementResult.STALE
        if peer.state == "dead":
            return StatementResult.SETTLED
        if accusation.accuser != self._me and not self._signer.is_signed_by(
            accusation.accuser, signed.body, signed.signature
        ):
            known = accusation.accuser in self._peers
            return StatementResult.FORGED if known else StatementResult.UNKNOWN
        if suspicion is None:
            suspicion = peer.suspicion = Suspicion(accusation.incarnation, now)
        if not suspicion.add(accusation, signed):
            return StatementResult.STALE
        self._set_state(peer, "suspect", now)
        if self._due is not None:
            self._due = min(self._due, self._deadline(suspicion))
        is_needed = len(suspicion.accusers) <= self._settings.accusers_needed
        is_news = is_needed or accusation.accuser == self._me
        return StatementResult.NEWS if is_news else StatementResult.STALE

    def withdraw(self, peer: Peer, now: float) -> bool:
        """Remove our own accusation if it is the only one; True if the member is alive again."""
        if not self.is_only_accused_by_me(peer):
            return False
        self._set_state(peer, "alive", now)
        return True

    def is_only_accused_by_me(self, peer: Peer) -> bool:
        """Whether only this site accuses the member."""
        suspicion = peer.suspicion
        return (
            peer.state == "suspect"
            and suspicion is not None
            and len(suspicion.accusers) == 1
            and self._me in suspicion.accusers
        )

    def remove(self, peer: Peer) -> None:
        """Remove a member whose key was revoked."""
        self._count(peer.state, -1)
        self._metered -= peer.record.is_metered
        self._suspects.pop(peer.site, None)
        del self._peers[peer.site], self.views[peer.site]
        self._reachable = self._due = self._lost = None

    def remove_accusers(self, accusers: Sequence[SiteId], now: float) -> None:
        """Remove accusations made with revoked keys; a suspect that nobody else accuses is alive again.

        The accused ignores revoked keys too, so it would never refute such an accusation.
        """
        for peer in list(self._peers.values()):
            if peer.suspicion is None:
                continue
            peer.suspicion.remove_accusers(accusers)
            if not peer.suspicion.accusers:
                self._set_state(peer, "alive", now)
        self._due = None

    # --- deadlines of suspects -------------------------------------------------------------------
    @property
    def due_at(self) -> float:
        """The earliest deadline of a suspicion."""
        if self._due is None:
            needed, floor_s = self.accusers_needed(), self._floor_s()
            deadlines = [
                one.deadline(self._settings, needed, floor_s) for _, one in self._suspects.values()
            ]
            self._due = min(deadlines, default=NEVER)
        return self._due

    def overdue(self, now: float) -> list[Peer]:
        """Suspects whose deadline has passed."""
        if self.due_at > now:
            return []
        needed, floor_s = self.accusers_needed(), self._floor_s()
        over: list[Peer] = []
        self._due = NEVER
        for peer, suspicion in self._suspects.values():
            at = suspicion.deadline(self._settings, needed, floor_s)
            if at <= now:
                over.append(peer)
            elif at < self._due:
                self._due = at
        return over

    def hold(self, peer: Peer, until: float) -> None:
        """Do not declare a suspect dead before ``until``."""
        assert peer.suspicion is not None, "only a suspect can be held"
        peer.suspicion.held_until = max(peer.suspicion.held_until, until)
        if self._due is not None:
            self._due = min(self._due, self._deadline(peer.suspicion))

    def hold_all(self, lag_s: float, until: float) -> None:
        """This process was stalled: give every suspect the lost time back."""
        for _, suspicion in self._suspects.values():
            suspicion.started_at += lag_s
            suspicion.held_until = max(suspicion.held_until, until)
        self._due = None

    def excuse_all(self, until: float) -> None:
        """Ignore the silence of members that were never heard, until ``until``."""
        for peer in self._peers.values():
            peer.excused_until = until

    def let_guests_settle(self, now: float) -> None:
        """Nobody has answered for a while: members with homes may have lost theirs too, and need time to return."""
        for peer in self._peers.values():
            if peer.record.homes:
                self._let_settle(peer, now)

    def _let_settle(self, peer: Peer, now: float) -> None:
        if has_one_port(peer.record):
            peer.settled_at = now + self._settings.settle_s

    def declare_dead(self, peer: Peer, now: float) -> None:
        """Declare a suspect dead, after its deadline and with enough accusers."""
        peer.retry_delay_s = self._settings.recovery_interval_s
        peer.retry_at = now + peer.retry_delay_s
        self._set_state(peer, "dead", now)
        self._due = None

    # --- bookkeeping -----------------------------------------------------------------------------
    def refresh(self, peer: Peer) -> None:
        """Update the frozen view of a member."""
        self.views[peer.site] = peer.view()

    def _deadline(self, suspicion: Suspicion) -> float:
        return suspicion.deadline(self._settings, self.accusers_needed(), self._floor_s())

    def _floor_s(self) -> float:
        return self._settings.suspicion_floor_s(self.size)

    def _set_state(self, peer: Peer, after: State, now: float) -> None:
        before = peer.state
        if after in ("alive", "left"):
            peer.suspicion = None
        if before == after:
            return
        self._count(before, -1)
        self._count(after, 1)
        if after not in REACHABLE and before in REACHABLE and self._reachable is not None:
            at = self._reachable.index(peer.site)
            self._reachable = (*self._reachable[:at], *self._reachable[at + 1 :])
        elif (before in REACHABLE) != (after in REACHABLE):
            self._reachable = None
        if before in LOST or after in LOST:
            self._lost = None
        if before == "suspect":
            del self._suspects[peer.site]
        elif after == "suspect":
            assert peer.suspicion is not None, "a suspect has a suspicion"
            self._suspects[peer.site] = peer, peer.suspicion
        peer.state, peer.changed_at = after, now
        if after == "left":
            peer.retry_delay_s = self._settings.retry_cap_max_s
            peer.retry_at = now + peer.retry_delay_s
        self.refresh(peer)
        self._out.append(MemberChanged(peer.site, before, after))

    def _count(self, state: State, by: int) -> None:
        needed = self.accusers_needed()
        counts = self._counts
        counts[state] += by
        self.members += by
        self.alive = counts["alive"]
        self.sites = self.alive + counts["suspect"] + 1
        self.is_anybody_reachable = self.sites > 1
        if self.accusers_needed() != needed:
            self._due = None


def _take_inventory(peer: Peer, packed: bytes) -> None:
    peer.inventory, peer.lacks_inventory = packed, not matches_record(packed, peer.record)
