"""Relays connections between two members that cannot reach each other directly.

The relayed data is the TLS session between the two members, so this site can neither read nor change it. It
connects only to the ports in members' records.

A member that cannot be called keeps a connection open here (``WAIT_PATH``). When another member wants to reach
it, this site sends it a number, and it opens a second connection (``COME_PATH``) with that number.
"""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Final, Literal, get_args

from aiohttp import web

from agent.drivers.splice import HEARTBEAT_S, SocketLink, SplicedConnection, StreamLink, splice
from agent.foundation.errors import Malformed, Refused, Unreachable
from agent.foundation.ids import ID_BYTES, SiteId, short
from agent.identity.certificates import Identity
from agent.wire.membership_records import Endpoint

Port = Literal["mesh", "data"]
PORTS: Final[tuple[Port, ...]] = get_args(Port)
TO_PATH: Final = "/relay/1/to/{site}/{port}"
WAIT_PATH: Final = "/relay/1/wait"
COME_PATH: Final = "/relay/1/come/{number}"
RELAYED_MAX: Final = 256
"""Concurrent relayed connections, at most 128 KiB each; a refused member tries another relay."""
WAITING_MAX: Final = 1024
"""Members waiting for callers; a large mesh has enough other relays."""
CONNECT_TIMEOUT_S: Final = 3.0

Caller = Callable[[web.Request], Identity]


class RelayServer:
    """The relay of one site."""

    def __init__(self, where: Callable[[SiteId], Endpoint | None]) -> None:
        """``where`` returns the address of a live member, else None."""
        self._where = where
        self._numbers = count(1)
        self._relayed = 0
        self._waiting: dict[SiteId, web.WebSocketResponse] = {}
        self._coming: dict[int, tuple[SiteId, asyncio.Future[SocketLink]]] = {}

    def is_waiting(self, site: SiteId) -> bool:
        """Whether a member is waiting here for callers."""
        return site in self._waiting

    def routes(self, caller: Caller) -> list[web.RouteDef]:
        """Return the routes for the mesh port; ``caller`` identifies the client or raises ``Refused``."""

        def for_members(
            answer: Callable[[web.Request, SiteId], Awaitable[web.StreamResponse]],
        ) -> Callable[[web.Request], Awaitable[web.StreamResponse]]:
            async def handle(request: web.Request) -> web.StreamResponse:
                try:
                    site = caller(request).site
                except (Refused, Malformed) as error:
                    return web.Response(status=403, text=str(error))
                try:
                    return await answer(request, site)
                except ConnectionError:  # the caller has disconnected
                    return web.Response(status=410, text="the caller is gone")

            return handle

        return [
            web.get(TO_PATH, for_members(self._relay)),
            web.get(WAIT_PATH, for_members(self._wait)),
            web.get(COME_PATH, for_members(self._come)),
        ]

    async def open(self, site: SiteId, port: Port) -> SplicedConnection:
        """Open a connection to a port of a member.

        Raises:
            Unreachable: this site cannot reach it either.
        """
        if (waiting := self._waiting.get(site)) is not None:
            return await self._call_back(site, waiting, port)
        where = self._where(site)
        if where is None:
            raise Unreachable(f"{short(site)} is not a live member, as far as this relay knows")
        number = where.mesh_port if port == "mesh" else where.data_port
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                return StreamLink(*await asyncio.open_connection(where.host, number))
        except OSError as error:  # a TimeoutError is one
            raise Unreachable(f"{short(site)} cannot be reached", why=str(error)) from None

    async def _call_back(
        self, site: SiteId, waiting: web.WebSocketResponse, port: Port
    ) -> SplicedConnection:
        """Ask a waiting member to connect its own ``port`` to this site."""
        number = next(self._numbers)
        link: asyncio.Future[SocketLink] = asyncio.get_running_loop().create_future()
        self._coming[number] = site, link
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await waiting.send_str(f"{number} {port}")
                return await link
        except (OSError, RuntimeError) as error:  # it has just disconnected
            raise Unreachable(f"{short(site)} does not connect back", why=str(error)) from None
        finally:
            del self._coming[number]

    # --- what members ask ------------------------------------------------------------------------
    async def _relay(self, request: web.Request, sender: SiteId) -> web.StreamResponse:
        site, port = _site(request.match_info["site"]), request.match_info["port"]
        if site is None or site == sender or port not in PORTS:
            return web.Response(status=400, text="name another site, and mesh or data")
        if self._relayed >= RELAYED_MAX:
            return web.Response(status=503, text="this relay has too many connections")
        self._relayed += 1
        try:
            far = await self.open(site, "mesh" if port == "mesh" else "data")
            try:
                socket = _socket()
                await socket.prepare(request)
            except BaseException:
                await far.close()
                raise
            await splice(SocketLink(socket), far)
        except Unreachable as error:
            return web.Response(status=502, text=str(error))
        finally:
            self._relayed -= 1
        return socket

    async def _wait(self, request: web.Request, sender: SiteId) -> web.StreamResponse:
        if len(self._waiting) >= WAITING_MAX and sender not in self._waiting:
            return web.Response(status=503, text="too many members wait at this relay")
        socket = _socket()
        await socket.prepare(request)
        self._waiting[sender] = socket
        try:
            async for _ in socket:
                pass  # no messages are expected; ends when the member disconnects
        finally:
            if self._waiting.get(sender) is socket:
                del self._waiting[sender]
        return socket

    async def _come(self, request: web.Request, sender: SiteId) -> web.StreamResponse:
        number = request.match_info["number"]
        called = self._coming.get(int(number)) if number.isdecimal() and len(number) < 16 else None  # noqa: PLR2004 - digits
        if called is None or called[0] != sender or called[1].done():
            return web.Response(status=404, text="no caller waits for this connection")
        socket = _socket()
        await socket.prepare(request)
        if called[1].done():  # the caller has given up meanwhile
            await socket.close()
            return socket
        link = SocketLink(socket)
        called[1].set_result(link)
        await link.is_closed.wait()
        return socket


def _socket() -> web.WebSocketResponse:
    return web.WebSocketResponse(heartbeat=HEARTBEAT_S, compress=False, timeout=1.0)


def _site(text: str) -> SiteId | None:
    try:
        found = bytes.fromhex(text)
    except ValueError:
        return None
    return SiteId(found) if len(found) == ID_BYTES else None
