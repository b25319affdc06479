import asyncio
import gc

from agent.drivers.system.shielding import shield


async def test_a_failure_at_the_moment_of_the_cancellation_is_not_reported():
    loop, reports = asyncio.get_running_loop(), []
    loop.set_exception_handler(lambda _, context: reports.append(context["message"]))
    call = loop.create_future()
    shield(call).cancel()
    call.set_exception(OSError("refused"))
    del call
    await asyncio.sleep(0.01)
    gc.collect()
    assert reports == []
