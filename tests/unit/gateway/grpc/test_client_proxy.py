"""The connections of gRPC clients, on real sockets, with a plain server in the library's place."""

import asyncio
import secrets
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from unittest.mock import AsyncMock

import pytest

from agent.foundation.errors import Busy
from agent.gateway.core import shutdown as shutdown_module
from agent.gateway.core.shutdown import Shutdown
from agent.gateway.grpc import client_proxy
from agent.gateway.grpc.client_proxy import SCHEME, Client, ClientProxy, closable
from agent.gateway.grpc.goaway import GOAWAY

Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]
SETTINGS = bytes((0, 0, 0, 4, 0, 0, 0, 0, 0))


@dataclass
class Rig:
    proxy: ClientProxy
    shutdown: Shutdown
    port: int
    arrived: asyncio.Queue[Stream]
    stack: AsyncExitStack

    async def connect(self) -> tuple[Stream, Stream, str]:
        """Return the client's end, the library's end, and the library's name for the client."""
        client = await asyncio.open_connection("127.0.0.1", self.port)
        client[1].write(b"early")
        library = await self.arrived.get()
        for _, writer in (client, library):
            self.stack.callback(writer.close)
        assert await library[0].readexactly(5) == b"early"
        return client, library, SCHEME + library[1].get_extra_info("peername")[1:].decode()


@pytest.fixture
async def rig(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Rig]:
    for name, value in {"LOOK_EVERY_S": 0.01, "FIRST_CALL_S": 0.0, "CLOSE_S": 0.0}.items():
        monkeypatch.setattr(client_proxy, name, value)
    monkeypatch.setattr(shutdown_module, "LATE_S", 0.01)
    name, shutdown, arrived = secrets.token_hex(16), Shutdown(), asyncio.Queue[Stream]()
    proxy = ClientProxy(name, shutdown, AsyncMock())
    shutdown.leave_connections.append(proxy.leave_connections)
    library = await asyncio.start_unix_server(lambda *ends: arrived.put_nowait(ends), f"\0{name}")
    port = await asyncio.get_running_loop().create_server(proxy.accept, "127.0.0.1", 0)
    async with library, port, AsyncExitStack() as stack:
        stack.push_async_callback(proxy.close)
        yield Rig(proxy, shutdown, port.sockets[0].getsockname()[1], arrived, stack)


def test_the_longest_silent_give_way_until_there_is_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_proxy, "CROWDED", 4)
    monkeypatch.setattr(client_proxy, "SPACIOUS", 2)
    clients = [Client(print) for _ in range(5)]
    for client, silent_s in zip(clients, (0.9, 9.0, 2.0, 7.0, 5.0), strict=True):
        client.heard_at = -silent_s
    assert [-closed.heard_at for closed in closable(clients, 0.0)] == [9.0, 7.0, 5.0]
    assert closable(clients[:4], 0.0) == []
    clients[1].calls = clients[2].calls = 1
    assert [-closed.heard_at for closed in closable(clients, 0.0)] == [7.0, 5.0]


async def test_a_client_with_a_call_under_way_is_not_closed_to_make_room(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    (busy, library, peer), (idle, of_idle, _) = await rig.connect(), await rig.connect()
    with rig.proxy.asking(peer):
        with rig.proxy.asking(peer):
            pass
        for name in ("CROWDED", "SPACIOUS", "SILENT_S"):
            monkeypatch.setattr(client_proxy, name, 0)
        assert await idle[0].read() == await of_idle[0].read() == b""
        library[1].write(SETTINGS)
        assert await busy[0].readexactly(len(SETTINGS)) == SETTINGS
    assert await busy[0].read() == b""


async def test_a_client_beyond_the_limit_is_closed(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_proxy, "CONNECTIONS_MAX", 1)
    await rig.connect()
    reader, writer = await asyncio.open_connection("127.0.0.1", rig.port)
    assert await reader.read() == b""
    writer.close()


async def test_only_open_connections_of_the_port_are_known(rig: Rig) -> None:
    client, library, peer = await rig.connect()
    assert rig.proxy.client(peer).host == "127.0.0.1"
    client[1].close()
    assert await library[0].read() == b""
    for unknown in (peer, "unix:"):
        with pytest.raises(Busy, match="not open at the gRPC port"):
            rig.proxy.client(unknown)


@pytest.mark.parametrize("sender", [0, 1])
async def test_a_slow_reader_slows_the_sender_and_gets_everything(rig: Rig, sender: int) -> None:
    ends = (await rig.connect())[:2]
    writer, reader, piece = ends[sender][1], ends[1 - sender][0], b"\xff" * (1 << 20)
    count = 0
    with suppress(TimeoutError):
        while count < 100:
            writer.write(piece)
            count += 1
            await asyncio.wait_for(writer.drain(), 0.1)
    assert count < 100
    writer.close()
    assert await reader.read() == piece * count


async def test_a_restart_waits_until_its_clients_have_left(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("SILENT_S", "LEAVE_S_MAX"):
        monkeypatch.setattr(client_proxy, name, 600.0)
    connections = [await rig.connect()]
    rig.shutdown.begin(600.0, is_followed=True)
    stopped = asyncio.create_task(rig.shutdown.run())
    connections.append(await rig.connect())  # as after a late handshake
    for client, library, _ in connections:
        library[1].write(SETTINGS)
        assert await client[0].readexactly(len(SETTINGS + GOAWAY)) == SETTINGS + GOAWAY
        await asyncio.sleep(0.03)
        assert not stopped.done()
        client[1].close()
    await stopped


@pytest.mark.parametrize(("short", "long"), [("SILENT_S", "LEAVE_S_MAX"), ("LEAVE_S_MAX", "SILENT_S")])
async def test_a_client_that_stays_does_not_hold_up_a_restart(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, short: str, long: str
) -> None:
    monkeypatch.setattr(client_proxy, short, 0.05)
    monkeypatch.setattr(client_proxy, long, 600.0)
    await rig.connect()
    rig.shutdown.begin(600.0, is_followed=True)
    await asyncio.wait_for(rig.shutdown.run(), 60.0)
