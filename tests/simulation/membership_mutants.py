"""Mutants of membership machines, envelopes, notaries and disks, each without one safeguard.

Each mutant is the ``MembershipUnderTest`` of a simulated cluster in which every site has the same fault.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from agent.foundation.ids import SiteId
from agent.logic.membership.records_and_accusations import Accusations
from agent.logic.membership.roster import Roster, StatementResult
from agent.logic.membership.rumors import Key, Rumors
from agent.logic.membership.settings import Settings
from agent.logic.membership.swim import Swim
from agent.logic.membership.sync_schedule import SyncPlan
from agent.simulation.membership_chaos import MembershipUnderTest
from agent.simulation.membership_encrypted_world import LinkedSealer, RevokingSigner, SealedWorld
from agent.simulation.membership_world import FakeSigner, MembershipSite
from agent.wire.membership_records import Accusation, Signed, SiteRecord


def altered(change: Callable[[Swim], None]) -> Callable[..., Swim]:
    """A machine that ``change`` has worked on."""

    def build(**parts: Any) -> Swim:
        swim = Swim(**parts)
        change(swim)
        return swim

    return build


def with_settings(**changes: Any) -> Callable[..., Swim]:
    def build(**parts: Any) -> Swim:
        settings: Settings = parts.pop("settings")
        return Swim(settings=replace(settings, **changes), **parts)

    return build


def with_part(name: str, kind: type[Any]) -> Callable[..., Swim]:
    def change(swim: Swim) -> None:
        getattr(swim, name).__class__ = kind

    return altered(change)


# --- the envelope and the disk -------------------------------------------------------------------
class ReplayBlind(LinkedSealer):
    """Opens a packet as often as it comes."""

    def open(self, packet: bytes) -> tuple[SiteId, bytes]:
        for window in self._windows.values():
            window.highest, window.seen = -1, 0
        return super().open(packet)


class AddressBeliever(SealedWorld):
    """Takes a packet for a message of whoever has the address that it came from."""

    def open(self, site: MembershipSite, source: SiteId, packet: bytes) -> tuple[SiteId, bytes] | None:
        opened = super().open(site, source, packet)
        return None if opened is None else (source, opened[1])


# --- keys ----------------------------------------------------------------------------------------
class Credulous(RevokingSigner):
    """Checks no signature."""

    def is_signed_by(self, site: SiteId, body: bytes, signature: bytes) -> bool:
        del body, signature
        return site in self._known and site not in self._revoked


class AnyMember(RevokingSigner):
    """Checks that some member has signed, not which: one member can speak for another."""

    def is_signed_by(self, site: SiteId, body: bytes, signature: bytes) -> bool:
        return any(super(AnyMember, self).is_signed_by(o, body, signature) for o in (site, *self._known))


class Forgiving(RevokingSigner):
    """Believes revoked keys."""

    def is_signed_by(self, site: SiteId, body: bytes, signature: bytes) -> bool:
        return FakeSigner.is_signed_by(self, site, body, signature)


class ForgivingWorld(SealedWorld):
    """Opens packets of revoked keys too."""

    def _public_of(self, site: MembershipSite, other: SiteId) -> bytes | None:
        revoked, self.revoked[site.id] = self.revoked[site.id], set()
        try:
            return super()._public_of(site, other)
        finally:
            self.revoked[site.id] = revoked


# --- belief --------------------------------------------------------------------------------------
class Mute(Accusations):
    """Refutes nothing."""

    def _accused(self, accusation: Accusation, signed: Signed, sender: SiteId | None, now: float) -> None:
        del accusation, signed, sender, now


class Follower(Roster):
    """Takes a higher incarnation from an accuser's word."""

    def take_accusation(self, accusation: Accusation, signed: Signed, now: float) -> StatementResult:
        peer = self.get(accusation.subject)
        if peer is not None and accusation.incarnation > peer.record.incarnation:
            peer.record = replace(peer.record, incarnation=accusation.incarnation)
            self.refresh(peer)
        return super().take_accusation(accusation, signed, now)


class Grudge(Roster):
    """Counts accusations against any incarnation."""

    def take_accusation(self, accusation: Accusation, signed: Signed, now: float) -> StatementResult:
        peer = self.get(accusation.subject)
        if peer is not None:
            accusation = replace(accusation, incarnation=peer.record.incarnation)
        return super().take_accusation(accusation, signed, now)


class Resurrector(Roster):
    """Lets an old record bring back a member that has left."""

    def take_record(self, record: SiteRecord, signed: Signed, now: float) -> StatementResult:
        peer = self.get(record.site)
        if peer is not None and peer.state == "left" and record.sequence < peer.record.sequence:
            peer.record = replace(peer.record, sequence=-1, incarnation=-1)
        return super().take_record(record, signed, now)


# --- failure detection ---------------------------------------------------------------------------
class LagBlind(Swim):
    """Does not notice that it stood still."""

    def _lagged(self, lag_s: float, now: float) -> None:
        del lag_s, now


class Forgetful(Swim):
    """Starts to count its sequence anew at each boot."""

    def __init__(self, **parts: Any) -> None:
        first = 1 << 32
        parts["record"] = replace(parts["record"], sequence=first, incarnation=first)
        super().__init__(**parts)


# --- telling -------------------------------------------------------------------------------------
class Selfish(Rumors):
    """Passes on nothing that others say."""

    me: SiteId

    def put(self, key: Key, signed: Signed) -> bool:
        return super().put(key, signed) if key[1] == self.me else True


def selfish(swim: Swim) -> None:
    swim._rumors.__class__ = Selfish
    swim._rumors.me = swim.record.site


class Hoarder(Rumors):
    """Keeps every statement, and tells it for ever."""

    def put(self, key: Key, signed: Signed) -> bool:
        unique = SiteId(key[1] + signed.body[-16:] + signed.signature)
        return super().put((key[0], unique), signed)

    def take(self, first: list[Signed], transmissions: int) -> tuple[Signed, ...]:
        return super().take(first, transmissions * 1000)


class JoinOnly(SyncPlan):
    """Syncs once, at its start."""

    def start(self, site: SiteId, reason: str, now: float, spacing_s: float | None = None) -> bool:
        return not self.has_joined and super().start(site, reason, now, spacing_s)


MUTANTS: dict[str, MembershipUnderTest] = {
    "replay window off": MembershipUnderTest(sealer=ReplayBlind),
    "boot epoch not synced to disk": MembershipUnderTest(is_epoch_synced=False),
    "sender by address": MembershipUnderTest(world=AddressBeliever),
    "signature unchecked": MembershipUnderTest(signer=Credulous),
    "one member may speak for another": MembershipUnderTest(signer=AnyMember),
    "revoked key accepted": MembershipUnderTest(signer=Forgiving, world=ForgivingWorld),
    "refutation off": MembershipUnderTest(machine=with_part("_accusations", Mute)),
    "incarnation taken from others": MembershipUnderTest(machine=with_part("_roster", Follower)),
    "accusation not bound to an incarnation": MembershipUnderTest(machine=with_part("_roster", Grudge)),
    "left overwritten by an old record": MembershipUnderTest(machine=with_part("_roster", Resurrector)),
    "sequence not kept over restarts": MembershipUnderTest(machine=Forgetful),
    "one accuser suffices": MembershipUnderTest(machine=with_settings(accusers_needed=1)),
    "suspicion too short": MembershipUnderTest(machine=with_settings(suspicion_min_s=0.5)),
    "own stall ignored": MembershipUnderTest(machine=LagBlind),
    "dead never retried": MembershipUnderTest(machine=with_settings(recovery_interval_s=1e9, recovery_fast_s=1e9)),
    "rumors not passed on": MembershipUnderTest(machine=altered(selfish)),
    "rumors kept for ever": MembershipUnderTest(machine=with_part("_rumors", Hoarder)),
    "no sync after the first": MembershipUnderTest(machine=with_part("_syncs", JoinOnly)),
}
"""Mutants, by the safeguard that they lack."""

SHOWN_BY = {
    "sender by address": 8,
    "one member may speak for another": 21,
    "sequence not kept over restarts": 2,
    "suspicion too short": 2,
    "dead never retried": 34,
    "boot epoch not synced to disk": 4,
    "signature unchecked": 21,
    "revoked key accepted": 2,
    "incarnation taken from others": 21,
    "left overwritten by an old record": 4,
    "own stall ignored": 15,
    "rumors not passed on": 135,
    "no sync after the first": 13,
}
"""A seed that shows the mutant's fault; seed 1 does for the others. The test tries all seeds if it no longer does."""
