"""The virtual clock of unit tests skips idle time, and never runs ahead of work."""

import asyncio
import socket
import sys
import threading
import time
from concurrent.futures import Future
from unittest.mock import Mock

import pytest

from tests.unit.virtual_time import VirtualClock, with_slow_threads


@pytest.fixture(autouse=True)
async def _virtual_time():
    with VirtualClock() as clock, clock.driving(asyncio.get_running_loop()):
        yield


async def test_an_idle_loop_skips_to_its_next_timer():
    began = time.monotonic()
    await asyncio.sleep(3600)
    assert time.monotonic() - began == pytest.approx(3600, abs=0.01)


async def test_a_stall_takes_no_time():
    async with asyncio.timeout(0.02):
        time.sleep(0.05)  # noqa: ASYNC251
        await asyncio.sleep(0.01)


async def test_the_work_of_a_child_process_takes_no_time():
    async with asyncio.timeout(0.02):
        child = await asyncio.create_subprocess_exec(sys.executable, "-c", "sum(range(10**7))")
        assert await child.wait() == 0


async def test_the_work_of_a_thread_takes_no_time():
    def compute():
        while time.thread_time() < 0.2:
            pass

    async with asyncio.timeout(0.02):
        await asyncio.to_thread(compute)


async def test_the_clock_does_not_overtake_a_real_timer():
    near, far = socket.socketpair()
    with near, far:
        near.setblocking(False)
        threading.Timer(0.05, far.send, [b"x"]).start()
        async with asyncio.timeout(1):
            assert await asyncio.get_running_loop().sock_recv(near, 1) == b"x"


async def test_a_test_can_act_before_the_result_of_a_thread_that_ends_at_once():
    loop, finished = asyncio.get_running_loop(), Future()
    finished.set_result(7)
    with with_slow_threads(loop):
        result = loop.run_in_executor(Mock(submit=Mock(return_value=finished)), int)
        assert not result.done()
        assert await result == 7
