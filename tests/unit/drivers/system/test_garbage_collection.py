"""Old garbage is freed although the process allocates too little for Python to look for it."""

import asyncio
import gc
import weakref

from agent.drivers.system.garbage_collection import keep_collecting_garbage


async def test_an_old_cycle_is_freed_in_a_quiet_process():
    connection, freed = asyncio.Event(), asyncio.Event()
    connection.itself = connection
    weakref.finalize(connection, freed.set)
    gc.collect()
    del connection
    await asyncio.sleep(0.05)
    assert not freed.is_set()
    collecting = asyncio.create_task(keep_collecting_garbage(0.01))
    await asyncio.wait_for(freed.wait(), 60)
    collecting.cancel()
