"""Attempts that start one after the other, of which the first success counts."""

import asyncio
import socket
from unittest.mock import Mock

import pytest

from agent.drivers.network.tcp_connect import SEGMENT_BYTES, connect_blocking, first_success

NEVER_S = 1000.0


def fails(text):
    async def attempt():
        raise OSError(text)

    return attempt


async def test_a_failure_starts_the_next_attempt_at_once():
    made = Mock()

    async def works():
        return made

    assert await first_success([(fails("first"), NEVER_S), (works, NEVER_S)]) is made
    made.close.assert_not_called()


async def test_a_late_attempt_may_still_win_and_the_loser_is_closed():
    go, first, second = asyncio.Event(), Mock(), Mock()

    async def late():
        await go.wait()
        return first

    async def later():
        go.set()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            return second  # it connects in the same turn in which it is given up

    assert await first_success([(late, 0.0), (later, NEVER_S)]) is first
    await asyncio.sleep(0.01)
    first.close.assert_not_called()
    second.close.assert_called_once()


async def test_if_all_fail_the_first_error_is_raised():
    with pytest.raises(OSError, match="first"):
        await first_success([(fails("first"), 0.0), (fails("second"), 0.0)])


def test_a_blocking_connection_asks_the_other_end_for_small_packets() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as balancer,
        connect_blocking(("localhost", balancer.getsockname()[1]), 30),
        balancer.accept()[0] as accepted,
    ):
        assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) <= SEGMENT_BYTES
