"""Time limits grow with the links that are used inside them, and with no others."""

import asyncio
import socket

import pytest

from agent.drivers.system.link_timeouts import kernel_round_trip_s, link_timeout, note_round_trip


async def call(round_trip_s, takes_s):
    note_round_trip(round_trip_s)
    await asyncio.sleep(takes_s)
    return "answer"


async def test_slow_link_extends_all_enclosing_limits_also_from_another_task():
    async with link_timeout(0.02), link_timeout(0.02):
        assert await asyncio.create_task(call(2.0, 0.25)) == "answer"


@pytest.mark.parametrize(("round_trip_s", "grown_s_max"), [(0.001, 60.0), (0.025, 60.0), (2.0, 0.05)])
async def test_limit_still_expires(round_trip_s, grown_s_max):
    with pytest.raises(TimeoutError):
        async with link_timeout(0.02, grown_s_max=grown_s_max):
            await call(round_trip_s, 10.0)


async def test_slow_link_of_an_earlier_call_does_not_count():
    async with link_timeout(1.0, 2.0):
        pass
    with pytest.raises(TimeoutError):
        async with link_timeout(0.02):
            await call(0.0, 10.0)


def test_kernel_tells_the_round_trip_of_an_open_connection_only():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as connection:
        assert 0 < kernel_round_trip_s(connection) < 1
    assert kernel_round_trip_s(connection) == 0
