"""Network coordinates of this site and its members, and the distance to each.

Coordinates must cost little traffic: a record that spreads as a rumor costs every site a dozen
packets, so a changed coordinate alone never starts one. While this site moves, its acks carry the
current coordinate; an ack also carries it if the other site asks because it knows none. After a
notable move, a new record spreads with state syncs only. Once the place is found, nothing more is
sent.
"""

from agent.foundation.ids import SiteId
from agent.foundation.randomness import Rng
from agent.logic.membership.coordinates import Coordinate, Position
from agent.logic.membership.events import RecordChanged, RememberCoordinate, SwimEffect
from agent.logic.membership.member import Peer
from agent.logic.membership.own_record import OwnRecord
from agent.logic.membership.settings import Settings

FRESH_S = 900.0
"""Age up to which a measured round trip is used. In clusters of more than 1,000 sites, members are
probed less often, and a settled coordinate is as good."""
NOTABLE_S = 0.002
NOTABLE_SHARE = 0.1
"""A move is notable if it exceeds ``NOTABLE_S`` and this share of the usual round trip. Less
changes no choice of a site, and on a LAN it is only noise."""
FIRST_AFTER_PERIODS = 8
"""Protocol periods until the first record with a coordinate; each next one waits twice as long."""
PUBLISH_S_MAX = 600.0
"""Upper limit of the wait before new coordinates are published.

In a large cluster the limit is ``OwnRecord.minor_pause_s``, and is reached sooner.
"""
REMEMBER_S = 60.0
"""Least time between two writes of this site's coordinate to disk; the first is written once it is
known."""
ERROR_USABLE = 1.0
"""With a relative error of 1 or more, a coordinate is useless for estimates."""


class CoordinateTracker:
    """Keeps this site's coordinate up to date by measured round trips, and announces it sparingly."""

    def __init__(
        self, *, me: SiteId, own: OwnRecord, settings: Settings, rng: Rng, out: list[SwimEffect], now: float
    ) -> None:
        """Start at the coordinate of the own record; effects are appended to ``out``."""
        self._me, self._own, self._out = me, own, out
        self._remembered = Coordinate.unpack(own.record.coordinate)
        self._position = Position(rng, self._remembered)
        self._usual_round_trip_s = 0.0
        self._publish_wait_s = FIRST_AFTER_PERIODS * settings.probe_interval_s
        self._publish_at = now + self._publish_wait_s
        self._remember_at = now + REMEMBER_S
        self._packed = self._position.coordinate.pack()

    @property
    def coordinate(self) -> Coordinate:
        """This site's coordinate."""
        return self._position.coordinate

    def is_wanted(self, peer: Peer) -> bool:
        """Whether the next ping should ask ``peer`` for its coordinate, because the known one is missing or vague.

        Afterwards records keep it up to date, and acks while the member still moves.
        """
        return Coordinate.is_vague(peer.coordinate)

    def for_ack(self, *, is_wanted: bool) -> bytes:
        """The coordinate to send in an ack: empty if nobody asked and our record is accurate enough."""
        return self._packed if is_wanted or self._has_moved(self._in_record()) else b""

    def measured(self, peer: Peer, now: float) -> None:
        """Use a clean round trip to ``peer``: update our coordinate, and announce it if it moved notably."""
        other = Coordinate.unpack(peer.coordinate)
        trip_s = peer.round_trip.filtered_s
        if other is None or trip_s is None or not self._position.observe(peer.site, other, trip_s):
            return
        self._usual_round_trip_s += (trip_s - self._usual_round_trip_s) / min(self._position.samples, 16)
        self._packed = self._position.coordinate.pack()
        pause_s = self._own.minor_pause_s
        is_due = now >= self._publish_at and not (pause_s and Coordinate.is_vague(self._packed))
        if is_due and self._has_moved(self._in_record()):
            wait_s = max(2 * self._publish_wait_s, pause_s / 4)
            self._publish_wait_s = min(wait_s, max(PUBLISH_S_MAX, pause_s))
            self._publish_at = now + self._publish_wait_s
            if self._own.move(self._packed, now):
                self._out.append(RecordChanged(self._me, self._own.record))
        is_first = self._remembered is None and not Coordinate.is_vague(self._packed)
        if is_first or (now >= self._remember_at and self._has_moved(self._remembered)):
            self._remember_at = now + REMEMBER_S
            self._remembered = self._position.coordinate
            self._out.append(RememberCoordinate(self._packed))

    def distance_s(self, peer: Peer, now: float) -> float | None:
        """The round trip to ``peer``: measured if recent, else estimated, else None."""
        # The smoothed round trip would keep one late ack, such as that of a starting site, for dozens of probes.
        measured_s = peer.round_trip.filtered_s
        if now - peer.round_trip.measured_at <= FRESH_S:
            return measured_s
        estimated_s = self.estimated_s(peer)
        return estimated_s if estimated_s is not None else measured_s

    def estimated_s(self, peer: Peer) -> float | None:
        """The round trip to ``peer`` by coordinates alone; None if one of them is too inaccurate."""
        mine = self._position.coordinate
        theirs = Coordinate.unpack(peer.coordinate)
        if theirs is None or max(mine.error, theirs.error) >= ERROR_USABLE:
            return None
        return mine.distance_s(theirs)

    def _in_record(self) -> Coordinate | None:
        """The coordinate in our current record."""
        return Coordinate.unpack(self._own.record.coordinate)

    def _has_moved(self, since: Coordinate | None) -> bool:
        if since is None:
            return True
        notable_s = max(NOTABLE_S, NOTABLE_SHARE * self._usual_round_trip_s)
        return self._position.coordinate.moved_s(since) >= notable_s
