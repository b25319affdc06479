"""The WebSockets between hidden sites and their homes, at both ends.

They carry gossip packets in both directions, encrypted as over UDP, and a home's requests to call back.
"""

import asyncio
import contextlib
import socket
from collections.abc import Callable
from typing import Final

import aiohttp
from aiohttp import web

from agent.drivers.system.link_timeouts import kernel_silence_s
from agent.foundation.errors import Busy, Malformed
from agent.foundation.ids import SiteId
from agent.wire.home_relay_messages import HOME_MESSAGES, MESSAGE_MARK, CallBack

HOME_PATH: Final = "/relay/2/home"
HEARTBEAT_S: Final = 24.0
"""A guest pings an idle connection at this interval, because some routers forget a connection after 30 s."""
MESSAGE_BYTES_MAX: Final = 4096
"""Three times a gossip packet."""
QUEUED_MAX: Final = 256
"""Messages that wait for a slow connection; further ones are lost, as datagrams would be."""

WebSocket = web.WebSocketResponse | aiohttp.ClientWebSocketResponse
_Outbox = asyncio.Queue[bytes]


class HomeRelayConnections:
    """The open connections of one site with its homes and its guests."""

    def __init__(self, links: set[SiteId], guests_max: int) -> None:
        """``links`` is kept equal to the sites with a connection."""
        self._links, self.guests_max = links, guests_max
        self.guests: dict[SiteId, _Outbox] = {}
        self.homes: dict[SiteId, _Outbox] = {}
        self.guest_hosts: dict[SiteId, str] = {}
        """Where each guest connects from."""
        self.on_packet: Callable[[SiteId, bytes, float], None] = lambda *_: None
        """Also gets the seconds for which the packet has at least waited to be read."""
        self.on_call_back: Callable[[SiteId, CallBack], None] = lambda *_: None
        self.on_change: Callable[[], None] = lambda: None

    def send(self, site: SiteId, packet: bytes) -> None:
        """Send a gossip packet to a home or a guest."""
        if (outbox := self.guests.get(site) or self.homes.get(site)) is not None:
            with contextlib.suppress(asyncio.QueueFull):
                outbox.put_nowait(packet)

    def call_back(self, guest: SiteId, message: CallBack) -> None:
        """Ask a guest for a connection."""
        self.send(guest, MESSAGE_MARK + HOME_MESSAGES.pack(message))

    async def serve_guest(self, request: web.Request, guest: SiteId) -> web.StreamResponse:
        """Be the home of a member until it disconnects; ``Busy`` if there are too many."""
        if len(self.guests) >= self.guests_max and guest not in self.guests:
            text = f"it is the home relay of {self.guests_max} sites, the most that its [relay] sites_max allows"
            raise Busy(text)
        connection = web.WebSocketResponse(
            heartbeat=3 * HEARTBEAT_S, compress=False, timeout=1.0, max_msg_size=MESSAGE_BYTES_MAX
        )
        await connection.prepare(request)
        self.guest_hosts[guest] = (request.remote or "").removeprefix("::ffff:")
        try:
            await self._exchange(guest, connection, self.guests)
        finally:
            if guest not in self.guests:
                self.guest_hosts.pop(guest, None)
        return connection

    async def stay_at(self, home: SiteId, connection: aiohttp.ClientWebSocketResponse) -> None:
        """Be the guest of a relay until the connection ends."""
        async with connection:
            await self._exchange(home, connection, self.homes)

    async def _exchange(self, site: SiteId, connection: WebSocket, outboxes: dict[SiteId, _Outbox]) -> None:
        with contextlib.suppress(OSError, AttributeError):  # it has been closed already
            # Probes every three seconds would cost a metered link 3 MB a day.
            connection.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 0)
        outbox = outboxes[site] = _Outbox(QUEUED_MAX)
        writing = asyncio.create_task(_write(connection, outbox))
        self._changed(site)
        try:
            async for message in connection:
                if message.type is aiohttp.WSMsgType.BINARY:
                    self._received(site, message.data, kernel_silence_s(connection.get_extra_info("socket")))
        finally:
            writing.cancel()
            if outboxes.get(site) is outbox:
                del outboxes[site]
                self._changed(site)

    def _changed(self, site: SiteId) -> None:
        if site in self.guests or site in self.homes:
            self._links.add(site)
        else:
            self._links.discard(site)
        self.on_change()

    def _received(self, site: SiteId, data: bytes, waited_s: float) -> None:
        if not data.startswith(MESSAGE_MARK):
            self.on_packet(site, data, waited_s)
        elif site in self.homes:
            with contextlib.suppress(Malformed):  # a message of a later release
                self.on_call_back(site, HOME_MESSAGES.unpack(data[1:], MESSAGE_BYTES_MAX))


async def _write(connection: WebSocket, outbox: _Outbox) -> None:
    with contextlib.suppress(OSError, aiohttp.ClientError):  # the reader notices the end
        while True:
            await connection.send_bytes(await outbox.get())
