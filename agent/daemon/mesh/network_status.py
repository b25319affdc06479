"""What the operator sees of this site's network: how each member is reached, what the network allows, and the relay."""

from collections.abc import Sequence
from itertools import combinations

from agent.daemon.core.findings import Audience, Finding, problem_if
from agent.daemon.core.listen_checks import host_port
from agent.daemon.core.reachability import inbound_reasons
from agent.daemon.mesh.network import MeshNetwork
from agent.drivers.telemetry.prometheus_format import metric_family
from agent.foundation.ids import SiteId
from agent.logic.membership.member import REACHABLE
from agent.logic.membership.member_addresses import addresses_of, can_relay, has_older, is_hidden, is_reachable
from agent.logic.site.mesh.connection_planning import DIRECT, ConnectionPath
from agent.logic.site.mesh.inbound_reachability import unreachable_reason
from agent.logic.site.site import Site
from agent.logic.site.unreachable_reason_codes import UnreachableReason
from agent.wire.answers.members import Connection
from agent.wire.answers.status import Network
from agent.wire.limits import HOMES_MAX
from agent.wire.membership_records import Address, InboundBlock, SiteRecord

NAMED_MAX = 5
COMPARED_MAX = 50
"""Guests with different settings whose pairs are checked for residency: 1,225 pairs."""
ABSENT = {"dead": "it is dead", "left": "it has been stopped"}
ADD_A_HUB = "add a site that others can call, such as a cloud machine"


class AdminNetwork:
    """Describes the network of one site."""

    def __init__(self, site: Site, network: MeshNetwork) -> None:
        self._site, self._network = site, network

    def connection(self, member: SiteId, now: float, wall_offset_s: float) -> Connection:
        """How this site reaches a member."""
        site, planner = self._site, self._site.planner
        record, way = planner.members[member].record, self._way(member, now)
        kind = "" if way is None else "direct" if way.kind == "punched" else way.kind
        if is_hidden(record) and way != DIRECT:
            source = site.gossip_paths.source(member)
            seen = self._network.homes.guest_hosts.get(member) or (source and source.host)
            address = seen or record.endpoint.host
        else:
            address = _first(planner.addresses(member), record)
        heard_at = site.swim.heard_at(member)
        return Connection(
            connection=kind,
            via=planner.name(way.via) if way and way.via and kind == "relayed" else "",
            address=address,
            last_heard_at=None if heard_at is None else round(heard_at + wall_offset_s, 1),
        )

    def own_address(self) -> str:
        """This site's address, in the form of ``connection``."""
        record = self._site.swim.record
        return record.endpoint.host if is_hidden(record) else _first(addresses_of(record), record)

    def _way(self, site: SiteId, now: float) -> ConnectionPath | None:
        planner, me = self._site.planner, self._site.me
        member, way = planner.members[site], planner.way_in_use(site)
        if member.state not in REACHABLE:
            return None
        if way and (way.via is None or way.via == me or not planner.has_relay_failed(way.via)):
            return way
        # The planner reads all members to list relays: too slow for each row, and the homes come first anyway.
        homes, is_guest = member.record.homes, site in self._network.homes.guests
        ways = planner.ways(site, now, is_guest=is_guest, may_detour=False, may_relay=not homes)
        ways += [
            ConnectionPath("relayed", home)
            for home in (*homes, *planner.own().homes)
            if homes and not (planner.has_relay_failed(home) or planner.refusal(home, me, site))
        ]
        return next((path for path in ways if path != DIRECT or not is_hidden(member.record)), None)

    def summary(self) -> Network:
        """For ``atoll status``."""
        homes = self._network.homes
        return Network(
            hidden=is_hidden(self._site.swim.record),
            homes=sorted(map(self._site.planner.name, homes.homes)),
            guests=len(homes.guests),
        )

    def checks(self, now: float) -> list[Finding]:
        """Return findings about what this network allows, and what would improve it.

        Advice that always applies to a site behind NAT is shown only by the doctor, and is not sent as an alert.
        """
        found = [self._gossip(now), self._homes(), self._proxy(), self._relay(), self._residency(), self._older()]
        return [finding for finding in found if finding is not None]

    def inbound_check(self) -> Finding:
        """Whether other sites can call this one."""
        code, site, record = "inbound-calls", self._site, self._site.swim.record
        port, evidence = record.endpoint.mesh_port, site.inbound.evidence
        is_by_choice = bool(record.closed & InboundBlock.BY_CHOICE)
        opening = (
            f"let TCP and UDP port {port} in, or forward them to this machine, and name the"
            " outer address in [listen] announce"
        )
        if is_by_choice:
            opening = "remove [network] inbound = false from the settings"
        if reason := unreachable_reason(record):
            mend = f"{ADD_A_HUB}; or {opening}"
            if record.closed & InboundBlock.CLOCK:
                mend = "set the clock (timedatectl status)"
            elif any(can_relay(member.record) for member in site.swim.members().values()):
                mend = f"see homes below; or {opening}"
            return Finding(code, "problem", "; ".join([reason, *evidence]), mend, reasons=inbound_reasons(site))
        if not is_hidden(record):
            if not any(member.state in REACHABLE for member in site.swim.members().values()):
                return Finding(code, "not_measured", "not tested, because no other site is alive")
            return Finding(code, "ok", "other sites can call this one")
        detour = (
            "other sites reach it through its home relays" if self._network.homes.homes else "it needs a home relay"
        )
        if is_by_choice:
            return Finding(code, "ok", f"this site accepts none ([network] inbound = false); {detour}")
        reason = f"none arrives at TCP port {port} of this site, as is usual behind a router; {detour}"
        advice = f"nothing needs to change; to be called directly, {opening}"
        return Finding(code, "advice", "; ".join([reason, *evidence[:1]]), advice, readers=Audience.DOCTOR)

    def _gossip(self, now: float) -> Finding:
        site, paths = self._site, self._site.gossip_paths
        mend = (
            f"open UDP port {site.swim.record.endpoint.mesh_port} in both directions, here and in firewalls on the way"
        )
        if not paths.versions:
            return Finding("gossip", "ok", "this site has no UDP port, so gossip goes through its home relays")
        if paths.links and paths.is_udp_blocked(now):
            evidence = "no UDP packet comes back, so gossip uses the connections between sites and their home relays"
            advice = f"nothing needs to change; to take that work from the home relays, {mend}"
            return Finding("gossip", "advice", evidence, advice, readers=Audience.DOCTOR)
        living = [member for member in site.swim.members().values() if member.state in REACHABLE]
        if not living:
            return Finding("gossip", "not_measured", "not tested, because no other site is alive")
        # A member with homes needs no UDP.
        faults = [site.reachability.fault(member, now) for member in living if not member.record.homes]
        if blocked := faults.count(UnreachableReason.UDP_BLOCKED):
            evidence = f"UDP does not come back from {blocked} of {len(living)} members, though TCP does"
            return Finding("gossip", problem_if(2 * blocked > len(living)), evidence, mend)
        hops = {member.site: paths.last_hop(member.site) for member in living}
        detoured = sum(
            hop is not None and (hop.address is None or hop.site != site_id) for site_id, hop in hops.items()
        )
        if detoured:
            evidence = f"{detoured} of {len(living)} members are heard through home relays, not by UDP"
            return Finding("gossip", "ok", evidence)
        return Finding("gossip", "ok", "UDP comes back from every member")

    def _homes(self) -> Finding | None:
        site, network = self._site, self._network
        if not is_hidden(site.swim.record) or not (members := site.swim.members()):
            return None
        name, homes = site.planner.name, sorted(map(site.planner.name, network.homes.homes))
        if len(homes) >= HOMES_MAX:
            return Finding("homes", "ok", " and ".join(homes))
        others = [
            member for member in members.values() if can_relay(member.record) and member.site not in network.homes.homes
        ]
        failures = [
            f"{name(other.site)}: {why}"
            for other in others
            if (why := ABSENT.get(other.state) or network.home_failures.get(other.site))
        ][:NAMED_MAX]
        repair = "check that those sites run, and that this network lets connections to them out"
        if homes:
            mend = f"this site is cut off whenever {homes[0]} is down: "
            mend += repair if failures else "add a second site that others can call"
            return Finding("homes", "advice", "; ".join([f"only {homes[0]}", *failures]), mend, readers=Audience.DOCTOR)
        if not others:
            mend = f"{ADD_A_HUB}; it needs [relay] enabled (the default) and a link that is not metered"
            return Finding("homes", "problem", "none, because no member both accepts calls and relays", mend)
        repair += "; if a new hub has replaced them, add its address to [discovery] seeds and restart"
        mend = repair if failures else "wait a few seconds; then see atoll peers --why"
        return Finding("homes", "problem", "; ".join(["none is connected", *failures]), mend)

    def _proxy(self) -> Finding | None:
        if (proxy := self._network.proxy) is None:
            return None
        return Finding("proxy-in-use", "ok", f"other sites are called through {proxy}")

    def _relay(self) -> Finding | None:
        homes, relayed = self._network.homes, self._network.places.in_use.total()
        if not homes.guests:
            return None
        evidence = (
            f"this site is a home relay of {len(homes.guests)} of at most {homes.guests_max} sites;"
            f" connections relayed now: {relayed}"
        )
        is_full = len(homes.guests) >= homes.guests_max
        return Finding("relay", "advice" if is_full else "ok", evidence, f"raise [relay] sites_max, or {ADD_A_HUB}")

    def _residency(self) -> Finding | None:
        """Find pairs of guests that residency lets no home connect.

        The home reports this, because the operator looks at a hub more often than at a guest.
        """
        planner = self._site.planner
        alike: dict[object, list[SiteRecord]] = {}
        for guest in map(planner.record, self._network.homes.guests):
            if guest is not None and is_hidden(guest):
                key = planner.jurisdiction(guest.site), guest.relay_in, guest.homes
                alike.setdefault(key, []).append(guest)
        samples = [record for records in alike.values() for record in records[:2]][:COMPARED_MAX]
        for guest, other in combinations(samples, 2):
            homes = (self._site.me, *guest.homes, *other.homes)
            if all(planner.refusal(home, guest.site, other.site) for home in homes):
                mend = "set that and restart them, or add a site in their jurisdiction that others can call"
                return Finding("relay-residency", "advice", planner.refusal(homes[0], guest.site, other.site), mend)
        return None

    def _older(self) -> Finding | None:
        record = self._site.swim.record
        if not (record.closed and is_reachable(record) and has_older(self._site.swim.members().values())):
            return None
        evidence = (
            "members of the first releases send no requests to this site, and while one of them runs,"
            " no replica is placed here"
        )
        if is_hidden(record):
            evidence += "; they may also suspect it"
        return Finding(
            "older-sites", "advice", evidence, "upgrade them, first those that others can call", readers=Audience.DOCTOR
        )

    def metrics(self) -> str:
        """The metrics of homes and relay, in the Prometheus text format."""
        network = self._network
        return "".join(
            metric_family(name, kind, text, {"": value})
            for name, kind, text, value in (
                ("atoll_homes", "gauge", "Home relays to which this site is connected", len(network.homes.homes)),
                ("atoll_relay_guests", "gauge", "Sites whose home relay this one is", len(network.homes.guests)),
                (
                    "atoll_relay_connections",
                    "gauge",
                    "Connections that this site relays",
                    network.places.in_use.total(),
                ),
                (
                    "atoll_relay_bytes_total",
                    "counter",
                    "Bytes of relayed connections that have ended",
                    network.gateway.relayed_bytes,
                ),
            )
        )


def _first(addresses: Sequence[Address], record: SiteRecord) -> str:
    first = addresses[0] if addresses else Address(record.endpoint.host, record.endpoint.mesh_port)
    return host_port(first.host, first.port)
