"""Puts together how this site reaches members and is reached by them, and keeps its homes connected."""

import asyncio
import contextlib
import logging
import math
import resource
import socket
from collections.abc import Callable, Collection, Coroutine
from random import SystemRandom
from typing import Any, Final

from agent.config.proxy_settings import proxy_of
from agent.config.settings import SiteSettings
from agent.daemon.core.gateway_connections import GatewayConnections
from agent.drivers.mesh.client import MeshClient
from agent.drivers.mesh.dialer import Dialer
from agent.drivers.mesh.home_relay_connections import HEARTBEAT_S, HOME_PATH, HomeRelayConnections
from agent.drivers.mesh.legacy_relay import LegacyRelay
from agent.drivers.mesh.relay_server import RelayServer, RelaySlots
from agent.drivers.mesh.server import MemberHandler, MeshServer
from agent.drivers.network import tls
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.keystore import SiteKeys
from agent.drivers.system.ticks import find_next_tick
from agent.foundation.errors import AtollError
from agent.foundation.ids import SiteId
from agent.logic.membership.home_relay_selection import HomeRelaySelection
from agent.logic.membership.member_addresses import has_older
from agent.logic.site.mesh.relay_selection import WAITING_RELAYS, relays
from agent.logic.site.site import Site
from agent.logic.site.site_events_and_effects import HomeRelaysChanged, SiteEvent
from agent.wire.membership_records import InboundBlock

LOOK_S: Final = 1.0
"""How often to check whether gossip gets through; changes of members and connections are followed at once."""
REST_S: Final = 0.05
"""Least time between two checks, each of which may read all members."""
MEMBER_REST_S: Final = 0.005
"""Pause per member between two searches for members of older releases, so that a large cluster costs no more."""
OLDER_AGAIN_S: Final = 10.0
"""Delay before an older site's relay that refused this site is tried again."""
RELAYED_MAX: Final = 8192
"""Relayed connections at a time: 16 for each of 500 guests. Fewer if they would take over half of the open files."""
CONNECTING_S_MAX: Final = 45.0
"""By then, a relayed connection that was being made is open, also over two slow links."""

_log = logging.getLogger("atoll.mesh")


class MeshNetwork:
    """The dialer, the relay and the home connections of one site."""

    def __init__(self, settings: SiteSettings, site: Site, keys: SiteKeys, verify: tls.Verify) -> None:
        """Raises ``ConfigError`` if the proxy's password cannot be read."""
        self._site, planner = site, site.planner
        self.proxy = proxy_of(settings.network)
        self.homes = HomeRelayConnections(site.gossip_paths.links, settings.relay.sites_max)
        self.dialer = Dialer(keys, verify, planner, self.homes, self.proxy)
        self.client = MeshClient(keys, verify, self.dialer)
        self.gateway = GatewayConnections(planner, self.dialer)
        open_files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self.places = RelaySlots(planner, min(RELAYED_MAX, open_files // 4))
        self._relay = RelayServer(planner, self.dialer, self.homes, self.places, self.gateway.copy)
        self._older = LegacyRelay(planner, self.dialer, self.places, self._open_socket)
        self._older.adopt_data = self._adopt_data
        self.dialer.through_older = self._older.connect
        self.dialer.on_direct = site.gossip_paths.connected
        planner.waits_here = self._older.is_waiting
        self._selection = HomeRelaySelection(SystemRandom(), is_metered=site.swim.is_metered)
        self._stays: dict[SiteId, asyncio.Task[None]] = {}
        self._older_stays: dict[SiteId, asyncio.Task[None]] = {}
        self._older_relays: tuple[SiteId, ...] = ()
        self._older_relays_until = 0.0
        self._server: MeshServer | None = None
        self._relay_in = site.swim.record.relay_in
        self._close_again_at = math.inf
        self._changed = asyncio.Event()
        self.homes.on_change = self.changed
        self.home_failures: dict[SiteId, str] = {}
        """Why the last attempt to connect to a relay failed, for ``atoll doctor``."""

    def handlers(self) -> dict[str, MemberHandler]:
        """For ``MeshServer``."""
        return self._relay.handlers() | self._older.handlers()

    def member_hosts(self) -> set[str]:
        """The addresses that members connect from, as far as known."""
        announced = (member.record.endpoint.host for member in self._site.swim.members().values())
        return {*announced, *self.homes.guest_hosts.values()}

    def changed(self) -> None:
        """Check the homes soon, because members or connections have changed."""
        self._changed.set()

    def network_changed(self, is_here: Callable[[str], bool]) -> None:
        """Handle a change of this machine's addresses; ``is_here`` says whether the machine still has an address."""
        self.client.left_addresses(is_here)
        self._selection.retry_now()
        self.changed()

    async def serve(self, server: MeshServer, host: str, port: int) -> None:
        """Open the mesh port, paused; arguments and errors as for ``MeshServer.start``."""
        await server.start(host, port, self.gateway.adopt, is_paused=True)
        assert server.gate is not None, "started"
        self.dialer.adopt = server.gate.adopt
        self._server = server

    async def run(self, feed: Callable[[SiteEvent], None], watch: Callable[[Callable[[], None]], object]) -> None:
        """Keep the homes connected, until cancelled; ``watch`` registers a callback for changes of members."""
        watch(self.changed)
        try:
            while True:
                self._changed.clear()
                self._update(feed)
                now = monotonic_s()
                wait_s = min(find_next_tick(now, LOOK_S), self._selection.wake_at) - now
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(max(wait_s, REST_S)):
                        await self._changed.wait()
                        await asyncio.sleep(REST_S)
        finally:
            tasks = [*self._stays.values(), *self._older_stays.values()]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def close(self) -> None:
        """Close all connections that this site has made."""
        await self.dialer.close()
        await self._older.close()
        await self.client.close()

    def _update(self, feed: Callable[[SiteEvent], None]) -> None:
        site, now = self._site, monotonic_s()
        record = site.swim.record
        is_in_mesh = site.duplicates.state != "left"
        chosen, homes = self._selection.update(
            record,
            site.gossip_paths,
            lambda among: site.planner.home_candidates(site.swim.distance_s, among if is_in_mesh else ()),
            self.homes.homes,
            now,
        )
        _keep_running(self._stays, chosen, self._stay_at)
        if homes != record.homes:
            feed(HomeRelaysChanged(homes))
        is_closed = is_in_mesh and record.closed & (InboundBlock.MESH | InboundBlock.DATA)
        older = self._relays_for_older(now) if is_closed else ()
        _keep_running(self._older_stays, older, self._wait_for_older)
        self.client.close_relayed(site.planner.has_relay_failed)
        self.client.retire_relayed(site.planner.is_unrelayed)
        self._follow_relay_in(record.relay_in, now)

    def _follow_relay_in(self, relay_in: tuple[str, ...], now: float) -> None:
        """When a place is no longer allowed, end all relayed connections. Those that may go on are made anew."""
        is_narrower = not set(self._relay_in).issubset(relay_in)
        self._relay_in = relay_in
        if is_narrower or now >= self._close_again_at:
            self._close_again_at = now + CONNECTING_S_MAX if is_narrower else math.inf
            self.client.close_relayed(lambda _: True)
            self.gateway.close_relayed()
            if self._server is not None:
                self._server.close_relayed()

    def _relays_for_older(self, now: float) -> tuple[SiteId, ...]:
        site, members = self._site, self._site.swim.members()
        if now >= self._older_relays_until:
            self._older_relays_until = now + MEMBER_REST_S * len(members)
            self._older_relays = ()
            if has_older(members.values()):
                ordered = relays(site.me, members, site.planner.jurisdiction)
                self._older_relays = ordered[:WAITING_RELAYS]
        return self._older_relays

    async def _stay_at(self, home: SiteId) -> None:
        name = self._site.planner.name(home)
        try:
            connection = await self._open_socket(home, HOME_PATH, HEARTBEAT_S)
        except AtollError as error:
            self.home_failures[home] = error.why or str(error)
            _log.debug("%s does not become a home relay: %s", name, error)
        else:
            self.home_failures.pop(home, None)
            _log.info("%s is a home relay of this site", name)
            await self.homes.stay_at(home, connection)
            _log.info("the connection to the home relay %s has ended", name)
        self._selection.failed(home, monotonic_s())
        self.changed()

    async def _wait_for_older(self, relay: SiteId) -> None:
        await self._older.wait_at(relay)
        await asyncio.sleep(OLDER_AGAIN_S)

    async def _open_socket(self, site: SiteId, path: str, *heartbeat_s: float) -> Any:
        record = self._site.planner.record(site)
        if record is None:
            raise AtollError("it is no member any more")
        return await self.client.open_socket(site, record.endpoint, path, *heartbeat_s)

    def _adopt_data(self, connection: socket.socket, relay: SiteId) -> None:
        self.gateway.adopt(connection, relay, is_member=True)


def _keep_running(
    tasks: dict[SiteId, "asyncio.Task[None]"],
    wanted: Collection[SiteId],
    work: Callable[[SiteId], Coroutine[Any, Any, None]],
) -> None:
    """Have one task for each wanted site; a task's unexpected exception is raised here."""
    for site in [site for site, task in tasks.items() if task.done() or site not in wanted]:
        if not (task := tasks.pop(site)).cancel():
            task.result()
    for site in wanted:
        if site not in tasks:
            tasks[site] = asyncio.create_task(work(site))
