"""Passes sockets to the gateway: connections that it asked for, connections from callers, and pairs to relay."""

import asyncio
import socket
from collections.abc import Callable, Sequence
from itertools import count
from typing import Final

from agent.drivers.mesh.dialer import Dialer
from agent.drivers.network.connection_pool import Target
from agent.foundation.ids import SiteId
from agent.logic.audit.hash_chain import Decision
from agent.logic.audit.relayed_traffic import carried
from agent.logic.site.mesh.connection_planning import ConnectionPlanner
from agent.wire.gateway_control_messages import Adopt, CloseRelayed, DialAsked, DialEnded, RelayEnded, RelayStarted
from agent.wire.membership_records import Address

REASON_CHARS_MAX: Final = 1000


class GatewayConnections:
    """The control process's end of the messages about connections."""

    def __init__(self, planner: ConnectionPlanner, dialer: Dialer) -> None:
        self._planner, self._dialer = planner, dialer
        self._numbers = count(1)
        self._relayed: dict[int, asyncio.Future[RelayEnded | None]] = {}
        self.relayed_bytes = 0
        """Bytes that were carried by relayed connections that have ended."""
        self.post: Callable[[object, Sequence[int]], bool] = lambda *_: False
        """Sends a message with descriptors; False if the gateway is not running."""
        self.pid: Callable[[], int | None] = lambda: None
        """Returns the process id of the gateway, if it is running."""
        self.record: Callable[[Decision], None] = lambda _: None
        """Adds an entry to the audit log."""

    async def dial(self, asked: DialAsked) -> None:
        """Connect to a member's gateway, and send the socket or the error."""
        if (record := self._planner.record(asked.site)) is None:
            self.post(DialEnded(asked.call, error="it is no member any more"), ())
            return
        try:
            address = Address(record.endpoint.host, record.endpoint.data_port)
            dialed = await self._dialer.dial(Target(asked.site, is_data=True), address)
        except OSError as error:
            text = (error.strerror or str(error))[:REASON_CHARS_MAX]
            is_late = isinstance(error, TimeoutError)
            self.post(DialEnded(asked.call, error.errno or 0, text, is_late), ())
        else:
            with dialed.socket:
                ended = DialEnded(asked.call, name=dialed.name, relay=dialed.relay)
                self.post(ended, (dialed.socket.fileno(),))

    def adopt(self, connection: socket.socket, relay: SiteId | None, *, is_member: bool) -> None:
        """Have the gateway serve a connection; it is closed if there is no gateway."""
        with connection:
            self.post(Adopt(is_member, relay), (connection.fileno(),))

    def close_relayed(self) -> None:
        """Have the gateway end its own connections through relays."""
        self.post(CloseRelayed(), ())

    async def copy(self, caller: SiteId, site: SiteId, near: socket.socket, far: socket.socket) -> None:
        """See ``relay_server.Copy``; afterwards the audit log has the pair and its bytes."""
        number = next(self._numbers)
        with near, far:
            if not self.post(RelayStarted(number, caller, site), (near.fileno(), far.fileno())):
                return
        self._relayed[number] = asyncio.get_running_loop().create_future()
        try:
            ended = await self._relayed[number]
        finally:
            del self._relayed[number]
        there, back = (0, 0) if ended is None else (ended.bytes_there, ended.bytes_back)
        self.relayed_bytes += there + back
        for sender, receiver, size in ((caller, site, there), (site, caller, back)):
            name, place = self._planner.name(sender), self._planner.jurisdiction(sender)
            self.record(carried(name, place, receiver, size if ended else None))

    def relay_ended(self, message: RelayEnded) -> None:
        """The gateway has finished a ``copy``."""
        if (waiting := self._relayed.get(message.number)) is not None and not waiting.done():
            waiting.set_result(message)

    def gateway_gone(self) -> None:
        """The gateway has ended, and with it all relayed connections."""
        for waiting in self._relayed.values():
            if not waiting.done():
                waiting.set_result(None)
