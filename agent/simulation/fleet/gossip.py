"""Gossip between simulated sites: datagrams through routers, and the connections of hidden sites with their homes."""

from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Final, NamedTuple

from agent.foundation.ids import SiteId
from agent.logic.identity.gossip_encryption import FORWARD_BYTES, FORWARDS_MAX
from agent.logic.membership.events import GossipReceived, SendGossip
from agent.logic.membership.gossip_paths import Hop
from agent.logic.membership.home_relay_selection import HomeRelaySelection
from agent.logic.site.site_events_and_effects import HomeRelaysChanged
from agent.simulation.fleet.calls import Calls, Exchange
from agent.simulation.fleet.host import Process
from agent.simulation.fleet.links import Links
from agent.simulation.fleet.scenario import PACKET_BYTES, PACKET_S, SEGMENT_BYTES
from agent.simulation.nat import PORT, SILENT_S
from agent.wire.gossip import GOSSIP, CatalogChange, GossipMessage
from agent.wire.membership_records import Address

LOOK_S, REST_S, SOCKET_TIMEOUT_S = 1.0, 0.05, 5.0
"""As in the drivers."""
GUESTS_MAX: Final = 500
"""The default of ``[relay] sites_max``."""


class _Packet(NamedTuple):
    message: GossipMessage
    size: int
    sender: Process
    target: SiteId
    target_epoch: int
    """It decrypts only at this boot of its receiver."""


@dataclass(slots=True)
class _GossipState:
    """What one process keeps for gossip besides its machine."""

    selection: HomeRelaySelection
    epochs: dict[SiteId, int] = field(default_factory=dict)
    """Boot epochs of senders that are newer than their records here."""
    stays: dict[SiteId, object] = field(default_factory=dict)
    """The attempt to connect to each chosen relay."""
    homes: dict[SiteId, Process] = field(default_factory=dict)
    guests: dict[SiteId, Process] = field(default_factory=dict)


class Gossip:
    """Stands in for ``gossip_transport``, ``home_relay_connections`` and ``agent.daemon.mesh.network``."""

    def __init__(self, links: Links, calls: Calls) -> None:
        """Start without sites."""
        self._links, self._calls, self._clock = links, calls, links.clock
        self._ways: dict[Process, _GossipState] = {}

    def started(self, process: Process) -> None:
        """Open the sockets of a new process."""
        rng = Random(self._links.rng.getrandbits(64))  # noqa: S311 - reproducible on purpose
        self._ways[process] = _GossipState(HomeRelaySelection(rng, is_metered=False))
        process.site.gossip_paths.versions = frozenset((4,))
        process.later(REST_S, self._look_regularly, process)

    def break_silent(self) -> None:
        """Have TCP give up the home connections that a cut or a power failure has silenced."""
        self._ways = {owner: ways for owner, ways in self._ways.items() if owner.is_running}
        for process, ways in self._ways.items():
            for other in (*ways.homes.values(), *ways.guests.values()):
                if not other.is_running or not self._links.passes(process.host, other.host):
                    process.later(SILENT_S + self._links.rng.random(), self._closed, process, other)

    # --- packets ---------------------------------------------------------------------------------
    def send(self, process: Process, effect: SendGossip) -> None:
        """Send a message in each way that the site's paths name."""
        site, target, message = process.site, effect.target, effect.message
        member = site.swim.members().get(target)
        epoch = max(0 if member is None else member.record.boot_epoch, self._ways[process].epochs.get(target, 0))
        packet = _Packet(message, len(GOSSIP.pack(message)) + PACKET_BYTES, process, target, epoch)
        for hop in site.gossip_paths.hops(target, effect.endpoint, message, self._clock.now):
            self._pass(process, hop, packet, 1)

    def _pass(self, process: Process, hop: Hop, packet: _Packet, count: int) -> None:
        links, host, now = self._links, process.host, self._clock.now
        process.pay(PACKET_S)
        size = packet.size + FORWARD_BYTES * (hop.site != packet.target or count > 1)
        purpose = "catalog" if isinstance(packet.message, CatalogChange) else "gossip"
        if hop.address is None:
            host.sent[purpose] += size + SEGMENT_BYTES
            ways = self._ways[process]
            other = ways.guests.get(hop.site) or ways.homes[hop.site]
            other.host.received[purpose] += size + SEGMENT_BYTES
            if links.passes(host, other.host):
                at = now + links.stream_s(host, other.host)
                self._clock.call_at(at, self._arrive, other, Hop(host.id, None), packet, count)
            return
        host.sent[purpose] += size
        receiver = links.at_address.get(hop.address.host)
        if receiver is None or receiver.id != hop.site:
            return
        receiver.received[purpose] += size
        source = Address(host.endpoint.host, PORT)
        if host.router is not None:
            source = host.router.outbound(source.host, hop.address, now, links.rng)
        if not links.passes(host, receiver) or links.rng.random() < links.plan.loss:
            return
        if receiver.router is None or receiver.router.inbound(hop.address.port, source, now):
            at = now + links.one_way_s(host, receiver)
            self._clock.call_at(at, self._arrive, receiver.process, Hop(host.id, source), packet, count)

    def _arrive(self, process: Process, by: Hop, packet: _Packet, count: int) -> None:
        if by.address is None or not process.is_full:
            process.do(PACKET_S, self._take, process, by, packet, count)

    def _take(self, process: Process, by: Hop, packet: _Packet, count: int) -> None:
        site, sender, now = process.site, packet.sender, self._clock.now
        if packet.target != site.me:
            hop = site.gossip_paths.forward_to(by.site, packet.target, now)
            if hop is not None and count < FORWARDS_MAX:
                self._pass(process, hop, packet, count + 1)
            return
        name = sender.host.id
        member = site.swim.members().get(name)
        if member is None or packet.target_epoch != process.host.boot_epoch:
            return
        if (epoch := sender.site.swim.record.boot_epoch) > member.record.boot_epoch:
            self._ways[process].epochs[name] = epoch
        site.gossip_paths.heard(name, by, packet.message, now)
        process.feed(GossipReceived(name, packet.message))

    # --- homes -----------------------------------------------------------------------------------
    def _look_regularly(self, process: Process) -> None:
        self._look(process)
        wait_s = min(LOOK_S, self._ways[process].selection.wake_at - self._clock.now)
        process.later(max(wait_s, REST_S), self._look_regularly, process)

    def _look(self, process: Process) -> None:
        site, ways = process.site, self._ways[process]
        candidates = partial(site.planner.home_candidates, site.swim.distance_s)
        chosen, homes = ways.selection.update(
            site.swim.record, site.gossip_paths, candidates, ways.homes, self._clock.now
        )
        for left in [site_id for site_id in ways.stays if site_id not in chosen]:
            del ways.stays[left]
            if (home := ways.homes.pop(left, None)) is not None:
                self._note_links(process)
                home.later(self._links.one_way_s(process.host, home.host), self._closed, home, process)
        for new in [site_id for site_id in chosen if site_id not in ways.stays]:
            ways.stays[new] = attempt = object()
            ended = partial(self._moved_in, process, new, attempt)
            exchange = Exchange(process, self._links.hosts[new], "homes", 0, self._take_guest, ended)
            self._calls.begin(exchange, SOCKET_TIMEOUT_S, is_pooled=False)
        if homes != site.swim.record.homes:
            process.feed(HomeRelaysChanged(homes))

    def _take_guest(self, home: Process, exchange: Exchange) -> None:
        guests = self._ways[home].guests
        has_room = len(guests) < GUESTS_MAX
        if has_room:
            guests[exchange.caller.host.id] = exchange.caller
            self._note_links(home)
        self._calls.answer(exchange, home if has_room else None, 0)

    def _moved_in(self, process: Process, site: SiteId, attempt: object, home: object) -> None:
        ways = self._ways[process]
        if ways.stays.get(site) is not attempt:
            if isinstance(home, Process) and site not in ways.stays:
                home.later(0.0, self._closed, home, process)
            return
        if isinstance(home, Process):
            ways.homes[site] = home
            self._note_links(process)
        else:
            del ways.stays[site]
            ways.selection.failed(site, self._clock.now)
        process.later(REST_S, self._look, process)

    def _closed(self, process: Process, other: Process) -> None:
        ways, site = self._ways[process], other.host.id
        if ways.guests.get(site) is other:
            del ways.guests[site]
        elif ways.homes.get(site) is other:
            del ways.homes[site], ways.stays[site]
            ways.selection.failed(site, self._clock.now)
            process.later(REST_S, self._look, process)
        self._note_links(process)

    def _note_links(self, process: Process) -> None:
        ways, links = self._ways[process], process.site.gossip_paths.links
        links.clear()
        links.update(ways.homes, ways.guests)
