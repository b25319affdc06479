"""Calls to a slow site do not cost it a handshake each."""

import asyncio
import socket

import pytest

from agent.drivers.mesh import call_budget
from agent.drivers.network import tcp_connect
from agent.drivers.network.connection_pool import SitePool
from agent.foundation.errors import Unreachable
from agent.wire.mesh_calls import Have
from tests.unit.drivers.mesh.test_mesh_server import Two, two

__all__ = ["two"]


class Handshakes:
    """Counts them, and holds them up until ``may_begin`` is set."""

    def __init__(self) -> None:
        self.count, self.may_begin = 0, asyncio.Event()
        self.may_begin.set()


@pytest.fixture
def handshakes(monkeypatch: pytest.MonkeyPatch) -> Handshakes:
    seen, real = Handshakes(), SitePool._handshake

    async def counted(*arguments):
        seen.count += 1
        await seen.may_begin.wait()
        return await real(*arguments)

    monkeypatch.setattr(SitePool, "_handshake", counted)
    return seen


async def call(two: Two, timeout_s: float = 20.0) -> None:
    await two.client.call(two.hub.site, two.where, Have(()), timeout_s)


async def give_up(two: Two) -> None:
    with pytest.raises(Unreachable, match="no response in time"):
        await call(two, 0.02)


async def late_ones_ended(two: Two) -> None:
    await asyncio.gather(*two.client._late._late, return_exceptions=True)


async def test_a_late_answer_does_not_cost_the_connection(two: Two, handshakes: Handshakes):
    await call(two)
    for _ in range(3):
        two.gate = asyncio.Event()
        await give_up(two)
        two.gate.set()
        await late_ones_ended(two)
    await call(two)
    assert handshakes.count == 1


async def test_a_slow_handshake_serves_the_next_call_and_not_the_one_that_was_given_up(
    two: Two, handshakes: Handshakes
):
    handshakes.may_begin.clear()
    await give_up(two)
    handshakes.may_begin.set()
    await late_ones_ended(two)
    await call(two)
    assert (handshakes.count, len(two.heard)) == (1, 1)


async def test_a_site_that_never_answers_holds_few_connections(two: Two, monkeypatch):
    monkeypatch.setattr(call_budget, "LATE_PER_SITE_MAX", 2)
    two.gate = asyncio.Event()
    for _ in range(5):
        await give_up(two)
    await asyncio.sleep(0.05)
    assert len(two.client._pool._acquired) == 2
    two.gate.set()


async def test_a_burst_of_calls_shares_a_few_connections(two: Two, handshakes: Handshakes):
    await asyncio.gather(*(call(two) for _ in range(60)))
    assert len(two.heard) == 60
    assert handshakes.count <= 20


async def test_only_the_caller_probes_and_seldom_while_no_call_waits(two: Two):
    def option(transport, level: int, name: int) -> int:
        return transport.get_extra_info("socket").getsockopt(level, name)

    await call(two)
    (made,) = two.client._pool._made
    (accepted,) = two.server._runner.server.connections
    idle = (made.transport, socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)
    assert option(*idle) == tcp_connect.IDLE_KEEPALIVE_AFTER_S
    assert not option(accepted.transport, socket.SOL_SOCKET, socket.SO_KEEPALIVE)
    two.gate = asyncio.Event()
    await give_up(two)
    assert option(*idle) == tcp_connect.KEEPALIVE_AFTER_S
    two.gate.set()
