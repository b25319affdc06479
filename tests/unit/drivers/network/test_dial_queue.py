"""Bursts of new connections."""

import asyncio

from agent.drivers.network import dial_queue
from agent.drivers.network.dial_queue import DialQueue


async def dial(callers, time_outs, on_attempt=lambda: None):
    """Return each caller's result, and how many attempts ran at the start of each."""
    queue = DialQueue(2)
    running = []
    at_once = []

    async def connect():
        running.append(None)
        at_once.append(len(running))
        is_late = len(at_once) <= time_outs
        await asyncio.sleep(0)
        on_attempt()
        running.pop()
        if is_late:
            raise TimeoutError
        return "connected"

    results = await asyncio.gather(*(queue.run("hub", connect) for _ in range(callers)), return_exceptions=True)
    return [result == "connected" for result in results], at_once


async def test_a_burst_connects_in_turns_despite_some_time_outs():
    results, at_once = await dial(20, time_outs=3)
    assert all(results)
    assert max(at_once) == 2


async def test_a_time_out_without_a_burst_is_final():
    assert await dial(2, time_outs=1) == ([False, True], [1, 2])


async def test_a_burst_to_a_dead_site_fails_without_a_turn_for_everyone(monkeypatch):
    seconds = []
    monkeypatch.setattr(dial_queue, "monotonic_s", lambda: sum(seconds))
    results, at_once = await dial(100, time_outs=1000, on_attempt=lambda: seconds.append(3))
    assert not any(results)
    assert len(at_once) < 10
