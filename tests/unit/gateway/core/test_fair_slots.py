"""Places go to applications by what their requests have used."""

import asyncio
import time

import pytest

from agent.gateway.core.fair_slots import FairSlots
from agent.logic.serving.fair_queue import Priority, QueueTurn


async def test_who_sends_long_requests_gets_no_more_than_its_share() -> None:
    """Each request is expected to take 1 ms; those of the first application take 10."""
    places, used_us = FairSlots(range(1)), {0: 10_000, 1: 1000}
    turns = {number: QueueTurn(number, 1, Priority.NORMAL, 1000) for number in used_us}
    deadline = time.monotonic() + 60
    order = list[int]()

    async def ask(number: int) -> None:
        place = await places.take(turns[number], deadline)
        order.append(number)
        places.give_back(turns[number], place, used_us=used_us[number])

    first = await places.take(turns[0], deadline)
    async with asyncio.TaskGroup() as group:
        for _ in range(100):
            for number in turns:
                group.create_task(ask(number))
        await asyncio.sleep(0)
        places.give_back(turns[0], first)
    counts = [order[:88].count(number) for number in turns]
    assert counts[1] == 10 * counts[0]


async def test_nobody_has_to_make_up_for_having_used_idle_places() -> None:
    places, deadline = FairSlots(range(2), lambda count: count), time.monotonic() + 60
    one, other = (QueueTurn(number, 1, Priority.NORMAL, 1000) for number in range(2))
    place = await places.take(one, deadline)
    places.give_back(one, place, used_us=10**9)
    held = [await places.take(other, deadline) for _ in range(2)]
    order = list[QueueTurn]()

    async def ask(turn: QueueTurn) -> None:
        place = await places.take(turn, deadline)
        order.append(turn)
        places.give_back(turn, place)

    async with asyncio.TaskGroup() as group:
        for turn in (one, other) * 5:
            group.create_task(ask(turn))
        await asyncio.sleep(0)
        places.give_back(other, held[0])
    assert order[:4].count(one) in (2, 3)
    places.give_back(other, held[1])


@pytest.mark.parametrize(("total", "is_shared", "taken"), [(4, True, 3), (16, True, 15), (1, True, 1), (4, False, 4)])
async def test_several_priorities_do_not_take_the_place_that_is_kept_for_others(total, is_shared, taken):
    places = FairSlots(range(total))
    turns = [QueueTurn(0, 1, priority, 1000, is_shared=is_shared) for priority in Priority] * total
    tasks = [asyncio.create_task(places.take(turn, time.monotonic() + 60)) for turn in turns]
    await asyncio.sleep(0)
    assert sum(task.done() for task in tasks) == taken
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
