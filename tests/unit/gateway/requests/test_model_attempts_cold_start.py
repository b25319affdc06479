"""A request whose only copy is silent waits for the health check's verdict, and then for a new copy."""

import asyncio
from dataclasses import replace

import pytest

from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import Unreachable
from agent.gateway.core.inference_dataclasses import InferenceRequest
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.core.shared_state import SiteState
from agent.gateway.requests.model_attempts import try_versions
from agent.logic.routing.decisions import version_rules
from agent.logic.routing.site_eligibility import RoutingRequest
from agent.wire.gateway_control_messages import KnownModel, RemoteSite, ViewChange
from agent.wire.gateway_settings import GatewayLimits
from agent.wire.membership_records import Served

MODEL = KnownModel(b"m" * 8, "m", "1", True, (), follows_demand=True, loads_in=("DE",))
BONN = RemoteSite(
    b"b" * 32, "bonn", "eu", "edge", "DE", "127.0.0.1", 7412, "alive", False, 1.0, 0.0, (Served(MODEL.key, 1000),)
)
VIEW = ViewChange(bytes(32), "berlin", "DE", False, known=(MODEL,), sites=(BONN,))


@pytest.fixture
async def waiting(monkeypatch):
    """A site, and a request there that has got no answer from bonn. No news of bonn has come in time."""
    monkeypatch.setattr(version_rules, "LOSS_NEWS_S", 0.0)
    monkeypatch.setattr(version_rules, "LOOK_S", 0.0)
    state = SiteState(GatewayLimits())
    state.apply(VIEW)

    async def attempt(request, _):
        site = state.router.candidates(request.routing, {}, monotonic_s())[0][0].remote
        if site == BONN:
            state.checks.connect_failed(BONN, monotonic_s())
            raise Unreachable("site bonn did not answer in time")
        return site.name

    request = InferenceRequest("id", RoutingRequest(MODEL), None, b"", monotonic_s() + 60)
    answer = asyncio.create_task(try_versions(state, request, RequestOutcome(), attempt))
    await asyncio.sleep(0)
    assert state.checks.due(monotonic_s()) == [BONN]
    return state, answer


async def test_a_request_outlasts_the_checks_of_the_silent_site_and_gets_the_next_copy(waiting):
    state, answer = waiting
    state.checks.failed(BONN, "", monotonic_s())  # on a connection that was open
    await asyncio.sleep(0.001)
    assert state.checks.due(monotonic_s() + 1) == [BONN]
    state.checks.failed(BONN, "no connection in time", monotonic_s())
    state.apply(replace(VIEW, sites=(replace(BONN, site=b"k" * 32, name="kiel"),)))
    await asyncio.sleep(0.001)
    assert await answer == "kiel"


async def test_a_request_waits_no_longer_if_the_site_passes_its_check(waiting):
    state, answer = waiting
    state.checks.reached(BONN, monotonic_s())
    with pytest.raises(Unreachable):
        await asyncio.wait_for(answer, 5)
