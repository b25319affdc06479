"""Failure detection: direct probes, then indirect ones, then an accusation.

This is SWIM section 3.1 with Lifeguard's nacks and timeouts scaled by local health. A failed probe
leads to no accusation if the cause may be on this side: our send failed, our process was stalled,
the target was heard meanwhile, or nobody at all answers.

Distant members have a slower protocol period of their own, so that they neither pay for a LAN's pace nor slow it down.
"""

from collections.abc import Callable, Sequence
from functools import partial

from agent.foundation.ids import SiteId
from agent.foundation.link_limits import DIRECT_ROUND_TRIPS, link_limit_s
from agent.foundation.randomness import Rng
from agent.foundation.state_machine_interface import NEVER
from agent.logic.membership.coordinate_tracking import CoordinateTracker
from agent.logic.membership.link_measurement import LinkMeasurement
from agent.logic.membership.member import Peer
from agent.logic.membership.packet_building import PacketBuilder
from agent.logic.membership.probe_order_and_tracking import OpenProbes, Probe, ProbeOrder, Relay
from agent.logic.membership.roster import Roster
from agent.logic.membership.settings import DISTANT_PATIENCE_S, Settings
from agent.logic.membership.sync_schedule import SyncPlan
from agent.wire.gossip import Ack, Nack, PingRequest
from agent.wire.membership_records import Signed

NACK_SHARE = 0.6
"""A relay sends its nack after this share of the indirect timeout, so that it arrives in time."""
CALL_SHARE = 0.4
"""In a large cluster or over a distance, a sync with a silent member waits for this share of the indirect timeout, and
for a round trip: it needs a new connection, and most often one packet was lost."""
PING_ROUND_TRIPS, INDIRECT_ROUND_TRIPS = 1.5, 2.0
"""Allowed for in the timeouts of a direct and of an indirect probe of a member outside the LAN."""


class LocalHealth:
    """How likely it is that this site itself is at fault (Lifeguard section 4.1, 'LHA-Probe').

    A score of 0 is healthy. Failed probes whose relays sent no nack either, accusations against us,
    send errors and stalls of the process raise it; successful probes lower it. Probe intervals and
    timeouts are multiplied by ``scale``, so that a slow site accuses slowly.
    """

    def __init__(self, most: int) -> None:
        """``most`` is Lifeguard's S."""
        self.score = 0
        self._most = most

    @property
    def scale(self) -> int:
        """Factor for probe intervals and timeouts: 1 when healthy."""
        return 1 + self.score

    def change(self, delta: int) -> None:
        """Raise (worse) or lower (better) the score within its bounds."""
        self.score = min(self._most, max(0, self.score + delta))


class FailureDetector:
    """Probes members in turn and accuses those that do not answer."""

    def __init__(
        self,
        *,
        me: SiteId,
        roster: Roster,
        packets: PacketBuilder,
        syncs: SyncPlan,
        settings: Settings,
        rng: Rng,
        now: float,
        accuse: Callable[[Peer, bool, float], None],
        locations: CoordinateTracker,
        links: LinkMeasurement,
    ) -> None:
        """``accuse(peer, is_refused, now)`` is called for each probe that ends in evidence."""
        self._me, self._roster, self._packets, self._syncs = me, roster, packets, syncs
        self._settings, self._rng = settings, rng
        self._accuse, self._locations = accuse, locations
        self._lagged_at = float("-inf")
        self.health = LocalHealth(settings.health_max)
        self.order = ProbeOrder(me, rng)
        self._links = links
        self._distant_order = ProbeOrder(me, rng)
        self._distant_period_at = now
        self._open = OpenProbes(settings.probes_max)
        self.period_at = now + rng.uniform(0, settings.probe_interval_s)
        """When the next protocol period begins."""

    def wake_at(self) -> float:
        """When ``run`` is due."""
        next_at = self.period_at if self._roster.is_anybody_reachable else NEVER
        return min(next_at, self._open.wake_at)

    def run(self, now: float) -> None:
        """Start the next protocol period if it is due, and handle timeouts."""
        if self._open.wake_at <= now:
            for relay in self._open.relays_due(now):
                self._run_relay(relay, now)
            for probe in self._open.due(now):
                self._run_probe(probe, now)
            self._open.update_deadline()
        if self.period_at <= now:
            interval_s = self._settings.probe_interval_s * self.health.scale
            self.period_at = now + interval_s * self._rng.uniform(0.95, 1.05)
            unmetered = self._roster.unmetered()
            if not unmetered and self._settings.is_metered:
                unmetered = self._roster.reachable()
            target = self.order.next(self._roster.near() if self._roster.has_distant else unmetered)
            peer = None if target is None else self._roster.get(target)
            if peer is not None and peer.is_reachable and not peer.is_distant:
                self.probe(peer, now)
            if self._roster.has_distant and self._distant_period_at <= now:
                self._probe_distant(now)
            if not self._settings.is_metered:
                self._watch_metered(unmetered, now)

    def _probe_distant(self, now: float) -> None:
        """Take one turn among all members, but leave near ones out: a large LAN must not all probe its one shop."""
        self._distant_period_at = now + self._settings.distant_probe_interval_s
        target = self._distant_order.next(self._roster.unmetered())
        peer = None if target is None else self._roster.get(target)
        if peer is None or not peer.is_reachable:
            self._distant_period_at = now
        elif peer.is_distant:
            self.probe(peer, now)

    def _watch_metered(self, unmetered: Sequence[SiteId], now: float) -> None:
        """Probe the members on metered links that no other site probes, each now and then."""
        for site in self.order.watched(self._roster.metered(), unmetered):
            peer = self._roster.get(site)
            assert peer is not None, "reachable"
            heard_at = float("-inf") if peer.heard_at is None else peer.heard_at
            if max(heard_at, peer.watched_at) + self._settings.watch_interval_s <= now:
                peer.watched_at = now
                self.probe(peer, now)

    # --- probing ---------------------------------------------------------------------------------
    def probe(self, peer: Peer, now: float) -> bool:
        """Probe a member now; False if it is being probed already or too many probes are open."""
        timeout_s = peer.round_trip.timeout_s(self._settings.probe_timeout_min_s, self._settings.probe_timeout_s)
        slack_s = self._settings.probe_timeout_s if peer.is_distant else self._settings.probe_timeout_min_s
        least_s = self._limit_s(slack_s, peer, PING_ROUND_TRIPS, now)
        probe = self._open.open(peer.site, now, now + max(timeout_s * self.health.scale, least_s))
        if probe is None:
            return False
        self._ping(peer, probe.number, now, is_place_wanted=self._locations.is_wanted(peer))
        return True

    def ping_once(self, peer: Peer, now: float) -> None:
        """Ping a dead or departed member, without consequences if it does not answer."""
        self._ping(peer, self._open.number(), now)

    def _ping(self, peer: Peer, number: int, now: float, *, is_place_wanted: bool = False) -> None:
        self._links.ping_sent(peer.site, number, now)
        self._packets.ping(peer, number, now, is_place_wanted=is_place_wanted)

    def _limit_s(self, lan_limit_s: float, peer: Peer, round_trips: float, now: float) -> float:
        return link_limit_s(lan_limit_s, self._links.round_trip_s(peer, now), round_trips)

    def _run_probe(self, probe: Probe, now: float) -> None:
        peer = self._roster.get(probe.target)
        if peer is None or not peer.is_reachable:
            self._open.close(probe)
        elif probe.due_at <= now:
            if probe.stage == "direct":
                self._go_indirect(probe, peer, now)
            else:
                self._fail(probe, peer, now)
        elif probe.call_at <= now:
            self._call(probe, now)
        else:
            probe.repeat_at = NEVER
            self._ping(peer, probe.number, now)

    def _go_indirect(self, probe: Probe, peer: Peer, now: float) -> None:
        """Ask other members to ping the target, ping it once more ourselves, and try a sync over TCP."""
        probe.stage = "indirect"
        if probe.repeat_at <= now:  # otherwise the ping after a refused port is still to come
            probe.repeat_at = NEVER
        timeout_s = self._settings.indirect_timeout_s * self.health.scale
        if peer.is_distant and peer.suspicion is None:  # its own LAN may be waiting for a confirmation
            timeout_s += DISTANT_PATIENCE_S
        probe.due_at = now + self._limit_s(timeout_s, peer, INDIRECT_ROUND_TRIPS, now)
        reachable = self._roster.unmetered() or self._roster.reachable()
        count = self._settings.indirect_probes
        near = self._roster.near()
        helpers = near if len(near) > count and not peer.is_distant else reachable
        chosen = self._rng.sample(helpers, min(count + 1, len(helpers)))
        for site in [site for site in chosen if site != probe.target][:count]:
            relay = self._roster.get(site)
            if relay is not None and relay.state == "alive":
                probe.relays.add(site)
                build = partial(PingRequest, probe.number, probe.target)
                self._packets.send(relay, build, now)
        self._ping(peer, probe.number, now)
        if (self._roster.is_large or peer.is_distant) and not peer.is_relayed:
            probe.call_at = now + self._limit_s(CALL_SHARE * timeout_s, peer, 1, now)
        else:
            self._call(probe, now)
        if peer.is_distant:
            beyond = self._distant_order.beyond(probe.target, reachable)
        else:
            beyond = self.order.beyond(probe.target, near or reachable)
        if beyond is not None and (following := self._roster.get(beyond)) is not None:
            self.probe(following, now)

    def _call(self, probe: Probe, now: float) -> None:
        probe.call_at = NEVER
        self._syncs.start_with_silent(probe.target, "no answer over UDP", now)

    def _fail(self, probe: Probe, peer: Peer, now: float, *, is_refused: bool = False) -> None:
        self._open.close(probe)
        if self._is_excused(peer, now, is_refused=is_refused):
            return
        if not is_refused:
            silent = sum(self._is_nack_overdue(site, peer, now) for site in probe.relays - probe.nacks)
            self.health.change(silent if probe.relays else 1)
        was_heard = peer.heard_at is not None and peer.heard_at >= probe.sent_at
        if was_heard or (probe.has_send_failed and not probe.nacks):
            return
        self._accuse(peer, is_refused, now)

    def _is_nack_overdue(self, site: SiteId, target: Peer, now: float) -> bool:
        """Whether the link to a relay is fast enough for its nack to have come by the end of the probe."""
        relay = self._roster.get(site)
        spare_s = self._limit_s((1 - NACK_SHARE) * self._settings.indirect_timeout_s, target, INDIRECT_ROUND_TRIPS, now)
        return relay is None or self._links.round_trip_s(relay, now) < spare_s

    def _is_excused(self, peer: Peer, now: float, *, is_refused: bool) -> bool:
        """Whether its silence proves nothing: it may still be starting, or it answers over TCP."""
        if peer.heard_at is None and now < peer.excused_until + self._roster.stalled_s:
            return True
        if not is_refused and (self._roster.may_be_starting(peer, now) or self._roster.is_healing(now)):
            return True
        connecting_s = self._limit_s(0.0, peer, DIRECT_ROUND_TRIPS, now)
        called_until = peer.called_at + 2 * self._settings.sync_spacing_s
        return not is_refused and now < max(called_until, peer.settled_at) + connecting_s

    # --- answers ---------------------------------------------------------------------------------
    def ack_received(self, sender: SiteId, ack: Ack, now: float) -> None:
        """Close the probe that this ack answers; ignore acks from other sites."""
        probe = self._open.get(ack.number)
        if probe is not None and probe.target == ack.subject:
            if sender == probe.target:
                self._succeed(probe, now, is_relayed=False, coordinate=ack.coordinate)
            elif sender in probe.relays:
                self._succeed(probe, now, is_relayed=True)
            return
        relay = self._open.relay_of(ack.number)
        if relay is not None and sender == relay.subject == ack.subject:
            self._open.close_relay(relay)
            asker = self._roster.get(relay.asker)
            if asker is not None:
                self._packets.send(asker, partial(Ack, relay.asked_number, relay.subject), now)

    def _succeed(self, probe: Probe, now: float, *, is_relayed: bool, coordinate: bytes = b"") -> None:
        self._open.close(probe)
        was_healthy = self.health.score == 0
        self.health.change(-1)
        peer = self._roster.get(probe.target)
        if peer is None:
            return
        peer.coordinate = coordinate or peer.coordinate
        if not is_relayed and probe.stage == "indirect":
            # An ack after a repeated ping cannot be matched to one of them (Karn's rule).
            peer.round_trip.back_off()
        elif not is_relayed and probe.refused_at is None and probe.sent_at > self._lagged_at:
            # A round trip during a stall of this process says nothing about the distance.
            # Below 0 if a timer that fired a moment early has sent the ping.
            peer.round_trip.add(max(now - probe.sent_at, 0.0), now)
            if was_healthy:
                self._locations.measured(peer, now)
        peer.is_relayed, peer.called_at = is_relayed, float("-inf")
        if not is_relayed:
            peer.settled_at = float("-inf")
        self._roster.refresh(peer)

    def nack_received(self, sender: SiteId, nack: Nack) -> None:
        """A relay is alive but got no answer from the target either."""
        probe = self._open.get(nack.number)
        if probe is not None and sender in probe.relays:
            probe.nacks.add(sender)

    def ping_requested(self, asker: SiteId, request: PingRequest, now: float) -> None:
        """Ping ``request.subject`` for another member."""
        subject = self._roster.get(request.subject)
        if subject is None or request.subject in (self._me, asker):
            return
        nack_at = now + NACK_SHARE * self._settings.indirect_timeout_s
        drop_at = now + self._limit_s(2 * self._settings.indirect_timeout_s, subject, PING_ROUND_TRIPS, now)
        relay = self._open.relay(asker, request.number, request.subject, nack_at, drop_at)
        if relay is not None:
            self._ping(subject, relay.number, now)

    def _run_relay(self, relay: Relay, now: float) -> None:
        if relay.drop_at <= now:
            self._open.close_relay(relay)
            return
        relay.is_nacked = True
        asker, subject = self._roster.get(relay.asker), self._roster.get(relay.subject)
        if asker is None or subject is None:
            return
        evidence: tuple[Signed, ...] = ()
        if subject.suspicion is not None:
            # A member that still probes a suspect or dead one may lack the evidence.
            evidence = subject.suspicion.evidence(self._settings.accusers_needed)
        self._packets.send(asker, partial(Nack, relay.asked_number), now, evidence)

    # --- other evidence --------------------------------------------------------------------------
    def port_refused(self, peer: Peer, now: float) -> None:
        """The target's port is closed: accuse it if that repeats, or if another member saw it too."""
        suspicion = peer.suspicion
        if suspicion is not None and self._me in suspicion.accusers:
            return
        probe = self._open.probe_of(peer.site)
        is_confirmed = suspicion is not None and suspicion.refused > 0
        if is_confirmed and not self._is_excused(peer, now, is_refused=True):
            if probe is not None:
                self._open.close(probe)
            self._accuse(peer, True, now)
            return
        if probe is None:
            if not self.probe(peer, now):
                return
            probe = self._open.probe_of(peer.site)
            assert probe is not None, "just opened"
        retry_s = self._settings.refused_retry_s
        if probe.refused_at is None:
            probe.refused_at, probe.repeat_at = now, now + retry_s
            self._open.wake_by(probe.repeat_at)
        elif now >= probe.refused_at + retry_s:
            self._fail(probe, peer, now, is_refused=True)

    def send_failed(self, target: SiteId) -> None:
        """Our operating system refused to send, which lowers our own health."""
        probe = self._open.probe_of(target)
        if probe is None or not probe.has_send_failed:
            self.health.change(1)
        if probe is not None:
            probe.has_send_failed = True

    def sync_ended(self, peer: Peer, now: float, *, succeeded: bool) -> None:
        """A sync over TCP has ended; if it succeeded although UDP does not get through, the member is alive."""
        probe = self._open.probe_of(peer.site)
        is_waiting = probe is not None and probe.stage == "indirect"
        is_mine = peer.suspicion is not None and self._me in peer.suspicion.accusers
        if not succeeded:
            peer.called_at = float("-inf")
        elif is_waiting or is_mine or peer.is_relayed:
            peer.called_at, peer.is_relayed = now, True
            self._roster.refresh(peer)
            if probe is not None and is_waiting:
                self._open.close(probe)

    def drop_probes(self) -> None:
        """Drop all open probes: nobody answered for a while, so they prove nothing."""
        self._open.clear()

    def lagged(self, now: float) -> None:
        """Our process was stalled: give open probes more time."""
        self._lagged_at = now
        self._open.hold(now + self._settings.probe_timeout_s)
        self.period_at = max(self.period_at, now)
