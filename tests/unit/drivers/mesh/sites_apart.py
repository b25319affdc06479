"""Sites on loopback with real dialers, relays and TLS; a hidden one has no port."""

import asyncio
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

from agent.drivers.mesh.client import MeshClient
from agent.drivers.mesh.dialer import Dialer
from agent.drivers.mesh.home_relay_connections import HOME_PATH, HomeRelayConnections
from agent.drivers.mesh.legacy_relay import LegacyRelay
from agent.drivers.mesh.relay_server import RelayServer, RelaySlots
from agent.drivers.mesh.server import MeshServer
from agent.drivers.network import tls
from agent.foundation.errors import Refused
from agent.gateway.core.relay_copying import RelayCopying
from agent.logic.membership.member import Member
from agent.logic.site.mesh.connection_planning import ConnectionPlanner
from agent.wire.gateway_control_messages import RelayStarted
from agent.wire.membership_records import Endpoint, Feature, InboundBlock, Signed, SiteRecord
from agent.wire.mesh_calls import Done, Have
from tests.unit.drivers.cluster_of_site_keys import founded, joined
from tests.unit.virtual_time import until

NOWHERE = Endpoint("127.0.0.1", 1, 1)
ASKED = Have(())
HIDDEN = int(InboundBlock.MESH | InboundBlock.DATA)


class Site:
    def __init__(self, keys, cluster, connections_max):
        self.keys, self.me, self.cluster = keys, keys.site, cluster
        self.record = SiteRecord(
            self.me, 1, 1, 1, "alive", NOWHERE, 0.0, 1.0, (), bytes(8), features=int(Feature.ONE_PORT | Feature.RELAY)
        )
        self.members, self.heard, self.for_gateway, self.relayed, self.tasks = {}, [], [], [], []
        verify = tls.verifier(keys, lambda: cluster.revoked, lambda: datetime.now(UTC))
        self.planner = ConnectionPlanner(lambda: self.record, self.members, cluster.claims.get)
        self.homes = HomeRelayConnections(set(), 10)
        self.dialer = Dialer(keys, verify, self.planner, self.homes)
        self.client = MeshClient(keys, verify, self.dialer)
        self.places = RelaySlots(self.planner, connections_max)
        self.older = LegacyRelay(self.planner, self.dialer, self.places, self.open_socket)
        self.dialer.through_older = self.older.connect
        self.planner.waits_here = self.older.is_waiting
        relay = RelayServer(self.planner, self.dialer, self.homes, self.places, self._copy)
        handlers = relay.handlers() | self.older.handlers()
        self.server = MeshServer(keys, verify, self._handle, b"chain", self._join, relay=handlers)

    async def start(self, *, is_hidden):
        await self.server.start("" if is_hidden else "127.0.0.1", 0, self._divert)
        self.dialer.adopt = self.server.gate.adopt
        port = self.server.gate.port
        if is_hidden:
            self.announce(closed=HIDDEN, endpoint=Endpoint(f"127.0.1.{len(self.cluster.sites)}", 1, 1))
        else:
            self.announce(endpoint=Endpoint("127.0.0.1", port, port))

    def announce(self, state="alive", **changes):
        """Change the record, as all others see it too."""
        self.record = replace(self.record, **changes)
        for other in self.cluster.sites:
            if other is not self:
                other.see(self, state)

    def see(self, other, state="alive", **changes):
        record = replace(other.record, **changes)
        self.members[other.me] = Member(other.me, state, record, Signed(b"", bytes(64)), 0.001, 0.0, is_relayed=False)

    async def move_in(self, home):
        connection = await self.open_socket(home.me, HOME_PATH)
        self.tasks.append(asyncio.create_task(self.homes.stay_at(home.me, connection)))
        await until(lambda: self.me in home.homes.guests and home.me in self.homes.homes)
        self.announce(homes=(*self.record.homes, home.me))

    async def open_socket(self, site, path):
        return await self.client.open_socket(site, self.members[site].record.endpoint, path)

    async def call(self, other, **options):
        where = self.members[other.me].record.endpoint
        return await self.client.call(other.me, where, ASKED, 20, **options)

    async def stop(self):
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)
        for part in (self.dialer, self.older, self.client):
            await part.close()
        await self.server.stop()

    async def _copy(self, caller, site, near, far):
        ended = asyncio.Event()
        copying = RelayCopying(0, lambda _: ended.set())
        self.relayed.append((caller, site))
        copying.start(RelayStarted(1, caller, site), near, far)
        try:
            await ended.wait()
        finally:
            await copying.close()

    def _divert(self, connection, relay, *, is_member):
        self.for_gateway.append((relay, is_member))
        connection.close()

    async def _handle(self, sender, _):
        self.heard.append(sender)
        return Done()

    async def _join(self, _):
        raise Refused("nobody joins here")


class Cluster:
    def __init__(self, folder: Path):
        self.folder, self.sites, self.claims, self.revoked = folder, [], {}, set()
        self._founder = founded(folder / "founder")

    async def add(self, name, *, is_hidden=False, jurisdiction="DE", connections_max=100):
        keys = joined(self._founder, self.folder / name, jurisdiction=jurisdiction)
        site = Site(keys, self, connections_max)
        self.claims[site.me] = keys.identity.claims
        for other in self.sites:
            site.see(other)
        self.sites.append(site)
        await site.start(is_hidden=is_hidden)
        return site

    async def hub_and_shops(self, jurisdiction="DE", **hub_options):
        hub = await self.add("hub", **hub_options)
        shops = [await self.add(name, is_hidden=True, jurisdiction=jurisdiction) for name in ("one", "other")]
        for shop in shops:
            await shop.move_in(hub)
        return hub, *shops

    async def stop(self):
        await asyncio.gather(*(site.stop() for site in self.sites))
        await asyncio.sleep(0.01)  # sockets of aborted transports close in the next turns
