"""Bursts of new connections."""

import asyncio

from agent.drivers.network.dial_queue import DialQueue


async def dial(callers, *, is_dead=False):
    """Return who has connected, and how many attempts ran at the start of each. All exceed the usual time limit."""
    queue = DialQueue(2)
    running = []
    at_once = []

    async def connect():
        running.append(None)
        at_once.append(len(running))
        for _ in range(10):
            await asyncio.sleep(0)
        running.pop()
        if is_dead:
            raise TimeoutError

    results = await asyncio.gather(*(queue.run("hub", connect, 0) for _ in range(callers)), return_exceptions=True)
    return [result is None for result in results], at_once


async def test_a_burst_connects_in_turns_and_gives_no_slow_handshake_up():
    results, at_once = await dial(20)
    assert all(results)
    assert (len(at_once), max(at_once)) == (20, 2)


async def test_the_usual_time_limit_holds_without_a_burst():
    assert await dial(2) == ([False, False], [1, 2])


async def test_a_burst_to_a_dead_site_fails_with_its_first_turn():
    assert await dial(100, is_dead=True) == ([False] * 100, [1, 2])
