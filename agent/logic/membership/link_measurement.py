"""Measures the time that packets spend in the network: to each member, and on this site's own link.

``round_trip`` tells how soon a member answers. Here the time in which a ping or its ack waited for a busy process does
not count, and an ack counts even after its probe has timed out, or a slow link would never be measured.

A site's own link is the way to its nearest member. A slow one is announced in the site's record, so that members allow
for it before they have measured it.
"""

from collections import OrderedDict
from typing import Final

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.foundation.link_limits import DISTANT_S, ROUND_TRIP_S_MAX
from agent.logic.membership.events import LocalChanged
from agent.logic.membership.member import Peer
from agent.logic.membership.member_addresses import is_hidden
from agent.logic.membership.own_record import OwnRecord
from agent.logic.membership.roster import Roster
from agent.logic.membership.settings import Settings
from agent.wire.gossip import Ack

SAMPLES: Final = 5
"""A link is judged by the fastest of so many round trips, because queues only ever add time."""
LARGE_FLEET_SAMPLES: Final = 2
"""In a large fleet so many show that a member is distant: samples are rare there, and one wrong pair does no harm."""
LIMIT_SAMPLES: Final = 2
"""Time limits follow the fastest of so many round trips, so they grow quickly, but not for one late ack."""
FRESH_S: Final = 60.0
"""For so long a sample outweighs what the two records announce."""
ANNOUNCED_S_MIN: Final = 0.15
"""A faster link is not announced: the limits of a LAN suffice for it, and a new record costs every site traffic."""
ANNOUNCED_FACTOR: Final = 1.5
"""An announced round trip is replaced when it is wrong by this factor."""
PINGS_MAX: Final = 256
"""Unanswered pings that are remembered: four times the probes that can be open."""


class _SentPing(Struct):
    sent_at: float
    is_repeated: bool


class LinkMeasurement:
    """The round trips of one site's links."""

    def __init__(self, own: OwnRecord, roster: Roster, settings: Settings) -> None:
        """Start without measurements; until a member is measured, it counts as near."""
        self._own, self._roster, self._settings = own, roster, settings
        self._pings: OrderedDict[tuple[SiteId, int], _SentPing] = OrderedDict()
        self._nearest: Peer | None = None
        self._announced_s = 0.0

    @property
    def own_link_s(self) -> float | None:
        """The round trip to the nearest member; None if none is measured."""
        return None if self._nearest is None or not self._nearest.is_reachable else _fastest_s(self._nearest)

    def round_trip_s(self, peer: Peer, now: float) -> float:
        """Return the round trip for which time limits with this member must allow."""
        if self._settings.has_fixed_timeouts:
            return 0.0
        if len(peer.link_samples) >= LIMIT_SAMPLES:
            return self._estimate_s(peer, now)
        # A slow link takes many seconds to be announced, and a LAN's limits would declare members dead meanwhile.
        # A member that is not measured yet is at least as far away as the nearest one.
        return max(self._estimate_s(peer, now), self.own_link_s or 0.0)

    def _estimate_s(self, peer: Peer, now: float) -> float:
        announced_s = self._announced_s + peer.record.link_ms / 1000
        if len(peer.link_samples) < LIMIT_SAMPLES:
            return announced_s
        measured_s = min(peer.link_samples[-LIMIT_SAMPLES:])
        return measured_s if now < peer.link_measured_at + FRESH_S else max(measured_s, announced_s)

    def ping_sent(self, site: SiteId, number: int, now: float) -> None:
        """Remember a ping until its ack comes."""
        self._pings[site, number] = _SentPing(now, is_repeated=(site, number) in self._pings)
        if len(self._pings) > PINGS_MAX:
            self._pings.popitem(last=False)

    def lagged(self) -> None:
        """This process was stalled, so the pings under way may have left late."""
        self._pings.clear()

    def ack_received(self, peer: Peer, ack: Ack, waited_s: float, now: float) -> Peer | None:
        """Take a sample from a member's own ack, which has waited here for ``waited_s``.

        Returns:
            The nearest member, if it is to be probed now because this site's link seems to have changed.
        """
        ping = self._pings.get((peer.site, ack.number))
        if ping is None:
            return None
        sample_s = min(max(now - ping.sent_at - waited_s - ack.waited_ms / 1000, 0.0), ROUND_TRIP_S_MAX)
        if not ping.is_repeated:
            del self._pings[peer.site, ack.number]
        elif sample_s <= self._estimate_s(peer, now):
            # It may answer the first ping, so it is only a lower bound. The ack of the second one is still awaited.
            return None
        if ping.sent_at < peer.link_measured_at:
            # One stall of the member or of a home delays all pings that are under way, so they count as one sample.
            peer.link_samples = (*peer.link_samples[:-1], sample_s)
        else:
            peer.link_samples = (*peer.link_samples, sample_s)[-SAMPLES:]
            peer.link_measured_at = now
        if self._settings.distant_probe_interval_s:
            has_enough = len(peer.link_samples) >= (LARGE_FLEET_SAMPLES if self._roster.is_large else SAMPLES)
            self._roster.set_distant(peer, is_distant=has_enough and _fastest_s(peer) >= DISTANT_S)
        return self._follow_own_link(peer, sample_s, now)

    def _follow_own_link(self, measured: Peer, sample_s: float, now: float) -> Peer | None:
        nearest = self._nearest = self._find_nearest(measured)
        if nearest is None or self._settings.has_fixed_timeouts:
            return None
        link_s = _fastest_s(nearest)
        if len(nearest.link_samples) == SAMPLES and self._contradicts_record(link_s):
            self._announced_s = link_s if link_s >= ANNOUNCED_S_MIN else 0.0
            self._own.change(LocalChanged(link_ms=round(1000 * self._announced_s)), now)
        is_costly = self._settings.is_metered or nearest.record.is_metered
        is_outdated = now >= nearest.link_measured_at + FRESH_S and not is_costly
        return nearest if self._contradicts_record(sample_s) and (nearest is measured or is_outdated) else None

    def _find_nearest(self, measured: Peer) -> Peer | None:
        candidates = [measured]
        if self._nearest is not None:
            is_still_valid = self._shows_own_link(self._nearest)
            candidates = [self._nearest, measured] if is_still_valid else list(self._roster.peers())
        return min(filter(self._shows_own_link, candidates), key=_fastest_s, default=None)

    def _shows_own_link(self, peer: Peer) -> bool:
        """Two hidden sites may share one router, so the way between them says nothing about its link."""
        is_measured = bool(peer.link_samples) and peer.is_reachable and self._roster.get(peer.site) is peer
        return is_measured and not (is_hidden(peer.record) and is_hidden(self._own.record))

    def _contradicts_record(self, round_trip_s: float) -> bool:
        if not self._announced_s:
            return round_trip_s >= ANNOUNCED_S_MIN
        return not self._announced_s / ANNOUNCED_FACTOR < round_trip_s < self._announced_s * ANNOUNCED_FACTOR


def _fastest_s(peer: Peer) -> float:
    return min(peer.link_samples)
