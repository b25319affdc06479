"""Identity folders of a small cluster, and a mesh listener of one of its sites."""

import asyncio
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from agent.drivers.mesh.server import MeshServer
from agent.drivers.network import tls
from agent.drivers.system.keystore import SiteKeys, complete_join, found_cluster, prepare_join
from agent.foundation.errors import Refused
from agent.foundation.ids import SiteId
from agent.logic.identity.certificates import issue_site
from agent.wire.membership_records import Endpoint
from agent.wire.mesh_calls import Call, Done, Reply


def founded(directory: Path, now: datetime | None = None) -> SiteKeys:
    return found_cluster(
        directory,
        name="hub",
        region="north",
        tier="core",
        jurisdiction="DE",
        roles=(),
        passphrase="correct horse",
        now=now or datetime.now(UTC),
    ).keys


def joined(hub: SiteKeys, directory: Path, ago: timedelta = timedelta(0), **claimed: Any) -> SiteKeys:
    """A site certified ``ago``, with the hub's claims but for those given."""
    own = prepare_join(directory)
    gossip = own.gossip_private.public_key().public_bytes_raw()
    claims = replace(hub.identity.claims, name=directory.name, gossip_key=gossip, **claimed)
    assert hub.issuer is not None
    leaf = issue_site(hub.issuer, own.site_private.public_key(), claims, datetime.now(UTC) - ago)
    chain = (leaf, hub.issuer.certificate)
    return complete_join(directory, chain=chain, root=hub.root, trust=hub.trust)


def recertified(hub: SiteKeys, keys: SiteKeys, now: datetime) -> tuple[bytes, ...]:
    """Another chain for the same keys."""
    assert hub.issuer is not None
    leaf = issue_site(hub.issuer, keys.identity.public_key, keys.identity.claims, now)
    return leaf, hub.issuer.certificate


class Listener:
    """Answers every call with ``reply``, when ``gate`` opens."""

    def __init__(self, keys: SiteKeys, verify: tls.Verify) -> None:
        self.server = MeshServer(keys, verify, self._handle, b"chain", self._join)
        self.heard: asyncio.Queue[tuple[SiteId, Call]] = asyncio.Queue()
        self.gate: asyncio.Event | None = None
        self.reply: Reply = Done()

    @property
    def where(self) -> Endpoint:
        assert self.server.gate is not None
        return Endpoint("127.0.0.1", self.server.gate.port, self.server.gate.port)

    async def start(self) -> None:
        await self.server.start("127.0.0.1", 0)

    async def stop(self) -> None:
        await self.server.stop()

    async def _handle(self, sender: SiteId, message: Call) -> Reply:
        self.heard.put_nowait((sender, message))
        if self.gate is not None:
            await self.gate.wait()
        return self.reply

    async def _join(self, _: bytes) -> bytes:
        raise Refused("nobody joins here")
