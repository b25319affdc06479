"""A request that names no version waits for the news that another site has replaced its version."""

import asyncio
from dataclasses import replace
from math import inf

from agent.foundation.errors import NotFound, Unreachable
from agent.gateway.core.inference_dataclasses import InferenceRequest
from agent.gateway.core.shared_state import SiteState
from agent.gateway.requests.replaced_version import GoneThere, find_successor
from agent.routing.site_eligibility import RoutingRequest
from agent.serving.error_responses import status_of
from agent.wire.gateway_control_messages import KnownModel, ViewChange
from agent.wire.gateway_settings import GatewayLimits

VERSIONS = [KnownModel(number.encode() * 8, "m", number, False, ()) for number in "12"]


def view_with_default(number):
    known = tuple(replace(model, is_default=model.version == number) for model in VERSIONS)
    return ViewChange(bytes(32), "tower", "DE", False, known=known)


async def test_only_another_sites_404_makes_a_request_wait_for_the_next_version():
    state = SiteState(GatewayLimits())
    state.apply(view_with_default("1"))
    request = InferenceRequest("id", RoutingRequest(VERSIONS[0]), None, b"", inf, is_default=True)
    asyncio.get_running_loop().call_soon(state.apply, view_with_default("2"))

    assert await find_successor(state, request, NotFound("no such output")) is None
    assert (await find_successor(state, request, GoneThere("replaced"))).model.version == "2"
    assert status_of(GoneThere("replaced")) == 404


async def test_a_request_whose_version_is_replaced_before_it_is_sent_goes_to_the_next_one():
    state = SiteState(GatewayLimits())
    state.apply(view_with_default("1"))
    request = InferenceRequest("id", RoutingRequest(VERSIONS[0]), None, b"", inf, is_default=True)
    assert await find_successor(state, request, Unreachable("no site can answer")) is None

    state.apply(view_with_default("2"))
    assert (await find_successor(state, request, Unreachable("no site can answer"))).model.version == "2"
