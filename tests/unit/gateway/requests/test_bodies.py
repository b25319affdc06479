"""A burst of large bodies uses its application's memory for whole bodies, and not for halves."""

import asyncio
from contextlib import suppress

from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import Busy
from agent.gateway.requests.bodies import BODIES_OF_ONE, BodyReader

LIMIT = 16 << 20
SIZE = LIMIT // 8


class Upload:
    """A body that comes in 16 parts within two seconds."""

    size = SIZE
    has_data = False

    async def wait(self):
        await asyncio.sleep(0.125)

    def take(self):
        return [bytes(SIZE // 16)]


async def test_most_bodies_that_fit_run_at_once_when_many_arrive_side_by_side():
    reader, running = BodyReader(LIMIT), []

    async def ask():
        with suppress(Busy):
            async with reader.multiplexed_body(Upload(), "chat", monotonic_s() + 10) as body:
                running.append(len(body))
                await asyncio.sleep(60)

    asking = asyncio.gather(*(ask() for _ in range(40)))
    await asyncio.sleep(5)  # before the first refusal frees memory
    fitting = BODIES_OF_ONE * LIMIT // SIZE
    assert 2 * fitting / 3 <= len(running) <= fitting + 1
    await asking
    assert (reader._held, reader._held_by) == (0, {})
