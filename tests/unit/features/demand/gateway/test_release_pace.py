"""Requests that have waited for a load reach the new copy a few at a time."""

import asyncio

import pytest

from agent.features.demand.gateway import release_pace
from agent.features.demand.gateway.release_pace import AT_ONCE, ReleasePace


async def test_a_crowd_goes_in_order_and_a_few_at_a_time():
    pace = ReleasePace()
    running = set()
    begun = {}

    async def ask(number):
        async with pace.turn("m", 60):
            running.add(number)
            begun[number] = len(running)
            await asyncio.sleep(0)
            running.remove(number)

    await asyncio.gather(*map(ask, range(100)))
    assert list(begun) == list(range(100))
    assert max(begun.values()) == AT_ONCE


@pytest.mark.parametrize(("turn_s", "wait_s"), [(0.01, 60), (60, 0.01)])
async def test_long_answers_do_not_hold_up_the_line(monkeypatch, turn_s, wait_s):
    monkeypatch.setattr(release_pace, "TURN_S_MAX", turn_s)
    pace = ReleasePace()
    all_running = asyncio.Barrier(3 * AT_ONCE)

    async def ask():
        async with pace.turn("m", wait_s):
            return await all_running.wait()

    places = await asyncio.wait_for(asyncio.gather(*(ask() for _ in range(all_running.parties))), 20)
    assert len(set(places)) == all_running.parties
