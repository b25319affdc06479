"""How long a model stays loaded for its last requests."""

import asyncio

from agent.daemon.models.delayed_unloads import REQUEST_S_MAX, DelayedUnloads


async def test_each_model_waits_for_its_own_requests_and_a_moved_one_to_their_end():
    unloaded = []
    in_use = {b"removed", b"moved"}
    unloads = DelayedUnloads(1.0, unloaded.append)
    unloads.is_in_use = in_use.__contains__
    unloads.begin(b"idle")
    unloads.begin(b"removed")
    unloads.begin(b"moved", may_finish=True)

    await asyncio.sleep(2)
    assert unloaded == [b"idle"]
    await asyncio.sleep(2 * REQUEST_S_MAX)
    assert unloaded == [b"idle", b"removed"]
    in_use.clear()
    await asyncio.sleep(2)
    assert unloaded == [b"idle", b"removed", b"moved"]
