"""Wires the mesh port, the discovery of other sites, and what the operator sees of them."""

from collections.abc import Callable
from dataclasses import dataclass
from random import SystemRandom
from typing import TYPE_CHECKING, Protocol

from agent.config.announced_addresses import Location
from agent.daemon.api.data_provenance import no_data, open_to_members
from agent.daemon.api.roles import View
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.core.findings import Check
from agent.daemon.core.startup_state_loading import token_seeds
from agent.daemon.mesh.dial_back_server import DialBackServer
from agent.daemon.mesh.health import identity_check, members_check, outbound_check
from agent.daemon.mesh.link_status import link_checks, link_summary
from agent.daemon.mesh.members import AdminMembers
from agent.daemon.mesh.monthly_traffic import MonthlyTraffic
from agent.daemon.mesh.network import MeshNetwork
from agent.daemon.mesh.network_changes import NetworkChanges
from agent.daemon.mesh.network_status import AdminNetwork
from agent.daemon.mesh.peer_listing import counters
from agent.drivers.mesh.server import Enrol, Join, MeshServer
from agent.drivers.mesh.traffic import MeshTraffic, TrafficBytes
from agent.drivers.system.clock import monotonic_s
from agent.logic.site.site_events_and_effects import Discovered
from agent.wire.answers.status import GossipCounts, MeshStatus
from agent.wire.membership_records import Endpoint

if TYPE_CHECKING:
    from agent.drivers.mesh.mdns import Mdns

VIEWS = [View("sites", "Sites", "sites.js", "viewer", position=60)]


class Admission(Protocol):
    """What the mesh uses of ``agent.daemon.trust.join_server.JoinServer``."""

    seeds: tuple[tuple[str, int], ...]

    @property
    def issuer_proof(self) -> bytes:
        """What a joining site gets first."""

    async def join(self, request: bytes, /) -> bytes:
        """Answer a joining site."""


@dataclass(kw_only=True, eq=False, repr=False)
class MeshFeature(Feature):
    """The mesh feature, with the parts that other features use."""

    server: MeshServer
    members: AdminMembers
    traffic: MonthlyTraffic
    start: Callable[[], None]
    """Starts to read gossip, and to look for other sites."""


async def wire_mesh(
    core: Core, network: MeshNetwork, joining: Admission, renew: Join, enrol: Enrol, certificate: Check
) -> MeshFeature:
    """Open the mesh port. Callers wait there until ``server.resume``.

    ``renew`` answers sites that ask for a new certificate, and ``enrol`` machines with an enrolment key.
    ``certificate`` finds why the members refuse this site.
    """
    site, driver, settings = core.site, core.driver, core.settings
    server = MeshServer(
        core.first_keys,
        core.verify,
        DialBackServer(site, core.mesh).wrap(core.handle),
        joining.issuer_proof,
        joining.join,
        network.member_hosts,
        renew,
        network.handlers(),
        enrol,
    )
    core.effect_runner.on_trust += [server.close_refused, core.mesh.close_refused]
    core.lifecycle.close_later(server.stop)
    await network.serve(server, core.addresses.mesh_host, settings.listen.mesh_port)
    of_token = await token_seeds(core.store)
    traffic = await _open_traffic(core, network)
    mdns = _mdns(core) if settings.discovery.mdns else None
    status = AdminNetwork(site, network)
    members = AdminMembers(site, status, mdns, core.away, core.obstacles)

    def start() -> None:
        core.gossip.resume()
        driver.spawn(network.run(driver.feed, core.effect_runner.watch_models))
        data_port = core.first_location.endpoint.data_port
        for host, port in settings.seeds:
            driver.feed(Discovered(Endpoint(host, port, data_port), "seed"))
        for host, port in of_token:
            driver.feed(Discovered(Endpoint(host, port, data_port), "token"))
        _announce(core, network, joining, mdns)

    async def summary() -> MeshStatus:
        gossip = GossipCounts(
            sent=core.gossip.sent,
            received=core.gossip.received,
            dropped=core.gossip.dropped,
            limited=core.gossip.limited,
            malformed=site.swim.malformed,
            forged=site.swim.forged,
        )
        return MeshStatus(
            network=status.summary(),
            link=link_summary(site.swim, settings.membership.link),
            traffic=traffic.summary(),
            gossip=gossip,
            discovery=counters(site, mdns),
        )

    return MeshFeature(
        views=VIEWS,
        routes=members.routes(),
        checks=[
            no_data(lambda: [identity_check(site, monotonic_s()), status.inbound_check()]),
            open_to_members(lambda: traffic.allowance_check(core.settings.membership.monthly_allowance_mb)),
        ],
        slow_checks=[
            no_data(lambda: [members_check(site, certificate), outbound_check(site, core.obstacles())]),
            no_data(lambda: status.checks(monotonic_s())),
            no_data(lambda: link_checks(site.swim, settings.membership.link)),
        ],
        status=open_to_members(summary),
        tasks=[lambda: traffic.keep(core.store, is_metered=site.swim.is_metered)],
        metrics=[open_to_members(status.metrics), open_to_members(traffic.metrics)],
        server=server,
        members=members,
        traffic=traffic,
        start=start,
    )


async def _open_traffic(core: Core, network: MeshNetwork) -> MonthlyTraffic:
    gossip = core.gossip
    counted = MeshTraffic(
        lambda: TrafficBytes(gossip.sent_bytes, gossip.received_bytes),
        lambda: network.gateway.pid(),  # noqa: PLW0108 - ``pid`` is set later
    )
    core.lifecycle.close_later(counted.close)
    traffic = await MonthlyTraffic.open(core.store, counted.read)
    core.lifecycle.close_later(lambda: traffic.save(core.store))
    return traffic


def _mdns(core: Core) -> "Mdns":
    from agent.drivers.mesh.mdns import Mdns  # noqa: PLC0415 - 3 MiB that a site without mDNS does not need

    return Mdns(
        core.site.me,
        core.first_keys.cluster,
        lambda seen: core.driver.feed(Discovered(seen.endpoint, "mdns", seen.site, seen.sender, seen.sequence)),
        SystemRandom(),
    )


def _announce(core: Core, network: MeshNetwork, joining: Admission, mdns: "Mdns | None") -> None:
    """Announce this site's addresses, now and when they change."""

    def moved(where: Location) -> None:
        joining.seeds = where.seeds
        network.network_changed(changes.has_address)

    addresses, driver = core.addresses, core.driver
    if mdns is not None:
        core.lifecycle.close_later(mdns.stop)
    changes = NetworkChanges(addresses.plan, addresses.resolved, core.site, mdns, driver.feed, moved, driver.spawn)
    core.lifecycle.close_later(changes.close)
    changes.start()
