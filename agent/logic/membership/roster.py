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
import zlib
from bisect import bisect_left, insort
from collections import deque
from collections.abc import Iterator, Sequence

from agent.foundation.ids import SiteId
from agent.foundation.signer_interface import Signer
from agent.foundation.state_machine_interface import NEVER
from agent.logic.membership.events import MemberChanged, RecordChanged, RememberPeer, SwimEffect
from agent.logic.membership.member import Member, Peer, State
from agent.logic.membership.member_addresses import has_digests, has_one_port, is_hidden
from agent.logic.membership.settings import SMALL_SITES, Settings
from agent.logic.membership.suspicion import REMINDERS, Suspicion
from agent.wire.limits import MEMBERS_MAX
from agent.wire.membership_records import Accusation, Signed, SiteRecord
from agent.wire.model_inventory import apply_changes, matches_record

LOST: frozenset[State] = frozenset(("dead", "left"))
STARTS, STARTS_WITHIN_S, STARTING_S_MAX = 32, 10.0, 60.0
"""While ``STARTS`` members start or refute within ``STARTS_WITHIN_S``, news of the others is probably coming too.

Such news is awaited for at most ``STARTING_S_MAX``.
"""
SPLIT_SHARE = 0.125
"""If a smaller share of members fails, a guest that has lost both homes nearly always reaches the next relay."""
SCAN_PAUSE_S = 0.0015
"""Pause between two scans of all suspects, per suspect, so that scanning takes a constant share of the CPU."""
_LISTS = _REACHABLE, _UNMETERED, _CALLABLE, _METERED, _OLDER, _DEAD, _LOST, _NEAR, _NEAR_CALLABLE = range(9)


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

    def __init__(self, me: SiteId, signer: Signer, settings: Settings, out: list[SwimEffect]) -> None:
        """Effects of each transition are appended to ``out``, which the owner empties."""
        self._me, self._signer, self._settings, self._out = me, signer, settings, out
        self._peers: dict[SiteId, Peer] = {}
        self.views: dict[SiteId, Member] = {}
        self._lists: list[list[SiteId]] = [[] for _ in _LISTS]
        """Each is sorted, and changed in place."""
        self.digest = 0
        """Sum of ``weight_of`` the members that are not known to be gone."""
        self.touched: set[SiteId] = set()
        """Members whose record or state has changed since the owner emptied this set."""
        self._starts: deque[float] = deque(maxlen=STARTS)
        self._refutations: deque[float] = deque(maxlen=STARTS)
        self._healing_since = float("-inf")
        self._scan_at = float("-inf")
        self.stalled_s = 0.0
        """Time lost in stalls. It prolongs ``Peer.excused_until``: sites on the same machine start as slowly."""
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
        self._due: float | None = NEVER
        """At or before the earliest deadline; None if it must be computed."""

    def get(self, site: SiteId) -> Peer | None:
        """One member's working state."""
        return self._peers.get(site)

    def peers(self) -> Iterator[Peer]:
        """All members, in the order in which they became known."""
        return iter(self._peers.values())

    def reachable(self) -> Sequence[SiteId]:
        """Alive and suspect members, sorted; they are probed and get gossip."""
        return self._lists[_REACHABLE]

    def unmetered(self) -> Sequence[SiteId]:
        """Reachable members that are not on a metered link."""
        return self._lists[_UNMETERED]

    def callable(self) -> Sequence[SiteId]:
        """The members of ``unmetered`` that are neither hidden nor suspect."""
        return self._lists[_CALLABLE]

    def near(self) -> Sequence[SiteId]:
        """The members of ``unmetered`` that are not known to be distant."""
        return self._lists[_NEAR]

    def near_callable(self) -> Sequence[SiteId]:
        """The members of ``callable`` that are not known to be distant."""
        return self._lists[_NEAR_CALLABLE]

    @property
    def has_distant(self) -> bool:
        """Whether any member of ``unmetered`` is distant."""
        return len(self.near()) < len(self.unmetered())

    def metered(self) -> Sequence[SiteId]:
        """Reachable members on metered links."""
        return self._lists[_METERED]

    def older(self) -> Sequence[SiteId]:
        """Reachable members without ``Capability.DIGESTS``."""
        return self._lists[_OLDER]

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
        """Sites that have not left, this one included.

        The peer book gives it at the start, and a partition does not lower it.
        """
        return self.members - self._counts["left"] + 1

    @property
    def is_large(self) -> bool:
        """Whether the cluster has more than ``SMALL_SITES`` sites."""
        return self.size > SMALL_SITES

    def suspects(self) -> list[Peer]:
        """Members under suspicion."""
        return [self._peers[site] for site in self._suspects]

    def dead(self) -> Sequence[SiteId]:
        """Dead members."""
        return self._lists[_DEAD]

    def lost(self) -> list[Peer]:
        """Dead and departed members."""
        return [self._peers[site] for site in self._lists[_LOST]]

    def is_condemned(self, peer: Peer) -> bool:
        """Whether the member is dead, or will be unless it refutes in time."""
        suspicion = peer.suspicion
        return suspicion is not None and (
            peer.state == "dead" or len(suspicion.accusers) >= self._settings.accusers_needed
        )

    def may_be_starting(self, peer: Peer, now: float) -> bool:
        """Whether many sites are starting, so that this member may not know us yet, or we may lack its new record."""
        if peer.heard_at is not None or now > peer.known_at + STARTING_S_MAX:
            return False
        return _is_burst(self._starts, now)

    def is_healing(self, now: float) -> bool:
        """Whether many members are refuting, as after a partition: probes and accusations here may be outdated."""
        return _is_burst(self._refutations, now) and now < self._healing_since + STARTING_S_MAX

    def _note_refutation(self, now: float) -> None:
        if not _is_burst(self._refutations, now):
            self._healing_since = now
        self._refutations.append(now)

    @property
    def are_many_suspected(self) -> bool:
        """Whether a large part of the cluster is suspected at once."""
        return len(self._suspects) > max(SMALL_SITES, SPLIT_SHARE * self.size)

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
        peer.record, peer.signed = record, signed
        if not has_digests(record) or before.boot_epoch != record.boot_epoch:
            peer.load = record.load
        self._metered += record.is_metered - before.is_metered
        if before.boot_epoch != record.boot_epoch:
            self._starts.append(now)
            self._let_settle(peer, now)
        elif before.incarnation != record.incarnation:
            self._note_refutation(now)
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
        self._index(peer)
        self.refresh(peer)
        return StatementResult.NEWS

    def _admit(self, record: SiteRecord, signed: Signed, now: float) -> StatementResult:
        if len(self._peers) >= MEMBERS_MAX:
            return StatementResult.STALE
        state: State = "left" if record.status == "left" else "alive"
        peer = Peer(record.site, record, signed, state, now, now)
        peer.coordinate, peer.load = record.coordinate, record.load
        _take_inventory(peer, apply_changes(b"", None, record))
        self._peers[record.site] = peer
        self._let_settle(peer, now)
        self._metered += record.is_metered
        self._count(state, 1)
        self._starts.append(now)
        self._index(peer)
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

    def take_load(self, peer: Peer, load_percent: int) -> None:
        """Apply the load that a member has told, if it differs notably or the member has become idle."""
        load = load_percent / 100
        if abs(load - peer.load) >= self._settings.load_step or load == 0 < peer.load:
            peer.load = load
            self.refresh(peer)

    def set_distant(self, peer: Peer, *, is_distant: bool) -> None:
        """Apply what was measured of the link to a member."""
        if peer.is_distant != is_distant:
            peer.is_distant = is_distant
            self._index(peer)
            self.refresh(peer)

    def _follow_record(self, peer: Peer, now: float) -> None:
        """Change the member's state as its newest record says."""
        record, suspicion = peer.record, peer.suspicion
        if record.status == "left":
            self._set_state(peer, "left", now)
        elif peer.state == "left" or (suspicion is not None and record.incarnation > suspicion.incarnation):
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
            suspicion.reminders = REMINDERS if self.is_large else 0
        if not suspicion.add(accusation, signed):
            return StatementResult.STALE
        self._set_state(peer, "suspect", now)
        self._index(peer)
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
        self._index(peer, is_removed=True)
        self._due = None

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
            self._index(peer)
        self._due = None

    # --- deadlines of suspects -------------------------------------------------------------------
    @property
    def due_at(self) -> float:
        """The earliest deadline of a suspicion."""
        if self._due is None:
            needed, floor_s = self.accusers_needed(), self.floor_s
            deadlines = [
                suspicion.deadline(self._settings, needed, floor_s) for _, suspicion in self._suspects.values()
            ]
            self._due = min(deadlines, default=NEVER)
        return max(self._due, self._scan_at)

    def overdue(self, now: float) -> list[Peer]:
        """Suspects whose deadline has passed."""
        if self.due_at > now:
            return []
        needed, floor_s = self.accusers_needed(), self.floor_s
        over: list[Peer] = []
        self._due = NEVER
        if len(self._suspects) > SMALL_SITES:
            self._scan_at = now + SCAN_PAUSE_S * len(self._suspects)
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
        self.stalled_s += lag_s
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

    # --- bookkeeping -----------------------------------------------------------------------------
    def refresh(self, peer: Peer) -> None:
        """Update the frozen view of a member."""
        self.views[peer.site] = peer.view()

    def _deadline(self, suspicion: Suspicion) -> float:
        return suspicion.deadline(self._settings, self.accusers_needed(), self.floor_s)

    @property
    def floor_s(self) -> float:
        """Time that a suspect has to refute."""
        return self._settings.suspicion_floor_s(self.size)

    def _set_state(self, peer: Peer, after: State, now: float) -> None:
        before = peer.state
        if after in ("alive", "left"):
            peer.suspicion = None
        if before == after:
            return
        self._count(before, -1)
        self._count(after, 1)
        if before == "suspect":
            del self._suspects[peer.site]
        elif after == "suspect":
            assert peer.suspicion is not None, "a suspect has a suspicion"
            self._suspects[peer.site] = peer, peer.suspicion
        peer.state, peer.changed_at = after, now
        if after == "left":
            peer.retry_delay_s = self._settings.retry_cap_max_s
            peer.retry_at = now + peer.retry_delay_s
        self._index(peer)
        self.refresh(peer)
        self._out.append(MemberChanged(peer.site, before, after))

    def _index(self, peer: Peer, *, is_removed: bool = False) -> None:
        """Update the lists and the digest after a member has changed."""
        lists = 0 if is_removed else _lists_of(peer)
        if changed := lists ^ peer.lists:
            peer.lists = lists
            for number, sites in enumerate(self._lists):
                if (changed & lists) >> number & 1:
                    insort(sites, peer.site)
                elif changed >> number & 1:
                    del sites[bisect_left(sites, peer.site)]
        is_living = peer.is_reachable and not (is_removed or self.is_condemned(peer))
        weight = weight_of(peer.record) if is_living else 0
        self.digest += weight - peer.weight
        peer.weight = weight
        self.touched.add(peer.site)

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


def _is_burst(times: deque[float], now: float) -> bool:
    return len(times) == STARTS and now < times[0] + STARTS_WITHIN_S


def weight_of(record: SiteRecord) -> int:
    """A site's share of ``Vitals.view``. Older sites do not say which changes are minor."""
    version = record.sequence - record.minor if has_digests(record) else record.incarnation
    return zlib.crc32(record.site + version.to_bytes(8, signed=True))


def _lists_of(peer: Peer) -> int:
    record = peer.record
    if not peer.is_reachable:
        return 1 << _LOST | (peer.state == "dead") << _DEAD
    lists = 1 << _REACHABLE | (not has_digests(record)) << _OLDER
    if record.is_metered:
        return lists | 1 << _METERED
    is_callable = peer.state == "alive" and not is_hidden(record)
    if not peer.is_distant:
        lists |= 1 << _NEAR | is_callable << _NEAR_CALLABLE
    return lists | 1 << _UNMETERED | is_callable << _CALLABLE


def _take_inventory(peer: Peer, packed: bytes) -> None:
    peer.inventory, peer.lacks_inventory = packed, not matches_record(packed, peer.record)
