"""The membership simulation with NAT: hubs at public addresses, and shops behind routers.

Each site also runs the machines that decide about paths: ``GossipPaths``, ``HomeRelaySelection``,
``InboundReachability`` and ``ConnectionPlanner``. This world stands in for their drivers (``gossip_transport``,
``home_relay_connections``, ``dialer`` and ``agent.daemon.mesh.network``). It has IPv4 only, and punches no holes.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from random import Random
from typing import Any, NamedTuple

from agent.foundation.ids import SiteId, short
from agent.foundation.private_addresses import is_private
from agent.foundation.state_machine_interface import NEVER
from agent.logic.identity.claims import Claims
from agent.logic.identity.gossip_encryption import FORWARD_BYTES, FORWARDS_MAX
from agent.logic.membership.events import (
    IsolationChanged,
    LocalChanged,
    MemberChanged,
    PortRefused,
    SendFailed,
    SendGossip,
    SwimEffect,
    SyncEnded,
    SyncWith,
)
from agent.logic.membership.gossip_paths import GossipPaths, Hop
from agent.logic.membership.home_relay_selection import HomeRelaySelection
from agent.logic.site.mesh.connection_planning import ConnectionPath, ConnectionPlanner
from agent.logic.site.mesh.inbound_reachability import InboundReachability
from agent.logic.site.mesh.peer_candidate_addresses import HELLO_RETRY
from agent.logic.site.site_events_and_effects import CallEnded, Then
from agent.simulation.membership_encrypted_world import Datagram, SealedWorld
from agent.simulation.membership_world import IP_UDP_BYTES, SYNC_TIMEOUT_S, MembershipSite
from agent.simulation.nat import PORT, ConnectionEnd, Router
from agent.wire.gossip import GOSSIP, GossipMessage
from agent.wire.membership_records import Address, Endpoint, Feature, InboundBlock, SiteRecord
from agent.wire.mesh_calls import DialedBack

LOOK_S, REST_S, HEARTBEAT_S, CONNECT_TIMEOUT_S, HEAD_START_S = 1.0, 0.05, 24.0, 5.0, 0.25
"""As in the drivers."""
HOME_ROUND_TRIPS, DETOUR_ROUND_TRIPS = 3, 7
SEGMENT_BYTES = 130
"""Headers of WebSocket, TLS, TCP and IP, and the acknowledgement."""
ATTACKER = Address("192.0.2.66", PORT)
_PING, _PONG = "ping", "pong"


class _Packet(NamedTuple):
    """A sealed packet, with the header for forwarding."""

    sealed: bytes
    target: SiteId
    by: SiteId
    passed: int
    """Sites that have had it."""


class _Udp(NamedTuple):
    packet: _Packet
    source: Address
    to: Address
    meant: SiteId


class _Refusal(NamedTuple):
    """ICMP "port unreachable"."""

    to: Address
    meant: SiteId


@dataclass(slots=True)
class SiteNetwork:
    """What one process of a site knows and holds besides membership."""

    paths: GossipPaths
    planner: ConnectionPlanner
    selection: HomeRelaySelection
    inbound: InboundReachability
    stays: dict[SiteId, object] = field(default_factory=dict)
    """The attempt to connect to each chosen relay."""
    homes: dict[SiteId, ConnectionEnd] = field(default_factory=dict)
    guests: dict[SiteId, ConnectionEnd] = field(default_factory=dict)
    look_at: float = NEVER


class NatWorld(SealedWorld):
    """Sites with addresses of the form ``ROUTER/PRIVATE ADDRESS`` are behind one of ``routers``."""

    paths_class: Callable[..., GossipPaths] = GossipPaths
    """Tests replace it by mutants."""

    def __init__(self, **arguments: Any) -> None:
        """As ``SealedWorld``."""
        super().__init__(**arguments)
        self.routers: dict[str, Router] = {}
        self.networks: dict[SiteId, SiteNetwork] = {}
        """Of the running sites."""
        self.without_udp: set[SiteId] = set()
        """Sites whose own firewall drops datagrams."""
        self.guests_max: dict[SiteId, int] = {}
        self.abroad: set[SiteId] = set()
        """Sites in another jurisdiction, which may not relay connections between the others."""
        self.forwarded = Counter[SiteId]()
        self.alarms: list[tuple[float, SiteId, SiteId]] = []
        """Time, observer and subject of each suspicion; a site that feels isolated is its own subject."""
        self._names: dict[str, SiteId] = {}
        self._lans: dict[str, str] = {}
        """Router names by public address."""

    # --- life ------------------------------------------------------------------------------------
    def add_router(self, **kind: bool) -> str:
        """Add a router; returns its name. ``kind``: see ``Router``."""
        name = f"lan{len(self.routers)}"
        self.routers[name] = Router("", **kind)  # type: ignore[arg-type]
        self.renumber(name)
        return name

    def renumber(self, lan: str) -> None:
        """Give a router a new public address, which the sites behind it do not notice."""
        router, number = self.routers[lan], len(self._lans)
        router.host = f"198.18.{number >> 8}.{number & 255}"
        self._lans[router.host] = lan
        router.forget()
        for me in self.networks:
            if self.lan(me) == lan:
                self.break_connections(me, is_silent=False)

    def break_connections(self, me: SiteId, *, is_silent: bool) -> None:
        """Break a site's home connections. Its next segment is dropped if ``is_silent``, and else reset."""
        network = self.networks[me]
        for end in (*network.homes.values(), *network.guests.values()):
            end.other.is_cut = True
            end.is_cut, end.is_reset = is_silent, not is_silent

    def lan(self, me: SiteId) -> str:
        """The name of a site's router; empty for a hub."""
        return self.addresses[me].rpartition("/")[0]

    def move(self, me: SiteId, host: str) -> None:
        """As ``SealedWorld``; the DNS name of a hub follows at once."""
        super().move(me, host)
        if (network := self.networks.get(me)) is not None:
            self.break_connections(me, is_silent=True)
            for end in (*network.homes.values(), *network.guests.values()):
                end.end()
            network.inbound.network_changed(self.local(self.sites[me]))
            network.planner.forget()
            network.selection.retry_now()

    def _claims(self, site: SiteId) -> Claims:
        place = "DE" if site in self.abroad else "FR"
        return Claims(bytes(32), short(site), "region", "edge", place, (), bytes(32))

    def _first_record(self, site: MembershipSite) -> SiteRecord:
        name = f"{short(site.id)}.example"
        self._names[name] = site.id
        return replace(
            super()._first_record(site),
            features=int(Feature.ONE_PORT | Feature.DIGESTS | (0 if site.is_metered else Feature.RELAY)),
            addresses=() if self.lan(site.id) else (Address(name, PORT),),
        )

    def _started(self, site: MembershipSite) -> None:
        super()._started(site)
        swim, rng = self.swim(site.id), Random(self.rng.getrandbits(64))  # noqa: S311 - reproducible on purpose
        paths = self.paths_class(lambda: swim.record, swim.members())
        paths.versions = frozenset((4,))
        planner = ConnectionPlanner(lambda: swim.record, swim.members(), self._claims)
        inbound = InboundReachability(
            swim, rng, partial(self._ask_to_dial_back, site), partial(self._closed, site), planner.is_public
        )
        inbound.ports_opened(self.local(site))
        selection = HomeRelaySelection(rng, is_metered=site.is_metered)
        self.networks[site.id] = SiteNetwork(paths, planner, selection, inbound)
        self._look_soon(site, REST_S)
        self._later(site, HELLO_RETRY.max_s, self._call_seeds, site)

    def _call_seeds(self, site: MembershipSite) -> None:
        """Sync with the hubs that are gone, as discovery does with seeds and the peer book."""
        for member in list(self.swim(site.id).members().values()):
            if member.state != "alive" and not self.lan(member.site):
                self._dial(site, SyncWith(member.site, member.record.endpoint, "seed"))
        self._later(site, HELLO_RETRY.max_s * self.rng.uniform(0.7, 1.0), self._call_seeds, site)

    def _stop(self, site: MembershipSite) -> None:
        super()._stop(site)
        if (network := self.networks.pop(site.id, None)) is not None:
            for end in (*network.homes.values(), *network.guests.values()):
                end.is_open = False
                if not site.is_off:
                    end.close()

    def _carry_out(self, site: MembershipSite, effect: SwimEffect) -> None:
        if isinstance(effect, MemberChanged):
            self._look_soon(site, REST_S)
            if effect.after == "alive" and not self.lan(effect.site):
                self._later(site, 0.0, self._met, site)
            elif effect.after == "suspect":
                self.alarms.append((self.now, site.id, effect.site))
        elif isinstance(effect, IsolationChanged) and effect.is_isolated:
            self.alarms.append((self.now, site.id, site.id))
        super()._carry_out(site, effect)

    def _later(self, site: MembershipSite, after_s: float, action: Callable[..., None], *arguments: object) -> None:
        """Have this process of the site do something, once it is not stopped."""
        network = self.networks[site.id]

        def act() -> None:
            if until := self.network.paused_until(site.id):
                self.network.call_at(until, act)
            elif self.networks.get(site.id) is network:
                action(*arguments)

        self.network.call_at(self.now + after_s, act)

    # --- gossip ----------------------------------------------------------------------------------
    def post_as(self, me: SiteId, target: SiteId, message: GossipMessage) -> None:
        """As ``SealedWorld``."""
        self._send(self.sites[me], SendGossip(target, self.sites[target].endpoint, message))

    def _send(self, site: MembershipSite, effect: SendGossip) -> None:
        paths, target = self.networks[site.id].paths, effect.target
        body = GOSSIP.pack(effect.message)
        for hop in paths.hops(target, effect.endpoint, effect.message, self.local(site)):
            if (sealed := self._seal(site, target, body)) is not None:
                self.captured.append((site.id, target, Datagram(sealed, target)))
                self._pass(site, hop, _Packet(sealed, target, site.id, 1))

    def _pass(self, site: MembershipSite, hop: Hop, packet: _Packet) -> None:
        network = self.networks[site.id]
        is_wrapped = hop.site != packet.target or packet.passed > 1
        size = len(packet.sealed) + FORWARD_BYTES * is_wrapped
        if hop.address is None:
            end = network.guests.get(hop.site) or network.homes[hop.site]
            self._count(site.id, hop.site, size + SEGMENT_BYTES)
            end.send(packet)
        elif not site.has_dead_uplink:
            self._count(site.id, hop.site, size + IP_UDP_BYTES)
            self._post(site.id, hop.site, hop.address, packet)
        elif not network.paths.links:
            self._later(site, 0.0, self.step, site.id, SendFailed(packet.target))

    def _count(self, source: SiteId, target: SiteId, size: int) -> None:
        self.sites[source].bytes_sent += size
        self.sites[target].bytes_received += size

    def _post(self, me: SiteId, meant: SiteId, to: Address, packet: _Packet) -> None:
        """Route a datagram."""
        lan, source = self.lan(me), Address(self.sites[me].endpoint.host, PORT)
        if me in self.without_udp:
            return
        if is_private(to.host):
            owner = self.hosts.get(f"{lan}/{to.host}")
            # Some other machine has each address of a LAN.
            is_refused = bool(lan) and owner is None
        else:
            if lan:
                if not self.routers[lan].passes_udp:
                    return
                source = self.routers[lan].outbound(source.host, to, self.now, self.rng)
            owner, is_refused = self.hosts.get(to.host), False
            if (far := self._lans.get(to.host)) is not None:
                router = self.routers[far]
                private = router.host == to.host and router.inbound(to.port, source, self.now)
                owner = self.hosts.get(f"{far}/{private}")
                is_refused = not private and router.is_refusing
        if is_refused:
            self.network.post(me, me, _Refusal(to, meant))
        elif owner is not None and owner not in self.without_udp:
            self.network.post(me, owner, _Udp(packet, source, to, meant))

    def _deliver(self, source: SiteId, target: SiteId, payload: object) -> None:
        site, network = self.sites[target], self.networks.get(target)
        if isinstance(payload, _Udp) and network is None and not site.is_off:
            self.network.post(target, source, _Refusal(payload.to, payload.meant))
        elif network is None:
            return
        elif isinstance(payload, _Refusal):
            if network.paths.is_its_port(payload.meant, payload.to, self.local(site)):
                self.step(target, PortRefused(payload.meant))
        elif isinstance(payload, Datagram):
            self._take(site, _Packet(payload.packet, target, source, 1), ATTACKER)
        elif isinstance(payload, _Udp) and payload.meant == target:  # else it does not decrypt
            self._take(site, payload.packet, payload.source)

    def _take(self, site: MembershipSite, packet: _Packet, source: Address | None) -> None:
        """Forward or open a packet; ``source`` is None on a home connection."""
        paths, now = self.networks[site.id].paths, self.local(site)
        if packet.target != site.id:
            is_known = all(self._public_of(site, site_id) for site_id in (packet.by, packet.target))
            hop = paths.forward_to(packet.by, packet.target, now) if is_known else None
            if hop is not None and packet.passed < FORWARDS_MAX:
                self.forwarded[site.id] += 1
                self._pass(site, hop, packet._replace(by=site.id, passed=packet.passed + 1))
        elif (heard := self._hear(site, packet.by, packet.sealed)) is not None:
            by = heard.sender if source == ATTACKER else packet.by
            paths.heard(heard.sender, Hop(by, source), heard.message, now)
            self.step(site.id, heard)

    # --- connections -----------------------------------------------------------------------------
    def _passes(self, one: SiteId, other: SiteId) -> bool:
        """Whether TCP segments get through between two machines."""
        ends = self.sites[one], self.sites[other]
        is_down = any(site.is_off or site.has_dead_uplink for site in ends)
        return not is_down and self.network.is_connected(one, other)

    def _listener(self, me: SiteId, target: SiteId, *, is_test: bool = False) -> Address | None:
        """The address at which a direct connection reaches a member's machine."""
        if me not in self.networks or not self._passes(me, target):
            return None
        for address in self.networks[me].planner.addresses(target, is_test=is_test):
            host = self.addresses[self._names[address.host]] if address.host in self._names else address.host
            if self.hosts.get(f"{self.lan(me)}/{host}" if is_private(host) else host) == target:
                return Address(host, PORT)
        return None

    def _is_answering(self, me: SiteId) -> bool:
        return me in self.networks and not self.network.paused_until(me)

    def _connect(self, me: SiteId, target: SiteId, *, is_test: bool = False) -> bool:
        """Make a direct connection."""
        address = self._listener(me, target, is_test=is_test)
        if address is None or not self._is_answering(target):
            return False
        self.networks[me].paths.connected(target, address)
        return me not in self.revoked[target] and target not in self.revoked[me]

    def _works(self, me: SiteId, target: SiteId, way: ConnectionPath) -> bool:
        via = way.via
        if via is None:
            return self._connect(me, target)
        if via != me and not self._connect(me, via):
            return False
        if way.kind == "relayed":
            return self._find_way(via, target, may_relay=False) is not None
        end = self.networks[via].guests.get(target)
        is_told = end is not None and not end.is_cut and end.other.is_open
        return is_told and self._passes(via, target) and self._connect(target, me)

    def _find_way(self, me: SiteId, target: SiteId, *, may_relay: bool = True) -> float | None:
        """Try the planned ways to a member; returns how much longer than a direct connection that takes."""
        network, now = self.networks[me], self.local(self.sites[me])
        if target not in network.planner.members:
            return None
        ways = network.planner.ways(
            target, now, is_guest=target in network.guests, may_detour=False, may_relay=may_relay
        )
        for place, way in enumerate(ways):
            if self._works(me, target, way):
                network.planner.worked(target, way, now)
                detour_s = 2 * DETOUR_ROUND_TRIPS * self.network.one_way_s(me, target)
                return place * HEAD_START_S + (0.0 if way.via is None else detour_s)
        network.planner.failed(target)
        return None

    def _dial(self, site: MembershipSite, effect: SyncWith) -> None:
        if (after_s := self._find_way(site.id, effect.site)) is not None:
            self._start_sync(site, effect.site, after_s)
            return
        is_refused = effect.site not in self.networks and self._listener(site.id, effect.site)
        end = SyncEnded(effect.site, succeeded=False)
        self._later(site, 0.0 if is_refused else SYNC_TIMEOUT_S, self.step, site.id, end)

    # --- whether a site is hidden ----------------------------------------------------------------
    def _met(self, site: MembershipSite) -> None:
        self.networks[site.id].inbound.members_changed(self.local(site))

    def _closed(self, site: MembershipSite, closed: InboundBlock, _: float) -> None:
        self.step(site.id, LocalChanged(closed=int(closed)))
        self._look_soon(site, REST_S)

    def _ask_to_dial_back(
        self, site: MembershipSite, other: SiteId, _: Endpoint, __: object, ___: float, then: Then
    ) -> None:
        reply = None
        if self._find_way(site.id, other) is not None and site.id in self.swim(other).members():
            is_open = self._connect(other, site.id, is_test=True)
            reply = DialedBack(0 if is_open else int(InboundBlock.MESH | InboundBlock.DATA), "")
        after_s = HEAD_START_S if reply is not None and not reply.closed else SYNC_TIMEOUT_S
        self._later(site, after_s, lambda: then(CallEnded(0, other, reply), self.local(site)))

    # --- homes -----------------------------------------------------------------------------------
    def _look_soon(self, site: MembershipSite, after_s: float) -> None:
        network = self.networks[site.id]
        if (at := self.now + after_s) < network.look_at:
            network.look_at = at
            self._later(site, after_s, self._look, site, at)

    def _look(self, site: MembershipSite, at: float) -> None:
        network, swim, now = self.networks[site.id], self.swim(site.id), self.local(site)
        if at != network.look_at:
            return
        network.look_at = NEVER
        network.inbound.woke(now)
        candidates = partial(network.planner.home_candidates, swim.distance_s)
        chosen, homes = network.selection.update(swim.record, network.paths, candidates, network.homes, now)
        for home in [site_id for site_id in network.stays if site_id not in chosen]:
            del network.stays[home]
            if (end := network.homes.pop(home, None)) is not None:
                end.close()
        for home in [site_id for site_id in chosen if site_id not in network.stays]:
            network.stays[home] = attempt = object()
            after_s = 2 * HOME_ROUND_TRIPS * self.network.one_way_s(site.id, home)
            self._later(site, after_s, self._move_in, site, home, attempt)
        self._note_links(network)
        if homes != swim.record.homes:
            self.step(site.id, LocalChanged(homes=homes))
        self._look_soon(site, max(REST_S, min(LOOK_S, network.selection.wake_at - now)))

    def _move_in(self, site: MembershipSite, home: SiteId, attempt: object, waited_s: float = 0.0) -> None:
        me, network = site.id, self.networks[site.id]
        if network.stays.get(home) is not attempt:
            return
        if not self._connect(me, home):
            is_refused = home not in self.networks and self._listener(me, home)
            if is_refused or waited_s >= CONNECT_TIMEOUT_S:
                self._failed(site, home, attempt)
            else:  # TCP repeats its SYN
                again_s = min(1.0 + waited_s, CONNECT_TIMEOUT_S - waited_s)
                self._later(site, again_s, self._move_in, site, home, attempt, waited_s + again_s)
            return
        theirs = self.networks[home]
        if me not in theirs.guests and len(theirs.guests) >= self.guests_max.get(home, NEVER):
            self._failed(site, home, attempt)
            return
        near = network.homes[home] = self._new_end(site, home)
        far = theirs.guests[me] = self._new_end(self.sites[home], me)
        near.other, far.other = far, near
        self._note_links(network)
        self._note_links(theirs)
        self._look_soon(site, REST_S)
        self._beat(near, HEARTBEAT_S)
        self._beat(far, 3 * HEARTBEAT_S)

    def _failed(self, site: MembershipSite, home: SiteId, attempt: object) -> None:
        network = self.networks[site.id]
        if network.stays.get(home) is attempt:
            del network.stays[home]
            network.selection.failed(home, self.local(site))
            self._look_soon(site, REST_S)

    def _new_end(self, site: MembershipSite, other: SiteId) -> ConnectionEnd:
        network = self.networks[site.id]

        def received(message: object) -> None:
            if isinstance(message, _Packet):
                self._take(site, message, None)
            elif message == _PING:
                self._count(site.id, other, SEGMENT_BYTES)
                end.send(_PONG)

        def ended(_: ConnectionEnd) -> None:
            if network.guests.get(other) is end:
                del network.guests[other]
            elif network.homes.get(other) is end:
                del network.homes[other]
                self._failed(site, other, network.stays[other])
            self._note_links(network)

        passes = partial(self._passes, site.id, other)
        end = ConnectionEnd(self.network, self.rng, site.id, passes, received, ended)
        return end

    def _beat(self, end: ConnectionEnd, every_s: float) -> None:
        """Ping an idle connection, and end it if no answer comes in half that time."""
        idle_s = self.now - end.heard_at + 1e-6
        if not end.is_open or self.sites[end.site].swim is None:
            return
        if idle_s >= 1.5 * every_s:
            end.end()
            return
        if idle_s >= every_s:
            self._count(end.site, end.other.site, SEGMENT_BYTES)
            end.send(_PING)
        after_s = every_s / 2 if idle_s >= every_s else end.heard_at + every_s - self.now
        self._later(self.sites[end.site], after_s, self._beat, end, every_s)

    def _note_links(self, network: SiteNetwork) -> None:
        network.paths.links = {*network.homes, *network.guests}
