"""The speed that a link test finds, on a pretended link with a pretended clock."""

import asyncio

import pytest

from agent.daemon.jobs import link_tests

RESTART_S = 0.4


class Link:
    """It loses time whenever it was idle, as TCP does on a slow uplink whose queue overflows."""

    def __init__(self, bytes_per_s, restart_s):
        self.bytes_per_s, self.restart_s = bytes_per_s, restart_s
        self.now = self.sent = self.calls = 0
        self.lock = asyncio.Lock()

    async def ask(self, count):
        self.now += 0 if self.calls else self.restart_s
        self.calls += 1
        async with self.lock:
            await asyncio.sleep(0)
            self.now += count / self.bytes_per_s
            self.sent += count
        self.calls -= 1


@pytest.mark.parametrize(("mbit", "restart_s"), [(0.1, RESTART_S), (3, RESTART_S), (10, RESTART_S), (1000, 0)])
async def test_the_speed_is_found_within_the_limits_of_time_and_traffic(monkeypatch, mbit, restart_s):
    link = Link(mbit * 125_000, restart_s)
    monkeypatch.setattr(link_tests, "monotonic_s", lambda: link.now)
    assert 0.85 <= await link_tests.measure_rate(link.ask, 0.0) / link.bytes_per_s <= 1.01
    assert link.now < 12
    assert link.sent < 40 << 20
