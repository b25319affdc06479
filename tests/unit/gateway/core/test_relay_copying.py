"""The bytes of relayed connections, over real sockets."""

import asyncio
import contextlib
import os
import socket

import pytest

from agent.foundation.ids import SiteId
from agent.gateway.core.relay_copying import RelayCopying
from agent.wire.gateway_control_messages import RelayEnded, RelayStarted

ONE, OTHER, THIRD = (SiteId(bytes([number]) * 32) for number in range(3))


@pytest.fixture
def sockets():
    with contextlib.ExitStack() as stack:
        yield stack


def relayed(copying, sockets, caller, site):
    (here, near), (far, there) = socket.socketpair(), socket.socketpair()
    for sock in (here, near, far, there):
        sock.setblocking(False)
    copying.start(RelayStarted(7, caller, site), near, far)
    return sockets.enter_context(here), sockets.enter_context(there)


async def read_all(connection):
    data = b""
    while piece := await asyncio.get_running_loop().sock_recv(connection, 1 << 20):
        data += piece
    return data


async def test_all_bytes_arrive_also_after_one_side_has_finished_sending(sockets):
    ended, loop, data = asyncio.Queue(), asyncio.get_running_loop(), os.urandom(3 << 20)
    here, there = relayed(RelayCopying(0, ended.put_nowait), sockets, ONE, OTHER)
    here.send(b"question")
    here.shutdown(socket.SHUT_WR)
    assert await read_all(there) == b"question"
    reading = asyncio.create_task(read_all(here))
    await loop.sock_sendall(there, data)
    there.close()
    assert await reading == data
    assert await ended.get() == RelayEnded(7, 8, len(data))


async def test_a_site_with_many_connections_gets_no_more_than_one_with_one(sockets):
    copying, loop = RelayCopying(4 << 20, lambda _: None), asyncio.get_running_loop()
    got, enough = {ONE: 0, OTHER: 0}, asyncio.Event()
    began = loop.time()

    async def receive(sender, connection):
        while sum(got.values()) < 4 << 20:
            size = len(await loop.sock_recv(connection, 1 << 20))
            got[sender] += size
        enough.set()

    tasks = []
    for sender in (ONE, ONE, ONE, ONE, ONE, OTHER):
        here, there = relayed(copying, sockets, sender, THIRD)
        tasks += map(asyncio.create_task, (loop.sock_sendall(here, bytes(8 << 20)), receive(sender, there)))
    await enough.wait()
    assert loop.time() - began > 0.7, "the rate, less a burst of a quarter of a second"
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    await copying.close()
    assert got[OTHER] > 0.3 * sum(got.values()), "a sixth without sharing by site"
