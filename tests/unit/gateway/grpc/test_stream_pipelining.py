"""Requests on a gRPC stream are answered in order, and all that have arrived also when the site stops."""

import asyncio

import pytest

from agent.foundation.errors import Busy
from agent.gateway.core import shutdown as module
from agent.gateway.core.shutdown import Shutdown
from agent.gateway.grpc.message_classes import message
from agent.gateway.grpc.stream_pipelining import received

BYTES_MAX = 100


def request(name):
    return message("ModelInferRequest")(id=name)


class Client:
    """Sends on a stream; ``None`` ends it."""

    def __init__(self):
        self.sent: asyncio.Queue = asyncio.Queue()
        self.taken = 0

    async def requests(self):
        while (one := await self.sent.get()) is not None:
            self.taken += 1
            yield one


@pytest.fixture
def shutdown(monkeypatch):
    monkeypatch.setattr(module, "LATE_S", 0.0)
    return Shutdown()


async def test_each_request_comes_once_and_in_order_until_the_client_ends_the_stream(shutdown):
    client = Client()
    for name in "abc":
        client.sent.put_nowait(request(name))
    client.sent.put_nowait(None)
    assert [message.id async for message in received(client.requests(), shutdown, BYTES_MAX)] == [*"abc"]


async def test_what_has_come_when_the_site_stops_is_answered_before_it_ends(shutdown):
    client = Client()
    stream = received(client.requests(), shutdown, BYTES_MAX)
    for name in "abc":
        client.sent.put_nowait(request(name))
    assert (await anext(stream)).id == "a"
    end = asyncio.create_task(shutdown.run())
    shutdown.begin(60.0)
    await shutdown.refusing.wait()
    client.sent.put_nowait(request("too late"))
    assert [(await anext(stream)).id for _ in "bc"] == ["b", "c"]
    assert not end.done()
    with pytest.raises(Busy, match="the site is stopping"):
        await anext(stream)
    await end


async def test_no_more_is_read_than_may_wait(shutdown):
    client = Client()
    for _ in range(50):
        client.sent.put_nowait(request("x" * 30))
    stream = received(client.requests(), shutdown, BYTES_MAX)
    await anext(stream)
    for _ in range(10):
        await asyncio.sleep(0)
    assert client.taken <= 1 + BYTES_MAX // 30 + 1
    for _ in range(49):
        await anext(stream)
    await stream.aclose()
