"""Fills gossip packets: first what this receiver must know, then rumors.

Every message tells its receiver about accusations against it (Lifeguard section 4.3, 'LHA-Buddy'),
so that a suspect learns from anybody who contacts it that it must refute. Our own record goes along
if the receiver may lack it.
"""

import zlib
from collections.abc import Callable
from functools import partial

from agent.foundation.ids import SiteId
from agent.foundation.randomness import Rng
from agent.logic.membership.events import RecordChanged, SendGossip, SwimEffect
from agent.logic.membership.member import Peer
from agent.logic.membership.own_record import OwnRecord
from agent.logic.membership.roster import Roster, weight_of
from agent.logic.membership.rumors import BUDGET_BYTES, PER_PACKET_MAX, Rumors, wire_bytes
from agent.logic.membership.settings import Settings
from agent.wire.gossip import Gossip, GossipMessage, Ping
from agent.wire.membership_records import LOAD_PERCENT_MAX, Signed, Vitals

Build = Callable[[tuple[Signed, ...]], GossipMessage]

INTRODUCE_FOR_S = 10.0
"""For this long after a start, the first message to each member carries our record; by then rumors have spread it."""
CROWDED_RUMORS, CROWDED_SENT_MAX, CROWDED_S = 16, 3, 10.0
"""If over ``CROWDED_RUMORS`` rumors wait in a large cluster, each is sent at most ``CROWDED_SENT_MAX`` times.

This limit holds for ``CROWDED_S``. A state sync, by contrast, brings each statement only once.
"""


def fitting(statements: list[Signed]) -> list[Signed]:
    """The statements that fit into one packet, in order; one that is too long is left out, the others stay."""
    room = BUDGET_BYTES
    chosen: list[Signed] = []
    for signed in statements:
        if (size := wire_bytes(signed)) <= room and len(chosen) < PER_PACKET_MAX:
            room -= size
            chosen.append(signed)
    return chosen


def _check_of(vitals: Vitals) -> int:
    return zlib.crc32(vitals.catalog, vitals.view)


class PacketBuilder:
    """Makes ``SendGossip`` effects."""

    def __init__(
        self,
        *,
        me: SiteId,
        own: OwnRecord,
        roster: Roster,
        rumors: Rumors,
        settings: Settings,
        out: list[SwimEffect],
        now: float,
    ) -> None:
        """Effects are appended to ``out``."""
        self._me, self._own, self._roster, self._rumors = me, own, roster, rumors
        self._settings, self._out, self._started_at = settings, out, now
        self.is_isolated = False
        self._sites, self._transmissions = 0, 0
        self._crowded_until = float("-inf")

    def vitals(self) -> Vitals:
        """This site's load and digests."""
        own = self._own
        view = (self._roster.digest + weight_of(own.record)) % 2**32
        return Vitals(min(round(100 * own.load), LOAD_PERCENT_MAX), own.catalog, view)

    def ping(self, peer: Peer, number: int, now: float, *, is_place_wanted: bool = False) -> None:
        """Send a ping."""
        check = _check_of(self.vitals())
        self.send(peer, partial(Ping, number, is_place_wanted=is_place_wanted, check=check), now)

    def vitals_for(self, ping: Ping) -> Vitals | None:
        """The vitals to answer with; None if the sender of the ping can infer them, or cannot read them."""
        vitals = self.vitals()
        is_implied = not vitals.load_percent and ping.check == _check_of(vitals)
        return None if is_implied or ping.check is None else vitals

    def send(self, peer: Peer, build: Build, now: float, extra: tuple[Signed, ...] = ()) -> None:
        """Send a message with our statements for this receiver, then ``extra``, then rumors, as far as they fit."""
        first = self._first(peer, now)
        if extra or len(first) > 1:
            first = fitting([*first, *(signed for signed in extra if signed not in first)])
        if (sites := self._roster.sites) != self._sites:
            self._sites, self._transmissions = sites, self._settings.transmissions(sites)
        if self._rumors.waiting > CROWDED_RUMORS and self._roster.is_large:
            self._crowded_until = now + CROWDED_S
        if now >= self._crowded_until:
            statements = self._rumors.take(first, self._transmissions)
        elif peer.state == "alive":
            statements = self._rumors.take(first, CROWDED_SENT_MAX)
        else:
            statements = tuple(first)  # the few transmissions must reach somebody
        self._out.append(SendGossip(peer.site, peer.record.endpoint, build(statements)))

    def send_statements(self, peer: Peer, statements: tuple[Signed, ...]) -> None:
        """Send exactly these statements."""
        self._out.append(SendGossip(peer.site, peer.record.endpoint, Gossip(statements)))

    def spread_own(self) -> None:
        """Spread our new record as a rumor."""
        self._rumors.put((self._me, self._me), self._own.signed)
        self._out.append(RecordChanged(self._me, self._own.record))

    def burst(self, rng: Rng) -> None:
        """Send our record directly to many members, because it cannot wait for gossip."""
        reachable = self._roster.reachable()
        for site in rng.sample(reachable, min(self._settings.burst, len(reachable))):
            if (peer := self._roster.get(site)) is not None:
                self.send_statements(peer, (self._own.signed,))

    def _first(self, peer: Peer, now: float) -> list[Signed]:
        first = []
        is_new = peer.heard_at is None and now - self._started_at < INTRODUCE_FOR_S
        is_new = is_new or self._roster.may_be_starting(peer, now)
        if is_new or peer.state != "alive" or self.is_isolated:
            first.append(self._own.signed)
        suspicion = peer.suspicion
        # While we are isolated, our own accusations prove nothing about others.
        if suspicion is not None and not (self.is_isolated and self._roster.is_only_accused_by_me(peer)):
            evidence = suspicion.accusers.get(self._me) or next(iter(suspicion.accusers.values()))
            first.append(evidence.signed)
        return first
