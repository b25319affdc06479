"""Requests go elsewhere when a model fails or hangs, here or at another site."""

import asyncio
import time
from dataclasses import replace
from functools import partial
from unittest.mock import AsyncMock, Mock

import pytest

from agent.foundation.ids import SiteId
from agent.gateway.core.code_worker_pool import CodeEnded
from agent.gateway.core.inference_dataclasses import InferenceRequest
from agent.gateway.core.peer_calls import LOST_HEADER, SERVED_BY_HEADER, PeerResponse
from agent.gateway.core.shared_state import SiteState
from agent.gateway.core.worker_link import Reply
from agent.logic.routing.site_eligibility import RoutingRequest
from agent.wire.gateway_settings import GatewayLimits
from tests.unit.gateway.asking import ask
from tests.unit.gateway.requests.test_inference import KEY, REMOTE, VIEW, Keys, handler, peers_that
from tests.views import show

FAR = replace(REMOTE, site=SiteId(b"f" * 32), name="far", jurisdiction="FR", rtt_ms=50.0)


class World:
    """The gateway of the site ``home``. ``faults`` has a status, "hang" or "crash" by the name of a site or worker."""

    def __init__(self, workers=("home",), sites=(REMOTE, FAR)):
        self.state = SiteState(GatewayLimits())
        show(self.state, replace(VIEW, sites=sites, local=VIEW.local if workers else ()))
        for index, name in enumerate(workers):
            infer = partial(self._infer, name)
            self.state.workers[index] = Mock(index=index, is_up=True, busy=0, runners=8, models={KEY}, infer=infer)
        self.inference = handler(self.state, peers_that(side_effect=self._call), Mock(forward=AsyncMock()), Keys())
        self.faults = {}
        self.asked = []

    async def _run(self, name):
        self.asked.append(name)
        if self.faults.get(name) == "hang":
            await asyncio.Event().wait()
        return self.faults.get(name, 200)

    async def _infer(self, name, *_, **__):
        return Reply(await self._run(name), None, b"{}")

    async def _call(self, remote, *_, **__):
        await asyncio.sleep(remote.rtt_ms / 1000)
        status = await self._run(remote.name)
        if status == "crash":
            return PeerResponse(500, {LOST_HEADER: "true"}, b"{}")
        return PeerResponse(status, {SERVED_BY_HEADER: remote.name}, b"{}")

    async def ask(self, residency=(), hops=0, **more):
        routing = RoutingRequest(VIEW.known[0], residency, hops)
        answer = await ask(self.inference, InferenceRequest("r", routing, None, b"{}", time.monotonic() + 60, **more))
        await asyncio.sleep(0.5)
        return answer.status, answer.served_by


@pytest.mark.parametrize(
    ("faulty", "fault"), [("home", 500), ("home", "hang"), ("other", 500), ("other", 503), ("other", "hang")]
)
async def test_no_request_fails_with_a_site_and_its_traffic_returns(faulty, fault):
    world = World(workers=("home",) if faulty == "home" else ())
    assert await world.ask() == (200, faulty)
    world.faults[faulty] = fault
    assert {(await world.ask())[0] for _ in range(120)} == {200}
    assert world.asked.count(faulty) < 20
    assert f'served_by="{faulty}"}} 1' in world.state.health.render()
    world.faults.clear()
    assert [await world.ask() for _ in range(60)][-1] == (200, faulty)
    assert world.state.health.failing(time.monotonic()) == ()


async def test_neither_a_retry_nor_a_trial_leaves_the_label():
    world = World()
    world.faults = {"home": 500, "other": 500, "far": 500}
    assert {await world.ask() for _ in range(5)} == {(500, "home")}
    world.asked.clear()
    assert await world.ask(("DE",)) == (500, "home")
    world.faults.clear()
    assert {await world.ask(("DE",)) for _ in range(60)} == {(200, "home")}
    assert "far" not in world.asked


async def test_requests_with_idempotency_keys_run_once_and_avoid_a_failing_site():
    world = World()
    world.faults["home"] = 500
    statuses = [(await world.ask(idempotency_key=str(number)))[0] for number in range(12)]
    assert (statuses, len(world.asked)) == ([500] * 3 + [200] * 9, 12)


async def test_a_forwarded_request_is_not_repeated_because_it_may_have_a_key():
    world = World()
    world.faults["home"] = 500
    assert ({await world.ask(hops=1) for _ in range(5)}, set(world.asked)) == ({(500, "home")}, {"home"})


async def test_a_request_that_crashes_a_model_goes_to_no_further_site():
    world = World(workers=())
    world.faults["other"] = "crash"
    with pytest.raises(CodeEnded):
        await world.ask()
    assert world.asked == ["other"]
    assert await world.ask() == (200, "far")


async def test_a_failing_worker_is_set_aside_unless_it_is_the_last():
    world = World(workers=("first", "second"), sites=())
    world.faults["first"] = 500
    assert [(await world.ask())[0] for _ in range(6)] == [500] * 3 + [200] * 3
    assert [model.is_one_worker for model in world.state.health.failing(time.monotonic())] == [True]
    del world.state.workers[1]
    assert await world.ask() == (500, "home")
