"""Health checks and polls bring the loads of the sites in use."""

import asyncio
from random import Random
from unittest.mock import Mock

from agent.drivers.system.clock import monotonic_s
from agent.foundation.ids import SiteId
from agent.gateway.core.load_reports import LOAD_HEADER, WAIT_HEADER
from agent.gateway.core.peer_calls import PeerResponse
from agent.gateway.core.shared_state import SiteState
from agent.gateway.forwarding import peer_health_checks
from agent.wire.gateway_control_messages import KnownModel, RemoteSite, ViewChange, model_key
from agent.wire.gateway_settings import GatewayLimits

MODEL = KnownModel(model_key("m", "1"), "m", "1", True, ())
SITES = tuple(
    RemoteSite(SiteId(bytes([n]) * 32), f"s{n}", "eu", "edge", "DE", "127.0.0.1", 1, "alive", False, 1.0, 0.0, ())
    for n in range(1, 30)
)


async def test_only_sites_in_use_are_called_and_their_loads_are_noted(monkeypatch) -> None:
    monkeypatch.setattr(peer_health_checks, "LOOK_S", 0.001)
    state, called = SiteState(GatewayLimits(), Random(1)), asyncio.Queue()
    state.apply(ViewChange(SiteId(bytes(32)), "home", "DE", False, sites=SITES))
    state.checks.use(SITES[0].site, monotonic_s())
    state.router.polls.want(SITES[1].site, MODEL, monotonic_s())

    async def call(remote, _method, path, **_):
        called.put_nowait((remote.name, path))
        return PeerResponse(200, {LOAD_HEADER: "0.5", WAIT_HEADER: "70"}, b"", begun_at=monotonic_s())

    checker = peer_health_checks.HealthChecker(state, Mock(under_way={}, call=call))
    running = asyncio.create_task(checker.run())
    async with asyncio.timeout(5):
        calls = {await called.get(), await called.get()}
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    assert calls == {("s1", "/v2/health/live"), ("s2", "/v2/models/m/versions/1/ready")}
    assert {(load.site, load.key, load.amount) for load in state.site_latency.loads_known(monotonic_s())} == {
        (SITES[0].site, b"", 0.5),
        (SITES[1].site, b"", 0.5),
        (SITES[1].site, MODEL.key, 70.0),
    }


async def test_a_lone_site_wakes_up_for_no_checks_until_another_joins(monkeypatch) -> None:
    state, looked = SiteState(GatewayLimits(), Random(1)), asyncio.Event()

    async def sleep(_period_s):
        looked.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(peer_health_checks, "sleep_until_tick", sleep)
    checker = peer_health_checks.HealthChecker(state, Mock())
    running = asyncio.create_task(checker.run())
    await asyncio.sleep(0)
    assert not looked.is_set()
    state.apply(ViewChange(SiteId(bytes(32)), "home", "DE", False, sites=SITES[:1]))
    checker.follow_view()
    await asyncio.wait_for(looked.wait(), 5)
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
