"""Keeps this site callable through relays when others cannot connect to it (``drivers/relay_server``)."""

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from typing import Final

import aiohttp

from agent.drivers.mesh_client import MeshClient
from agent.drivers.relay_server import COME_PATH, PORTS, WAIT_PATH
from agent.drivers.splice import SocketLink, StreamLink, splice
from agent.foundation.errors import AtollError
from agent.foundation.ids import SiteId
from agent.site.relay_selection import WAITING_RELAYS, relays
from agent.site.site import Site
from agent.wire.membership_records import Closed, Endpoint

LOOK_S: Final = 2.0
"""How often to check whether this site can be called, and which relays are alive."""
AGAIN_S: Final = 10.0
"""Delay before a relay that refused this site is tried again."""
COMING_MAX: Final = 64
"""Relayed connections to this site at a time."""


class RelayMembers:
    """Member information for ``drivers.relay_dialer``."""

    def __init__(self, site: Site) -> None:
        self._site = site

    def relays(self, site: SiteId) -> Sequence[tuple[SiteId, Endpoint]]:
        """See ``drivers.relay_dialer.RelayContext``."""
        here = self._site
        return relays(site, here.swim.members(), _jurisdictions(here), here.me)

    def is_closed(self, site: SiteId) -> bool:
        """See ``drivers.relay_dialer.RelayContext``."""
        member = self._site.swim.members().get(site)
        return member is not None and bool(member.record.closed & (Closed.MESH | Closed.DATA))

    def where(self, site: SiteId) -> Endpoint | None:
        """See ``drivers.relay_dialer.RelayContext``."""
        member = self._site.swim.members().get(site)
        is_there = member is not None and member.state in ("alive", "suspect")
        return member.record.endpoint if member is not None and is_there else None


class RelayWaiting:
    """Waits at relays for callers while this site cannot be called directly."""

    def __init__(self, site: Site, mesh: MeshClient, host: str) -> None:
        """``host``: address at which this machine reaches the site's own ports."""
        self._site, self._mesh, self._host = site, mesh, host
        self._relays: dict[SiteId, asyncio.Task[None]] = {}
        self._connections: set[asyncio.Task[None]] = set()

    async def run(self) -> None:
        """Run until cancelled."""
        try:
            while True:
                self._update_relays()
                await asyncio.sleep(LOOK_S)
        finally:
            tasks = [*self._relays.values(), *self._connections]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def _update_relays(self) -> None:
        site = self._site
        is_closed = site.inbound.closed & (Closed.MESH | Closed.DATA)
        wanted: dict[SiteId, Endpoint] = {}
        if is_closed:
            found = relays(site.me, site.swim.members(), _jurisdictions(site))
            wanted = dict(found[:WAITING_RELAYS])
        for one in [one for one, task in self._relays.items() if task.done() or one not in wanted]:
            self._relays.pop(one).cancel()
        for one, endpoint in wanted.items():
            if one not in self._relays:
                self._relays[one] = asyncio.create_task(self._wait(one, endpoint))

    async def _wait(self, site: SiteId, endpoint: Endpoint) -> None:
        with contextlib.suppress(AtollError, aiohttp.ClientError, OSError):
            async with await self._mesh.open_socket(site, endpoint, WAIT_PATH) as socket:
                async for message in socket:
                    if (
                        message.type is not aiohttp.WSMsgType.TEXT
                        or len(self._connections) >= COMING_MAX
                    ):
                        continue
                    number, _, port = message.data.partition(" ")
                    if number.isdecimal() and port in PORTS:
                        task = asyncio.create_task(self._accept(site, endpoint, number, port))
                        self._connections.add(task)
                        task.add_done_callback(self._connections.discard)
        await asyncio.sleep(AGAIN_S)

    async def _accept(self, site: SiteId, endpoint: Endpoint, number: str, port: str) -> None:
        """Connect a caller that waits at the relay ``site`` with this site's own port."""
        own = self._site.swim.record.endpoint
        with contextlib.suppress(AtollError, aiohttp.ClientError, OSError):
            path = COME_PATH.format(number=number)
            link = SocketLink(await self._mesh.open_socket(site, endpoint, path))
            try:
                streams = await asyncio.open_connection(
                    self._host, own.mesh_port if port == "mesh" else own.data_port
                )
            except BaseException:
                await link.close()
                raise
            await splice(link, StreamLink(*streams))


def _jurisdictions(site: Site) -> Callable[[SiteId], str]:
    def jurisdiction(one: SiteId) -> str:
        identity = site.identity if one == site.me else site.identities.get(one)
        return "" if identity is None else identity.claims.jurisdiction

    return jurisdiction
