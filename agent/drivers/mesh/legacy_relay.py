"""Relayed connections as sites without ``Capability.ONE_PORT`` make them: each one in a WebSocket, under ``/relay/1``.

They are used only if one of the three sites is that old. A site that cannot be called keeps a connection open at some
relays (``WAIT_PATH``). When a member wants to reach it, the relay sends it a number, and it opens a second connection
(``COME_PATH``) with that number. It is not told who calls, so only the caller and the relay check residency.
"""

import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Final

import aiohttp
from aiohttp import web

from agent.drivers.mesh.dialer import DIRECT_TIMEOUT_S, Dialer
from agent.drivers.mesh.relay_server import RelaySlots, number_in, site_in
from agent.drivers.mesh.server import MemberHandler
from agent.drivers.network.connection_pool import Target
from agent.drivers.network.splice import HEARTBEAT_S, SocketLink, SplicedConnection, StreamLink, splice
from agent.drivers.system.link_timeouts import link_timeout
from agent.foundation.errors import AtollError, Busy, Malformed, NotFound
from agent.foundation.ids import SiteId
from agent.foundation.link_limits import DIRECT_ROUND_TRIPS
from agent.logic.membership.member_addresses import has_one_port
from agent.logic.site.mesh.connection_planning import ConnectionPlanner

TO_PATH: Final = "/relay/1/to/{site}/{port}"
WAIT_PATH: Final = "/relay/1/wait"
COME_PATH: Final = "/relay/1/come/{number}"
PORTS: Final = ("mesh", "data")
WAITING_MAX: Final = 1024
"""Members waiting for callers; a large mesh has enough other relays."""
COMING_MAX: Final = 64
"""Relayed connections to this site at a time."""

OpenSocket = Callable[[SiteId, str], Awaitable[aiohttp.ClientWebSocketResponse]]
"""Opens a WebSocket at a member; raises ``AtollError``."""


class LegacyRelay:
    """One site's part in such connections: as their relay, their caller, or their target."""

    def __init__(self, planner: ConnectionPlanner, dialer: Dialer, places: RelaySlots, open_socket: OpenSocket) -> None:
        self._planner, self._dialer, self._places = planner, dialer, places
        self._open_socket = open_socket
        self._numbers = count(1)
        self._waiting: dict[SiteId, web.WebSocketResponse] = {}
        self._coming: dict[int, tuple[SiteId, asyncio.Future[SocketLink]]] = {}
        self._splices: set[asyncio.Task[None]] = set()
        self._calls_back: set[asyncio.Task[None]] = set()
        self.adopt_data: Callable[[socket.socket, SiteId], None] = lambda sock, _: sock.close()
        """As ``Dialer.adopt``, for a caller that cannot say in its handshake that it wants the gateway."""

    def handlers(self) -> dict[str, MemberHandler]:
        """The handlers of members' GET requests, by path."""
        return {TO_PATH: self._relay, WAIT_PATH: self._wait, COME_PATH: self._come}

    def is_waiting(self, site: SiteId) -> bool:
        """Whether a member is waiting here for callers."""
        return site in self._waiting

    async def close(self) -> None:
        """End all connections of which this site is an end."""
        tasks = [*self._splices, *self._calls_back]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    # --- as the caller ---------------------------------------------------------------------------
    async def connect(self, relay: SiteId, target: Target) -> socket.socket:
        """Connect to a member through ``relay``, which may be this site; raises ``OSError``."""
        assert target.site is not None, "a member"
        record = self._planner.record(target.site)
        port = "data" if target.is_data and not (record and has_one_port(record)) else "mesh"
        if relay == self._planner.own().site:
            return await self._socket_of(await self._open(target.site, port))
        try:
            opened = await self._open_socket(relay, TO_PATH.format(site=target.site.hex(), port=port))
        except AtollError as error:
            raise OSError(error.why or str(error)) from None
        return await self._socket_of(SocketLink(opened))

    async def _socket_of(self, link: SplicedConnection) -> socket.socket:
        """One end of a socket pair, whose other end is spliced with ``link``."""
        near, far = socket.socketpair()
        near.setblocking(False)

        async def copy() -> None:
            await splice(link, StreamLink(*await asyncio.open_unix_connection(sock=far)))

        task = asyncio.create_task(copy())
        self._splices.add(task)
        task.add_done_callback(self._splices.discard)
        return near

    # --- as the target ---------------------------------------------------------------------------
    async def wait_at(self, relay: SiteId) -> None:
        """Wait at a relay for callers, until the connection ends."""
        with contextlib.suppress(AtollError, aiohttp.ClientError, OSError):
            async with await self._open_socket(relay, WAIT_PATH) as connection:
                async for message in connection:
                    if message.type is not aiohttp.WSMsgType.TEXT:
                        continue
                    number, _, port = message.data.partition(" ")
                    is_full = len(self._splices) + len(self._calls_back) >= COMING_MAX
                    if number.isdecimal() and port in PORTS and not is_full:
                        task = asyncio.create_task(self._call_back(relay, number, port))
                        self._calls_back.add(task)
                        task.add_done_callback(self._calls_back.discard)

    async def _call_back(self, relay: SiteId, number: str, port: str) -> None:
        with contextlib.suppress(AtollError, OSError):
            link = SocketLink(await self._open_socket(relay, COME_PATH.format(number=number)))
            adopt = self.adopt_data if port == "data" else self._dialer.adopt
            adopt(await self._socket_of(link), relay)

    # --- as the relay ----------------------------------------------------------------------------
    async def _open(self, site: SiteId, port: str) -> SplicedConnection:
        async with link_timeout(DIRECT_TIMEOUT_S, self._planner.link_s(site), DIRECT_ROUND_TRIPS):
            if (waiting := self._waiting.get(site)) is not None:
                return await self._have_it_come(site, waiting, port)
            record = self._planner.record(site)
            number = record.endpoint.data_port if record is not None and port == "data" else None
            made = await self._dialer.connect_directly(site, number, is_for_another=True)
            return StreamLink(*await asyncio.open_connection(sock=made.socket))

    async def _have_it_come(self, site: SiteId, waiting: web.WebSocketResponse, port: str) -> SplicedConnection:
        number = next(self._numbers)
        link: asyncio.Future[SocketLink] = asyncio.get_running_loop().create_future()
        self._coming[number] = site, link
        try:
            await waiting.send_str(f"{number} {port}")
            return await link
        except RuntimeError as error:
            raise OSError("it has just disconnected") from error
        finally:
            del self._coming[number]

    async def _relay(self, request: web.Request, sender: SiteId) -> web.StreamResponse:
        site, port = site_in(request, "site"), request.match_info["port"]
        if port not in PORTS:
            raise Malformed("the port is mesh or data")
        with self._places.take(sender, site):
            far = await self._open(site, port)
            try:
                near = await _accepted(request)
            except BaseException:
                await far.close()
                raise
            await splice(SocketLink(near), far)
        return near

    async def _wait(self, request: web.Request, sender: SiteId) -> web.StreamResponse:
        self._places.require_enabled()
        if len(self._waiting) >= WAITING_MAX and sender not in self._waiting:
            raise Busy("too many members wait at this relay")
        connection = self._waiting[sender] = await _accepted(request)
        try:
            async for _ in connection:
                pass  # no messages are expected; ends when the member disconnects
        finally:
            if self._waiting.get(sender) is connection:
                del self._waiting[sender]
        return connection

    async def _come(self, request: web.Request, sender: SiteId) -> web.StreamResponse:
        called = self._coming.get(number_in(request))
        if called is None or called[0] != sender or called[1].done():
            raise NotFound("no caller waits for this connection")
        connection = await _accepted(request)
        if called[1].done():  # the caller has given up meanwhile
            await connection.close()
            return connection
        link = SocketLink(connection)
        called[1].set_result(link)
        await link.is_closed.wait()
        return connection


async def _accepted(request: web.Request) -> web.WebSocketResponse:
    connection = web.WebSocketResponse(heartbeat=HEARTBEAT_S, compress=False, timeout=1.0)
    await connection.prepare(request)
    return connection
