"""Which frames reach a learning worker that is slower than the model."""

import asyncio
from dataclasses import replace

import pytest

from agent.features.learning.gateway import tap
from agent.features.learning.logic.learning_messages import TappedRequests
from agent.foundation.errors import Unreachable
from agent.gateway.requests.internal_calls import InternalCallServer
from agent.wire.internal.calls import Caller, InternalCall
from agent.wire.messagepack_codec import unpack
from tests.unit.gateway.requests.test_model_attempts_stand_in import OLD, Shop

FRAMES = 40


@pytest.fixture(autouse=True)
def _short_queue(monkeypatch):
    monkeypatch.setattr(tap, "OVERHEAD_BYTES", tap.TAPPED_BYTES_MAX // 10)


async def frames_sent(recorded_at, *, worker_fails=False):
    sent = []

    async def slow_worker(_method, _path, body):
        await asyncio.sleep(1)
        sent.extend(unpack(TappedRequests, body).requests)
        if worker_fails:
            raise Unreachable("the learning worker does not answer")

    shop = Shop(None)
    shop.show(local=(replace(OLD, is_stand_in=False),))
    shop.inference.tap = tap.Tap(models={"m"})
    shop.inference.tap._client.exchange = slow_worker
    server = InternalCallServer(shop.state, shop.inference, shop.metadata)
    call = InternalCall("infer", "m:1", Caller("visitors", source="door", recorded_at=recorded_at))
    for _ in range(FRAMES):
        reply, _ = await server._answer(call, b"{}", 1000)
        assert reply.status == 200
    await shop.inference.tap._send()
    return len(sent)


@pytest.mark.parametrize("worker_fails", [False, True])
async def test_every_frame_of_a_recording_is_answered_and_sent_to_the_worker(worker_fails):
    assert await frames_sent(1e9, worker_fails=worker_fails) == FRAMES


async def test_a_live_camera_does_not_wait_for_the_worker():
    assert 0 < await frames_sent(0.0) < FRAMES
