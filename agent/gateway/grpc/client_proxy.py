"""Copies the bytes of gRPC clients to and from the library, which listens only at a Unix socket.

The library can neither take over the socket that stays open during a restart
(``agent.daemon.core.persistent_listeners``), nor stop without cancelling calls (``agent.gateway.grpc.goaway``), nor
close silent connections to make room. So the gateway accepts the connections and ends their TLS itself. Asking the
clients that have waited to connect again would not do: gRPC's C library repeats no call of more than 256 KiB.

Once a second, if more than ``CROWDED`` clients are connected, those that have been silent longest are closed until
``SPACIOUS`` are left, but none with a call in progress. Clients reconnect by themselves.
"""

import asyncio
import logging
import socket
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from typing import cast

from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.ticks import sleep_until_tick
from agent.foundation.errors import Busy
from agent.gateway.core.shutdown import Shutdown
from agent.gateway.grpc.goaway import GoawayInserter

CONNECTIONS_MAX = 2048
"""Most client connections; further connections are closed at once. Each takes three descriptors."""
CROWDED = 1024
"""As many connections as the HTTP port allows; beyond this, silent connections are closed."""
SPACIOUS = 768
"""Connections that are left, so that there is room for new ones until the next check."""
SILENT_S = 1.0
"""An honest client has sent something by then."""
LOOK_EVERY_S = 1.0
FIRST_CALL_S = 0.2
"""A new client is asked to leave only after this time, so that the call for which it has connected is on its way."""
LEAVE_S_MAX = 10.0
"""Longest wait for a client that keeps sending, because all new clients wait meanwhile.

Requests that have already been read get more time.
"""
CLOSE_S = 1.0
"""Time for the last answers to reach their clients after the library has stopped."""
SCHEME = "unix-abstract:"
"""The prefix with which the gRPC library writes its own address and the addresses of its peers."""

_log = logging.getLogger(__name__)


class _End(asyncio.Protocol):
    """One of a client's two connections. While it cannot be written to, the other connection is not read."""

    def __init__(self) -> None:
        self.transport: asyncio.Transport | None = None
        self.other: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)  # uvloop's own class is no subclass

    def pause_writing(self) -> None:
        if other := _if_open(self.other):
            other.pause_reading()

    def resume_writing(self) -> None:
        if other := _if_open(self.other):
            other.resume_reading()

    def connection_lost(self, _: Exception | None) -> None:
        if other := _if_open(self.other):
            other.close()


class _LibraryEnd(_End):
    def __init__(self) -> None:
        super().__init__()
        self.goaway = GoawayInserter()

    def data_received(self, data: bytes) -> None:
        if client := _if_open(self.other):
            client.write(self.goaway.pass_on(data))


class Client(_End):
    """A client's connection."""

    def __init__(self, on_made: Callable[["Client"], None]) -> None:
        super().__init__()
        self.host, self.calls = "", 0
        self.heard_at = self._made_at = monotonic_s()
        self.ended = asyncio.Event()
        self._on_made = on_made
        self._library = _LibraryEnd()
        self._early = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Report the connection to the proxy."""
        super().connection_made(transport)
        self._library.other = self.transport
        self.host = (transport.get_extra_info("peername") or ("",))[0].removeprefix("::ffff:")
        self.heard_at = self._made_at = monotonic_s()
        if own := _if_open(self.transport):
            own.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._on_made(self)

    def data_received(self, data: bytes) -> None:
        """Pass the data on, or keep it until the library is connected."""
        self.heard_at = monotonic_s()
        if library := _if_open(self.other):
            library.write(data)
        elif self.other is None and (own := _if_open(self.transport)):
            self._early += data
            own.pause_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        """Close the library's connection too, which cancels the calls."""
        super().connection_lost(exc)
        self.ended.set()

    async def copy(self, to_library: socket.socket) -> None:
        """Copy in both directions until the client's connection has ended."""
        library = self._library
        await asyncio.get_running_loop().create_unix_connection(lambda: library, sock=to_library)
        assert library.transport is not None, "connected"
        self.other = library.transport
        try:
            if self._early and (own := _if_open(self.transport)):
                own.resume_reading()
                early, self._early = self._early, b""
                self.data_received(early)
            await self.ended.wait()
        finally:
            library.transport.abort()

    async def leave(self) -> None:
        """Ask the client to leave; return when it has, or is silent."""
        await asyncio.sleep(self._made_at + FIRST_CALL_S - monotonic_s())
        self._library.goaway.is_wanted = True
        self._library.data_received(b"")
        self.heard_at = monotonic_s()
        while not self.ended.is_set() and (left_s := self.heard_at + SILENT_S - monotonic_s()) > 0:
            with suppress(TimeoutError):
                await asyncio.wait_for(self.ended.wait(), left_s)

    def abort(self) -> None:
        """End the connection, with whatever has not been sent."""
        if self.transport is not None and not self.ended.is_set():
            self.transport.abort()


def _if_open(transport: asyncio.Transport | None) -> asyncio.Transport | None:
    return None if transport is None or transport.is_closing() else transport


def closable(clients: Collection[Client], now: float) -> list[Client]:
    """Return the clients to close, the longest silent first; none with a call in progress or recent data."""
    if len(clients) <= CROWDED:
        return []
    silent = [client for client in clients if now - client.heard_at >= SILENT_S and not client.calls]
    silent.sort(key=lambda client: client.heard_at)
    return silent[: len(clients) - SPACIOUS]


class ClientProxy:
    """All clients of the gRPC port."""

    def __init__(self, library: str, shutdown: Shutdown, start_library: Callable[[], Awaitable[None]]) -> None:
        """Needs a running loop.

        ``library``: the name of its abstract Unix socket. ``start_library`` returns when it listens there.
        """
        self._library, self._shutdown, self._start_library = library, shutdown, start_library
        self._clients: dict[Client, asyncio.Task[None]] = {}
        self._by_peer: dict[str, Client] = {}
        self._leaving: set[asyncio.Task[None]] | None = None
        self._watching: asyncio.Task[None] | None = None

    def accept(self) -> asyncio.Protocol:
        """Return the protocol for a new connection."""
        return Client(self._add)

    def client(self, peer: str) -> Client:
        """Return the client of a call, whose ``peer`` the library names.

        Raises:
            Busy: its connection has ended, or has not come through the port.
        """
        if found := self._by_peer.get(peer):
            return found
        raise Busy("the connection is not open at the gRPC port", mend="connect to that port")

    @contextmanager
    def asking(self, peer: str) -> Iterator[None]:
        """Keep the connection of ``peer`` open while this block answers its call."""
        client = self.client(peer)
        client.calls += 1
        try:
            yield
        finally:
            client.calls -= 1

    def leave_connections(self) -> None:
        """Ask all clients to leave, also those whose handshake is not over yet. The shutdown waits for them."""
        self._leaving = {asyncio.create_task(self._leave(client)) for client in self._clients}

    async def close(self) -> None:
        """End all connections; call it after the library has stopped."""
        if self._clients:
            await asyncio.wait(self._clients.values(), timeout=CLOSE_S)
        tasks = [*self._clients.values(), *(self._leaving or ()), *([self._watching] if self._watching else [])]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _add(self, client: Client) -> None:
        if len(self._clients) >= CONNECTIONS_MAX:
            client.abort()
            return
        self._clients[client] = asyncio.create_task(self._serve(client))
        self._watching = self._watching or asyncio.create_task(self._watch())
        if self._leaving is not None:
            self._leaving.add(asyncio.create_task(self._leave(client)))

    async def _serve(self, client: Client) -> None:
        peer = ""
        try:
            await self._start_library()
            with socket.socket(socket.AF_UNIX) as to_library:
                to_library.setblocking(False)
                to_library.bind("")  # the kernel chooses a name
                to_library.connect(f"\0{self._library}")
                peer = SCHEME + to_library.getsockname()[1:].decode()
                self._by_peer[peer] = client
                await client.copy(socket.socket(fileno=to_library.detach()))
        except (OSError, ImportError) as error:
            _log.warning("a gRPC connection cannot be served: %s", error)
        finally:
            del self._clients[client]
            if self._by_peer.get(peer) is client:
                del self._by_peer[peer]
            client.abort()

    async def _leave(self, client: Client) -> None:
        with suppress(Busy, TimeoutError, ImportError), self._shutdown.request(has_begun=True):
            async with asyncio.timeout(LEAVE_S_MAX):
                await self._start_library()  # or the client, which waits for the library, would count as silent
                await client.leave()

    async def _watch(self) -> None:
        while True:
            await sleep_until_tick(LOOK_EVERY_S)
            if silent := closable(self._clients, monotonic_s()):
                _log.info("closed %d silent gRPC connections to make room", len(silent))
                for client in silent:
                    client.abort()
