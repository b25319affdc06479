"""Slots keep the memory of large requests while others follow, and give it back later."""

import asyncio
import os

from agent.drivers.processes.shared_memory import KEPT_BYTES, SharedSlots
from agent.gateway.core import idle_slot_memory
from agent.gateway.core.idle_slot_memory import IdleSlotMemory
from tests.unit.virtual_time import until

LARGE = KEPT_BYTES + 1


async def test_memory_is_kept_for_the_next_request_and_returned_when_none_comes(monkeypatch):
    monkeypatch.setattr(idle_slot_memory, "IDLE_S", 0.1)
    slots = SharedSlots.create(3, 4 << 20)

    def held():
        return round(os.fstat(slots.fileno()).st_blocks * 512 / (1 << 20))

    for index in range(3):
        slots.slot(index)[:LARGE] = bytes(LARGE)
    used = {2}
    memory = IdleSlotMemory(slots, used.__contains__)
    for slot, size in ((0, LARGE), (1, KEPT_BYTES), (2, LARGE)):
        memory.left(slot, size)
    assert held() == 6
    async with asyncio.timeout(5):
        await until(lambda: held() != 6)
        await asyncio.sleep(0.15)
        assert held() == 4, "one is in use, one is small"
        used.clear()
        await until(lambda: held() != 4)
    memory.close()
    slots.close()
