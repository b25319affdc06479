"""Open sessions of a revoked key end at once at both ends; others stay."""

import asyncio
import socket
import struct
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from pathlib import Path

import pytest
import uvloop

from agent.drivers.mesh.client import MeshClient
from agent.drivers.network import tls
from agent.drivers.network.connection_pool import Dialed, SitePool, Target, close_refused
from agent.drivers.system.keystore import SiteKeys
from agent.foundation.errors import Unreachable
from agent.wire.membership_records import Endpoint
from agent.wire.mesh_calls import Done, Have
from tests.unit.drivers.cluster_of_site_keys import Listener, founded, joined


class Members:
    """A hub that listens and two members that call it; ``revoked`` is what everybody knows."""

    def __init__(self, hub: SiteKeys, one: SiteKeys, other: SiteKeys) -> None:
        self.revoked: dict[bytes, str] = {}
        self.keys = (hub, one, other)
        self.listener = Listener(hub, self.verify(hub))
        self.clients = [MeshClient(keys, self.verify(keys)) for keys in (one, other)]

    def verify(self, keys: SiteKeys) -> tls.Verify:
        return tls.verifier(keys, lambda: self.revoked, lambda: datetime.now(UTC))

    @property
    def where(self) -> Endpoint:
        return self.listener.where

    async def call(self, number: int) -> object:
        site = self.keys[0].site
        return await self.clients[number].call(site, self.where, Have(()), 5)


@pytest.fixture
async def members(tmp_path: Path) -> AsyncIterator[Members]:
    hub = founded(tmp_path / "hub")
    made = Members(hub, joined(hub, tmp_path / "one"), joined(hub, tmp_path / "other"))
    await made.listener.start()
    yield made
    for client in made.clients:
        await client.close()
    await made.listener.stop()


async def test_the_listener_ends_a_revoked_sites_idle_session_and_no_other(members: Members) -> None:
    await members.call(0)
    await members.call(1)
    members.revoked[members.keys[1].site] = "lost"
    assert members.listener.server.close_refused() == 1
    with pytest.raises(Unreachable, match="disconnected"):
        await members.call(0)
    with pytest.raises(Unreachable, match="is revoked; lost"):
        await members.call(0)
    assert (await members.call(1)) == (members.keys[0].site, Done())


async def test_a_call_under_way_to_a_revoked_site_ends_at_once(members: Members) -> None:
    members.listener.gate = asyncio.Event()
    calls = [asyncio.create_task(members.call(number)) for number in (0, 1)]
    for _ in calls:
        await members.listener.heard.get()
    members.revoked[members.keys[0].site] = ""
    assert members.clients[0].close_refused() == 1
    with pytest.raises(Unreachable, match="does not respond"):
        await calls[0]
    assert not calls[1].done()
    assert members.clients[1].close_refused() == 1
    with pytest.raises(Unreachable):
        await calls[1]


async def test_a_pooled_session_is_not_used_again(members: Members) -> None:
    await members.call(0)
    assert members.clients[0].close_refused() == 0
    members.revoked[members.keys[0].site] = ""
    assert members.clients[0].close_refused() == 1
    with pytest.raises(Unreachable, match="is revoked"):
        await members.call(0)


async def test_anonymous_and_closed_connections_are_left_alone(members: Members) -> None:
    context = tls.renew_context(members.keys[1])
    reader, writer = await asyncio.open_connection(members.where.host, members.where.mesh_port, ssl=context)
    writer.write(b"GET /join/1/chain HTTP/1.1\r\nHost: a\r\n\r\n")
    assert b"200" in await reader.readline()
    members.revoked[members.keys[1].site] = ""
    assert members.listener.server.close_refused() == 0
    writer.close()
    assert close_refused([None, writer.transport], members.verify(members.keys[0])) == 0


async def test_a_call_that_waits_at_an_address_which_the_site_has_left_ends_at_once(members: Members) -> None:
    members.listener.gate = asyncio.Event()
    call = asyncio.create_task(members.call(0))
    await members.listener.heard.get()
    hub, client = members.keys[0].site, members.clients[0]
    client.member_moved(hub, members.where.host)
    client.member_moved(members.keys[1].site, "10.9.9.9")
    client.left_addresses(lambda _: True)
    await asyncio.sleep(0)
    assert not call.done()
    client.member_moved(hub, "10.9.9.9")
    with pytest.raises(Unreachable, match="does not respond"):
        await call


async def test_a_call_from_an_address_that_this_machine_has_left_ends_at_once(members: Members) -> None:
    members.listener.gate = asyncio.Event()
    call = asyncio.create_task(members.call(0))
    await members.listener.heard.get()
    members.clients[0].left_addresses(lambda address: address != "127.0.0.1")
    with pytest.raises(Unreachable, match="does not respond"):
        await call


async def test_a_way_that_swallows_packets_is_noticed_within_seconds(members: Members) -> None:
    await members.call(0)
    ((transport, _),) = members.clients[0]._pool._open()
    door = members.listener.server.gate
    assert door is not None
    assert door._listening is not None
    for end in (transport.get_extra_info("socket"), door._listening):
        assert end.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        silent_ms = end.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)
        assert 0 < silent_ms <= 10_000
    segment = transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)
    assert segment <= 1280 - 60, "the smallest link of IPv6, less its headers"


async def test_a_call_that_is_cancelled_at_any_moment_leaves_no_stale_transport(members: Members) -> None:
    """A socket that is closed under its transport makes the next user of that descriptor fail."""
    loop = asyncio.get_running_loop()
    for turns in range(30):
        client = MeshClient(members.keys[1], members.verify(members.keys[1]))
        call = asyncio.create_task(client.call(members.keys[0].site, members.where, Have(()), 5))
        for _ in range(turns):
            await asyncio.sleep(0)
        call.cancel()
        await asyncio.gather(call, return_exceptions=True)
        stale = [
            transport
            for transport in loop._transports.values()
            if not transport.is_closing() and transport._sock.fileno() < 0
        ]
        assert stale == []
        await client.close()
    await asyncio.sleep(0.1)  # the listener ends its side


def test_a_peer_that_is_gone_at_once_leaves_no_descriptor_to_be_closed_twice(tmp_path: Path) -> None:
    keys = founded(tmp_path / "hub")
    context, verify = tls.client_context(keys), tls.verifier(keys, set, lambda: datetime.now(UTC))

    async def handshakes() -> None:
        pool = SitePool(verify)
        with socket.create_server(("127.0.0.1", 0)) as listening:
            for _ in range(20):
                near = socket.create_connection(listening.getsockname())
                far, _ = listening.accept()
                far.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                far.close()
                with pytest.raises((OSError, RuntimeError)):
                    await pool._handshake(Dialed(near), context, Target(None))
                for _ in range(10):  # uvloop closes the transport in the next turns
                    await asyncio.sleep(0)
                assert near.detach() == -1
        await pool.close()

    uvloop.run(handshakes())
