"""Tells a member whether its ports can be reached from here (``agent.logic.site.mesh.inbound_reachability``)."""

import asyncio

from agent.drivers.mesh.client import MeshClient
from agent.drivers.mesh.routes import CHAIN_PATH
from agent.drivers.mesh.server import Handle
from agent.foundation.ids import SiteId
from agent.logic.site.site import Site
from agent.wire.membership_records import InboundBlock
from agent.wire.mesh_calls import Call, Declined, DialBack, DialedBack, Reply

UNDER_WAY_MAX = 8
"""Each check opens two connections; a member that is refused asks another one later."""
HEALTH_PATH = "/v2/health/live"


class DialBackServer:
    """Connects to the ports in the caller's record, and to no others."""

    def __init__(self, site: Site, mesh: MeshClient) -> None:
        self._site, self._mesh = site, mesh
        self._under_way = 0

    def wrap(self, others: Handle) -> Handle:
        """Handle ``DialBack`` calls; pass all others to ``others``."""

        async def handle(sender: SiteId, message: Call) -> Reply:
            if not isinstance(message, DialBack):
                return await others(sender, message)
            if self._under_way >= UNDER_WAY_MAX:
                return Declined("too many sites ask for a check of their ports just now")
            self._under_way += 1
            try:
                return await self._dialed(sender)
            finally:
                self._under_way -= 1

        return handle

    async def _dialed(self, sender: SiteId) -> Reply:
        member = self._site.swim.members().get(sender)
        if member is None:
            return Declined("this site does not know the caller's address yet")
        where, dial = member.record.endpoint, self._mesh.dial
        mesh, data = await asyncio.gather(
            dial(sender, where.host, where.mesh_port, CHAIN_PATH),
            dial(sender, where.host, where.data_port, HEALTH_PATH),
        )
        closed = (InboundBlock.MESH if mesh else InboundBlock(0)) | (InboundBlock.DATA if data else InboundBlock(0))
        name = self._site.identity.claims.name
        problems = [
            f"{name} cannot connect to {where.host} TCP port {port}: {why}"
            for port, why in ((where.mesh_port, mesh), (where.data_port, data))
            if why
        ]
        return DialedBack(int(closed), "; ".join(problems)[:400])
