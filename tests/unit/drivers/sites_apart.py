"""Three sites on loopback: two without a direct way to each other, and one that reaches both."""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

from cluster_of_site_keys import founded, joined

from agent.drivers import tls
from agent.drivers.keystore import SiteKeys
from agent.drivers.mesh_client import MeshClient
from agent.drivers.mesh_server import MeshServer
from agent.foundation.errors import Refused
from agent.foundation.ids import SiteId
from agent.wire.membership_records import Endpoint
from agent.wire.mesh_calls import Call, Done, Reply

NOWHERE = Endpoint("127.0.0.1", 1, 1)


@dataclass
class Around:
    """A site's knowledge of the others."""

    known: dict[SiteId, Endpoint] = field(default_factory=dict)
    closed: set[SiteId] = field(default_factory=set)
    by: list[tuple[SiteId, Endpoint]] = field(default_factory=list)

    def relays(self, _: SiteId) -> Sequence[tuple[SiteId, Endpoint]]:
        return self.by

    def is_closed(self, site: SiteId) -> bool:
        return site in self.closed

    def where(self, site: SiteId) -> Endpoint | None:
        return self.known.get(site)


class Site:
    """Listens and calls."""

    def __init__(self, keys: SiteKeys, revoked: set[bytes]) -> None:
        self.keys, self.me, self.around = keys, keys.site, Around()
        verify = tls.verifier(keys, lambda: revoked, lambda: datetime.now(UTC))
        self.client = MeshClient(keys, verify, self.around)
        self.heard: list[tuple[SiteId, Call]] = []
        self.server = MeshServer(
            keys, verify, self._handle, b"chain", self._join, relay=self.client.relay
        )

    async def start(self) -> None:
        await self.server.start("127.0.0.1", 0)

    async def stop(self) -> None:
        await self.client.close()
        await self.server.stop()

    @property
    def where(self) -> Endpoint:
        assert self.server.gate is not None
        return Endpoint("127.0.0.1", self.server.gate.port, self.server.gate.port)

    async def _handle(self, sender: SiteId, message: Call) -> Reply:
        self.heard.append((sender, message))
        return Done()

    async def _join(self, _: bytes) -> bytes:
        raise Refused("nobody joins here")


@dataclass
class Three:
    one: Site
    other: Site
    between: Site
    revoked: set[bytes]

    async def stop(self) -> None:
        await asyncio.gather(*(site.stop() for site in (self.one, self.other, self.between)))


async def until(ask: Callable[[], bool]) -> None:
    """Give the loop its turns until ``ask`` is true; the test's own time limit ends it."""
    while True:
        if ask():
            return
        await asyncio.sleep(0)


async def three_sites(folder: Path) -> Three:
    """``one`` and ``other`` know no way to each other; ``between`` knows both."""
    hub, revoked = founded(folder / "hub"), set[bytes]()
    keys = (joined(hub, folder / "one"), joined(hub, folder / "other"), hub)
    made = Three(*(Site(one, revoked) for one in keys), revoked)
    for site in (made.one, made.other, made.between):
        await site.start()
    for site in (made.one, made.other):
        site.around.by.append((made.between.me, made.between.where))
        made.between.around.known[site.me] = site.where
    return made
