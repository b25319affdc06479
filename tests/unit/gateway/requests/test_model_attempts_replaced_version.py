"""A request that names no version waits for the news that another site has replaced its version."""

import asyncio
from dataclasses import replace
from math import inf

import pytest

from agent.foundation.errors import NotFound, Unreachable
from agent.gateway.core.inference_dataclasses import InferenceRequest
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.core.shared_state import SiteState
from agent.gateway.forwarding.forwarding import VersionGone
from agent.gateway.requests.model_attempts import try_versions
from agent.logic.routing.site_eligibility import RoutingRequest
from agent.logic.serving.error_responses import status_of
from agent.wire.gateway_control_messages import KnownModel, ViewChange
from agent.wire.gateway_settings import GatewayLimits

VERSIONS = [KnownModel(number.encode() * 8, "m", number, False, ()) for number in "12"]


def view_with_default(number):
    known = tuple(replace(model, is_default=model.version == number) for model in VERSIONS)
    return ViewChange(bytes(32), "tower", "DE", False, known=known)


@pytest.fixture
def state():
    state = SiteState(GatewayLimits())
    state.apply(view_with_default("1"))
    return state


async def answering_version(state, error, meanwhile=lambda: None):
    """Return the version that answers after the first one has failed with this error."""

    async def respond(asked, _):
        if asked.model.version == "1":
            meanwhile()
            raise error
        return asked.model.version

    request = InferenceRequest("id", RoutingRequest(VERSIONS[0]), None, b"", inf, is_default=True)
    return await try_versions(state, request, RequestOutcome(), respond)


async def test_only_another_sites_404_makes_a_request_wait_for_the_next_version(state):
    asyncio.get_running_loop().call_later(1, state.apply, view_with_default("2"))
    with pytest.raises(NotFound, match="no such output"):
        await answering_version(state, NotFound("no such output"))
    assert await answering_version(state, VersionGone("replaced")) == "2"
    assert status_of(VersionGone("replaced")) == 404


async def test_the_other_sites_404_stands_if_no_next_version_comes(state):
    with pytest.raises(VersionGone):
        await answering_version(state, VersionGone("replaced"))
    assert (+state.held, state.waiting_requests) == ({}, set())


async def test_a_request_whose_version_is_replaced_before_it_is_sent_goes_to_the_next_one(state):
    error = Unreachable("no site can answer")
    with pytest.raises(Unreachable):
        await answering_version(state, error)
    assert await answering_version(state, error, lambda: state.apply(view_with_default("2"))) == "2"
