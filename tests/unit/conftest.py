"""Settings of all unit tests."""

import asyncio
import sys
import time

import pytest

from agent.drivers.system import keystore
from tests.process import forked_children
from tests.unit.virtual_time import VirtualClock

keystore._SCRYPT_N = 2  # guessing a passphrase is cheap here, so that the tests are quick

CLOCK_STEP_MAX_S = 0.002
"""Above the event loop's resolution of 1 ms, and well below the timeouts that tests set."""


def pytest_collection_finish(session: pytest.Session) -> None:
    """Load PyTorch's exporter once for all test processes."""
    if "torch" in sys.modules and session.config.getoption("forks", None):
        forked_children.export_a_model()


@pytest.fixture
def virtual_clock():
    """Stop ``time.monotonic`` in all threads, until the test calls ``advance``."""
    with VirtualClock() as clock:
        yield clock


@pytest.fixture
async def clock_without_stalls(monkeypatch):
    """Stop the monotonic clock while a busy machine stalls this process, so that short timers keep their order."""
    real, loop = time.monotonic, asyncio.get_running_loop()
    now = read_at = real()

    def monotonic():
        nonlocal now, read_at
        before, read_at = read_at, real()
        now += min(read_at - before, CLOCK_STEP_MAX_S)
        return now

    def tick():
        nonlocal timer
        timer = loop.call_later(CLOCK_STEP_MAX_S / 2, tick)  # a longer sleep of the loop would count as a stall

    monkeypatch.setattr(time, "monotonic", monotonic)
    timer = loop.call_soon(tick)
    yield
    timer.cancel()
