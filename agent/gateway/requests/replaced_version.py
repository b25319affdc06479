"""Gives a forwarded request that names no version to the next one, if the other site has just replaced its version.

This site hears of that by gossip, a moment after the refusal, or while the request is being prepared.
"""

import asyncio
from dataclasses import replace
from http import HTTPStatus
from typing import Final

from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, NotFound, Unreachable
from agent.gateway.core.inference_dataclasses import InferenceRequest
from agent.gateway.core.shared_state import SiteState
from agent.gateway.forwarding.forwarding import ForwardDeclined
from agent.routing.site_eligibility import RoutingRequest, resolve

NEWS_S: Final = 5.0
LOOK_S: Final = 0.05


class GoneThere(NotFound):
    """The site that was asked for a version's metadata does not have it any more."""


def is_gone_there(error: AtollError) -> bool:
    """Whether another site has said that it does not have the version."""
    return isinstance(error, GoneThere) or (isinstance(error, ForwardDeclined) and error.status == HTTPStatus.NOT_FOUND)


async def find_successor(state: SiteState, request: InferenceRequest, error: AtollError) -> RoutingRequest | None:
    """Return the routing to the version that has replaced the request's; None if the error has another cause."""
    is_gone = is_gone_there(error)
    has_no_copy = isinstance(error, Unreachable) and not state.router.can_answer(request.routing, monotonic_s())
    if not (is_gone or has_no_copy or isinstance(error, NotFound)):
        return None
    name = request.model.name
    is_expected = is_gone and any(known.key != request.model.key for known in state.view.versions(name))
    until = min(monotonic_s() + NEWS_S, request.deadline - LOOK_S)
    while (default := resolve(state.view, name, None)).key == request.model.key:
        if not is_expected or monotonic_s() >= until:
            return None
        await asyncio.sleep(LOOK_S)
    return replace(request.routing, model=default)
