"""What a call of another site teaches the router."""

import time
from collections.abc import Callable
from random import Random
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from agent.drivers.mesh.unreachable_reason import NotConnected
from agent.foundation.ids import SiteId
from agent.gateway.core.peer_calls import NoFreeConnection, PeerResponse
from agent.gateway.core.shared_state import SiteState
from agent.gateway.forwarding import forwarding as module
from agent.gateway.forwarding.forwarding import Forwarding
from agent.logic.routing.site_eligibility import Eligibility, RoutingRequest
from agent.logic.routing.site_selection import LATE_IN_A_ROW
from agent.wire.gateway_control_messages import KnownModel, LocalModel, RemoteSite, ViewChange, model_key
from agent.wire.gateway_settings import GatewayLimits
from agent.wire.membership_records import Served
from tests.views import show

KEY = model_key("m", "1")
MODEL = KnownModel(KEY, "m", "1", True, ())


def remote(number: int, law: str = "DE", rtt_ms: float = 1.0) -> RemoteSite:
    return RemoteSite(
        SiteId(bytes([number]) * 32),
        f"s{number}",
        "eu",
        "edge",
        law,
        "127.0.0.1",
        7412,
        "alive",
        False,
        rtt_ms,
        0.0,
        (Served(KEY, 1000),),
    )


VIEW = ViewChange(
    site=SiteId(bytes(32)),
    name="home",
    jurisdiction="DE",
    is_draining=False,
    local=(LocalModel(KEY, "m", "1", True, "", (), "{}", 1000),),
    known=(MODEL,),
    sites=(remote(1), remote(2, rtt_ms=50.0), remote(3, "US", 0.5)),
    blobs=(),
    revoked=(),
)
IN_DE = RoutingRequest(MODEL, ("DE",))


class World:
    def __init__(self) -> None:
        self.state = SiteState(GatewayLimits(), Random(1))
        show(self.state, VIEW)
        self.members = Mock(under_way={})
        self.forwarding = Forwarding(self.state, self.members, Mock())

    def candidates(self, size=None):
        return self.state.router.candidates(IN_DE, {}, module.monotonic_s(), size)


@pytest.fixture
def world() -> World:
    return World()


def member(**act: Any) -> Callable[..., Any]:
    answer = AsyncMock(**act)

    async def send(*_: object, before_sending: Any, **__: object) -> Any:
        await before_sending(None)
        return await answer()

    return send


async def call(world: World, verdict: Eligibility) -> PeerResponse:
    return await world.forwarding.call(verdict, KEY, "POST", "/", headers={}, body=b"", deadline=time.monotonic() + 1)


async def test_a_site_with_many_long_requests_does_not_count_as_broken(world: World) -> None:
    first, _ = (verdict for verdict, _ in world.candidates())
    world.members.call = AsyncMock(side_effect=NoFreeConnection("it is busy"))
    with pytest.raises(NoFreeConnection):
        await call(world, first)
    assert not world.state.health.detection.ejections


async def test_a_site_that_cannot_be_connected_or_is_full_comes_last(world: World) -> None:
    first, second = (verdict for verdict, _ in world.candidates())
    world.members.call = member(side_effect=NotConnected("no"))
    with pytest.raises(NotConnected):
        await call(world, first)
    assert world.state.health.detection.ejections == 1
    assert [v.name for v, _ in world.candidates()] == ["s2", "s1"]
    world.members.call = member(return_value=PeerResponse(200, {}, b""))
    await call(world, first)
    one_model = {"Retry-After": "2", "Atoll-Model-Busy": "true"}
    world.members.call = member(return_value=PeerResponse(503, one_model, b""))
    await call(world, first)
    assert [v.name for v, _ in world.candidates()] == ["s1", "s2"]
    world.members.call = member(return_value=PeerResponse(503, {"Retry-After": "2"}, b""))
    await call(world, first)
    assert [v.name for v, _ in world.candidates()] == ["s2", "s1"]
    assert second.name == "s2"


async def test_the_time_that_a_new_connection_took_is_not_held_against_a_site(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = world.candidates()[0][0]
    now_s, is_cold = 0.0, True

    async def slow(*_: object, before_sending: Any, **__: object) -> PeerResponse:
        nonlocal now_s
        await before_sending(None)
        now_s += 0.5
        return PeerResponse(200, {}, b"", is_cold)

    async def ask_often() -> str:
        for _ in range(LATE_IN_A_ROW):
            await world.forwarding.call(first, KEY, "POST", "/", headers={}, body=b"", deadline=60.0)
        return world.candidates()[0][0].name

    world.members.call = slow
    monkeypatch.setattr(module, "monotonic_s", lambda: now_s)
    assert await ask_often() == "s1"
    is_cold = False
    assert await ask_often() == "s2"


async def test_an_answer_teaches_the_run_time_for_each_size(world: World) -> None:
    sites = [site for site, _ in world.candidates()]
    for site, report in zip(sites, ("1000;1;4=1000,20=900000", "1000;1;4=1000,20=9000"), strict=True):
        world.members.call = member(
            return_value=PeerResponse(200, {"Atoll-Run": report}, b"", begun_at=time.monotonic())
        )
        await call(world, site)
    assert [world.candidates(size)[0][0].name for size in (4, 18, 30)] == ["s1", "s2", "s2"]
