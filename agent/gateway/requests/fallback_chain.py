"""Lists the fallbacks of a model that may answer a request: allowed to its caller, and with fitting tensors."""

import logging
from contextlib import suppress
from dataclasses import replace
from typing import Final

from agent.drivers.system.clock import monotonic_s, wall_s
from agent.foundation.errors import AtollError, Refused
from agent.gateway.core.inference_dataclasses import InferenceRequest
from agent.gateway.core.shared_state import SiteState
from agent.gateway.requests.call_routing import routing_of_call
from agent.gateway.requests.metadata import ServerMetadata
from agent.logic.routing.policy_residency_labels import PolicyLabel
from agent.logic.routing.site_eligibility import RoutingRequest, resolve
from agent.logic.serving.fallback_fit import OTHER_KIND, find_misfit
from agent.logic.serving.token_authentication import infer
from agent.wire.documents.fallback import FALLBACKS_MAX
from agent.wire.gateway_control_messages import KNOWN_MAX, KnownModel

COMPARE_S: Final = 1.0
"""The first request for a pair of versions waits at most this long for their metadata."""
COMPARE_AGAIN_S: Final = 10.0
"""The pause after that has failed."""

_log = logging.getLogger(__name__)


class FallbackChain:
    """Follows the fallbacks of the catalog, and remembers which versions fit each other."""

    def __init__(self, state: SiteState, metadata: ServerMetadata) -> None:
        self._state = state
        self._metadata = metadata
        self._misfits: dict[tuple[bytes, bytes], str] = {}
        """By the keys of two versions; a push may have changed one since the fallback was applied."""
        self._compare_at: dict[tuple[bytes, bytes], float] = {}

    def list_known(self, request: InferenceRequest) -> list[RoutingRequest]:
        """Return the routings to the fallbacks that the request would get, without asking any site for metadata."""
        allowed = self._list_allowed(request, is_data=False) if has_fallback(request) else []
        return [routing for routing in allowed if not self._known_misfit(request.model, routing.model)]

    async def list_fitting(self, request: InferenceRequest, *, is_data: bool) -> list[RoutingRequest]:
        """Return the routings to those models of the chain that may answer this request."""
        allowed = self._list_allowed(request, is_data=is_data)
        return [routing for routing in allowed if not await self._find_misfit(request, routing)]

    def _list_allowed(self, request: InferenceRequest, *, is_data: bool) -> list[RoutingRequest]:
        view = self._state.view
        model = request.model
        seen = [model.name]
        found = []
        while model.fallback and model.fallback not in seen and len(seen) <= FALLBACKS_MAX:
            seen.append(model.fallback)
            with suppress(AtollError):  # it is no longer deployed, or not allowed
                model = resolve(view, model.fallback, None)
                self._require_right(request, model.name)
                found.append(self._route(request.routing, model.name, is_data=is_data))
        return found

    def _require_right(self, request: InferenceRequest, name: str) -> None:
        """Raise unless the caller could have asked this model itself."""
        if request.cause is not None and request.cause.request.model.name == name:
            raise Refused("the code would call its own model")
        access = self._state.access
        if request.headers is None or not request.account or access is None:
            return
        given = request.headers.get("Authorization", ""), f"Bearer {request.headers.get('x-api-key', '')}"
        for authorization in given:
            with suppress(AtollError):
                application = access.authenticate([authorization], wall_s())
                if application.name == request.account:
                    application.require([infer(name)])
                    return
        raise Refused(f"the application may not use model {name!r}")

    def _route(self, first: RoutingRequest, name: str, *, is_data: bool) -> RoutingRequest:
        """Whatever keeps the request from a site still does, also the first model's residency."""
        routing = routing_of_call(
            self._state, name, first.origin, first.residency, is_data=is_data, stays_here=first.stays_here
        )
        bounds = [*first.bounds, *routing.bounds]
        if first.model.residency:
            bounds.append(PolicyLabel(f"model {first.model.name}", first.model.residency))
        return replace(routing, bounds=tuple(dict.fromkeys(bounds)))

    def _known_misfit(self, first: KnownModel, second: KnownModel) -> str | None:
        """Return why one version cannot answer for another; None if they have yet to be compared."""
        if first.kind.takes_text or second.kind.takes_text:  # a language model refuses a task that it lacks
            return "" if first.kind.takes_text == second.kind.takes_text else OTHER_KIND
        return self._misfits.get((first.key, second.key))

    async def _find_misfit(self, request: InferenceRequest, routing: RoutingRequest) -> str:
        """Compare two versions while both are served, because nobody may have the first one's metadata later."""
        first = request.model
        second = routing.model
        if (known := self._known_misfit(first, second)) is not None:
            return known
        pair = first.key, second.key
        now_s = monotonic_s()
        if now_s < self._compare_at.get(pair, 0.0):
            return ""
        if len(self._misfits) + len(self._compare_at) >= KNOWN_MAX:
            self._misfits.clear()
            self._compare_at.clear()
        deadline = now_s + min(COMPARE_S, (request.deadline - now_s) / 4)
        try:
            signature = await self._metadata.tensors(request.routing, request.id, deadline)
            other = await self._metadata.tensors(routing, request.id, deadline)
        except AtollError:
            self._compare_at[pair] = now_s + COMPARE_AGAIN_S
            return ""
        misfit = find_misfit(signature, other, has_same_weights=first.weights_id == second.weights_id)
        self._misfits[pair] = misfit
        if misfit:  # the reason may name columns and classes
            _log.warning("%s no longer answers for %s: their inputs or outputs differ", second.name, first.name)
        return misfit


def has_fallback(request: InferenceRequest) -> bool:
    """Whether the request's model has a fallback, and this site is the one to use it."""
    return bool(request.routing.model.fallback) and request.is_default and not request.routing.hops
