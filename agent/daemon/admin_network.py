"""What the operator sees of this site's network: how each member is reached, what the network allows, and the relay."""

from agent.admin_api.json_bodies import Json
from agent.daemon.listen_checks import host_port
from agent.daemon.mesh_network import MeshNetwork
from agent.drivers.prometheus_format import metric_family
from agent.foundation.ids import SiteId
from agent.membership.member import REACHABLE
from agent.membership.member_addresses import can_relay, has_older, is_hidden, is_reachable
from agent.site.connection_planning import DIRECT
from agent.site.inbound_reachability import closed_reason, unreachable_reason
from agent.site.site import Site
from agent.site.unreachable_reason_codes import UnreachableReason
from agent.wire.limits import HOMES_MAX
from agent.wire.membership_records import Closed

Finding = tuple[str, bool, str, str]
"""For ``atoll doctor``: name, whether all works, evidence, and the remedy or what would improve it."""
NAMED_MAX = 5
NO_CONNECTION: Json = {"connection": "", "via": "", "address": "", "last_heard_at": None}
PUBLIC_SITE = "a site that others can call, such as a cloud machine with [listen] announce"


class AdminNetwork:
    """Describes the network of one site."""

    def __init__(self, site: Site, network: MeshNetwork) -> None:
        self._site, self._network = site, network

    def connection(self, member: SiteId, now: float, wall_offset_s: float) -> Json:
        """How this site reaches a member.

        Keys: connection (``direct`` | ``reversed`` | ``relayed``; empty if there is no way), via (the relay's name),
        address (``host:port`` at which it is called; for a hidden member the host that it connects from, if known),
        last_heard_at (Unix seconds or None). Before the first connection, it is the way that is expected to work.
        """
        site, planner, homes = self._site, self._site.planner, self._network.homes
        record, way = planner.members[member].record, planner.way_in_use(member)
        if way is None or (way.via not in (None, site.me) and planner.has_relay_failed(way.via)):
            ways = planner.ways(member, now, is_guest=member in homes.guests, may_detour=False)
            way = next((one for one in ways if one != DIRECT or not is_hidden(record)), None)
        kind = "" if way is None else "direct" if way.kind == "punched" else way.kind
        source, addresses = site.gossip_paths.source(member), planner.addresses(member)
        address = homes.guest_hosts.get(member) or (source.host if source else "")
        if addresses and (way == DIRECT or not is_hidden(record)):
            address = host_port(addresses[0].host, addresses[0].port)
        heard_at = site.swim.heard_at(member)
        return {
            "connection": kind,
            "via": planner.name(way.via) if way and way.via and kind == "relayed" else "",
            "address": address or host_port(record.endpoint.host, record.endpoint.mesh_port),
            "last_heard_at": None if heard_at is None else round(heard_at + wall_offset_s, 1),
        }

    def findings(self, now: float) -> list[Finding]:
        """What this network allows, and what would improve it."""
        found = [
            self._inbound(),
            self._gossip(now),
            self._homes(),
            self._proxy(),
            self._relay(),
            self._older(),
        ]
        return [one for one in found if one is not None]

    def _inbound(self) -> Finding:
        site, record = self._site, self._site.swim.record
        where, evidence = record.endpoint, site.inbound.evidence
        opening = (
            f"let TCP and UDP port {where.mesh_port} in, or forward them to this machine, and name the"
            " outer address in [listen] announce"
        )
        if reason := unreachable_reason(record):
            mend = f"add {PUBLIC_SITE}; or {opening}"
            if record.closed & Closed.CLOCK:
                mend = "set the clock (timedatectl status)"
            return "inbound calls", False, "; ".join([reason, *evidence]), mend
        if not is_hidden(record):
            return "inbound calls", True, "other sites can call this one", ""
        reason = f"{closed_reason(record.closed, where)}, so they reach it through its homes"
        advice = f"nothing needs to change; to be called directly, {opening}"
        return (
            "inbound calls",
            True,
            "; ".join([reason, *evidence[:1]]),
            "" if record.closed & Closed.BY_CHOICE else advice,
        )

    def _gossip(self, now: float) -> Finding:
        site = self._site
        mend = f"open UDP port {site.swim.record.endpoint.mesh_port} in both directions, here and in firewalls on the way"
        if site.gossip_paths.links and site.gossip_paths.is_udp_blocked(now):
            evidence = "no UDP packet comes back, so gossip uses the connections between sites and their homes"
            advice = f"nothing needs to change; to take that work from the homes, {mend}"
            return "gossip", True, evidence, advice if site.gossip_paths.versions else ""
        living = [one for one in site.swim.members().values() if one.state in REACHABLE]
        faults = [site.reachability.fault(one, now) for one in living]
        if not (blocked := faults.count(UnreachableReason.UDP_BLOCKED)):
            return "gossip", True, "UDP comes back from every member", ""
        evidence = (
            f"UDP does not come back from {blocked} of {len(living)} members, though TCP does"
        )
        is_working = 2 * blocked <= len(living)
        return "gossip", is_working, evidence, "" if is_working else mend

    def _homes(self) -> Finding | None:
        site, network = self._site, self._network
        if not is_hidden(site.swim.record) or not (members := site.swim.members()):
            return None
        name, homes = site.planner.name, [*network.homes.homes]
        failures = [
            f"{name(one)}: {why}" for one, why in network.home_failures.items() if one in members
        ][:NAMED_MAX]
        if len(homes) >= HOMES_MAX:
            return "homes", True, " and ".join(map(name, homes)), ""
        if homes:
            evidence = "; ".join([f"only {name(homes[0])}", *failures])
            return (
                "homes",
                True,
                evidence,
                f"this site is cut off while that one is down: add {PUBLIC_SITE}",
            )
        if not any(can_relay(one.record) for one in members.values()):
            return (
                "homes",
                False,
                "no member both relays and can be called",
                f"add {PUBLIC_SITE}, or set [relay] enabled at one",
            )
        mend = "see atoll peers --why here, and atoll doctor there"
        return "homes", False, "; ".join(["none is connected", *failures]), mend

    def _proxy(self) -> Finding | None:
        proxy = self._network.proxy
        return (
            None
            if proxy is None
            else ("proxy in use", True, f"other sites are called through {proxy}", "")
        )

    def _relay(self) -> Finding | None:
        homes, relayed = self._network.homes, self._network.places.in_use.total()
        if not homes.guests:
            return None
        evidence = f"home of {len(homes.guests)} of at most {homes.guests_max} sites; {relayed} connections are relayed"
        is_full = len(homes.guests) >= homes.guests_max
        return "relay", True, evidence, f"raise [relay] sites_max, or add {PUBLIC_SITE}" * is_full

    def _older(self) -> Finding | None:
        record = self._site.swim.record
        if not (
            record.closed and is_reachable(record) and has_older(self._site.swim.members().values())
        ):
            return None
        evidence = (
            "members of the first releases send no requests to this site, and while one of them runs,"
            " no replica is placed here"
        )
        if is_hidden(record):
            evidence += "; they may also suspect it"
        return "older sites", True, evidence, "upgrade them, first those that others can call"

    def metrics(self) -> str:
        """The metrics of homes and relay, in the Prometheus text format."""
        network = self._network
        return "".join(
            metric_family(name, kind, text, {"": value})
            for name, kind, text, value in (
                ("atoll_homes", "gauge", "Homes to which this site is connected", len(network.homes.homes)),
                ("atoll_relay_guests", "gauge", "Sites whose home this one is", len(network.homes.guests)),
                ("atoll_relay_connections", "gauge", "Connections that this site relays", network.places.in_use.total()),
                ("atoll_relay_bytes_total", "counter", "Bytes of relayed connections that have ended", network.gateway.relayed_bytes),
            )
        )  # fmt: skip
