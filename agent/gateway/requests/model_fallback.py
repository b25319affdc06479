"""Gives a request to the fallback of its model, if that model is late, or has failed it at all sites.

Only the site that the application has asked does this, so the request is recorded once, with the model that has
answered. If no fallback answers, the caller gets the first model's error.
"""

import logging
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AsyncExitStack, aclosing, suppress
from dataclasses import replace
from functools import partial
from typing import Final, TypeVar

from agent.drivers.system.clock import monotonic_s, wall_s
from agent.foundation.errors import AtollError, Refused
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.core.shared_state import SiteState
from agent.gateway.requests.call_routing import routing_of_call
from agent.gateway.requests.fallback_race import FallbackRace, ModelAttempt
from agent.gateway.requests.fallback_watch import FallbackWatch
from agent.gateway.requests.inference import InferenceHandler
from agent.gateway.requests.metadata import ServerMetadata
from agent.routing.policy_residency_labels import PolicyLabel
from agent.routing.site_eligibility import RoutingRequest, resolve
from agent.serving.error_responses import OK, status_of
from agent.serving.fallback_fit import OTHER_KIND, find_misfit
from agent.serving.hang_breaker import HangBreaker
from agent.serving.model_signature import Signature
from agent.serving.request_endings import Ending, ending_of
from agent.serving.token_authentication import infer
from agent.wire.documents.fallback import FALLBACKS_MAX
from agent.wire.gateway_control_messages import KNOWN_MAX, KnownModel

FALLBACK_HEADER: Final = "Atoll-Fallback"
"""In a response: ``NAME:VERSION`` of the model that has answered in place of the requested one."""
COMPARE_S: Final = 1.0
"""The first request for a pair of versions waits at most this long for their metadata."""
COMPARE_AGAIN_S: Final = 10.0
"""The pause after that has failed."""

_Response = TypeVar("_Response")
_Attempt = Callable[[InferenceRequest, RequestOutcome], Awaitable[_Response]]
_Answers = AsyncGenerator[InferenceResponse, None]
_log = logging.getLogger(__name__)


def fallback_headers(request: InferenceRequest) -> dict[str, str]:
    """Return the header that names the fallback, if one answers."""
    if not request.is_fallback:
        return {}
    return {FALLBACK_HEADER: f"{request.model.name}:{request.model.version}"}


class ModelFallback:
    """Stands in front of all that depends on the model, such as the conversion of a body."""

    def __init__(self, state: SiteState, inference: InferenceHandler, metadata: ServerMetadata) -> None:
        self._state = state
        self._inference = inference
        self._metadata = metadata
        self._breaker = HangBreaker()
        self._misfits: dict[tuple[bytes, bytes], str] = {}
        """By the keys of two versions; a push may have changed one since the fallback was applied."""
        self._compare_at: dict[tuple[bytes, bytes], float] = {}

    def answer(
        self,
        request: InferenceRequest,
        outcome: RequestOutcome,
        attempt: Callable[[InferenceRequest], Awaitable[InferenceResponse]],
    ) -> Awaitable[InferenceResponse]:
        """Call ``attempt`` for the model and for its fallbacks; ``request.model`` is then the one that has answered."""
        if _has_fallback(request):
            return self._try_models(request, outcome, lambda asked, _: attempt(asked))
        return attempt(request)

    def respond(
        self, request: InferenceRequest, outcome: RequestOutcome, attempt: _Attempt[_Response]
    ) -> Awaitable[_Response]:
        """As ``answer``, for an attempt that passes its answers to the outcome that it gets."""
        if _has_fallback(request):
            return self._try_models(request, outcome, attempt)
        return attempt(request, outcome)

    async def stream(
        self, request: InferenceRequest, outcome: RequestOutcome, attempt: Callable[[InferenceRequest], _Answers]
    ) -> _Answers:
        """As ``answer``, for an attempt that yields its answers."""
        begun: dict[int, _Answers] = {}
        """By the identity of their first answer."""
        async with AsyncExitStack() as closing:

            async def begin(asked: InferenceRequest) -> InferenceResponse:
                answers = await closing.enter_async_context(aclosing(attempt(asked)))
                first = await anext(answers)
                begun[id(first)] = answers
                return first

            first = await self.answer(request, outcome, begin)
            yield first
            if first.status == OK:
                async for answer in begun[id(first)]:
                    yield answer

    async def signature(self, request: InferenceRequest) -> Signature:
        """Return the model's metadata or else a fallback's, since many clients read it before they ask."""
        try:
            return await self._metadata.signature(request.routing, request.id, is_default=request.is_default)
        except AtollError as error:
            if request.is_default and ending_of(status_of(error)) is not Ending.INVALID:
                for routing in await self._list_fallbacks(request, is_data=False):
                    with suppress(AtollError):
                        return await self._metadata.signature(routing, request.id, is_default=True)
            raise

    def list_known_fallbacks(self, request: InferenceRequest) -> list[RoutingRequest]:
        """Return the routings to the fallbacks that the request would get, without asking any site for metadata."""
        allowed = self._list_allowed(request, is_data=False) if _has_fallback(request) else []
        return [routing for routing in allowed if not self._known_misfit(request.model, routing.model)]

    async def _try_models(
        self, request: InferenceRequest, outcome: RequestOutcome, attempt: _Attempt[_Response]
    ) -> _Response:
        first = request.model
        fallbacks = await self._list_fallbacks(request, is_data=True)
        if not fallbacks:
            return await attempt(request, outcome)
        request.body = bytes(request.body)  # the answer to a model's call may overwrite it
        hang_key = first.key, request.tenant  # one application's short deadlines must not divert another
        waits_for_first = request.idempotency_key is not None or self._breaker.take_turn(hang_key, monotonic_s())
        race = FallbackRace(request, outcome, attempt)
        try:
            try:
                winner = await race.decide(
                    fallbacks, partial(self._make_watch, request), waits_for_first=waits_for_first
                )
            finally:
                self._note_hang(hang_key, race.first)
            if winner.asked.is_fallback and winner.is_answered:
                self._state.metrics.fallbacks[first.name, winner.asked.model.name] += 1
            return await race.deliver()
        finally:
            await race.close(partial(self._inference.recorder.note_failed_model, request.id))

    def _note_hang(self, key: tuple[bytes, str], first: ModelAttempt[_Response]) -> None:
        """A model that was stopped before it was overdue has shown nothing."""
        has_hung = first.watch.is_overdue and not first.is_answered
        if has_hung or first.is_answered or first.result is not None:
            self._breaker.note(key, monotonic_s(), has_hung=has_hung)

    def _make_watch(
        self, request: InferenceRequest, routing: RoutingRequest, untried: list[RoutingRequest]
    ) -> FallbackWatch:
        """A slow answer is overdue only if there is a model that can take over."""
        weights_id = request.model.weights_id
        ready = [other.model for other in untried if self._metadata.is_ready(other)]
        return FallbackWatch(
            routing.model.fallback_after_s if ready and request.idempotency_key is None else None,
            may_embed=routing.model.weights_id == weights_id,
            keeps_embeddings=all(model.weights_id != weights_id for model in ready),
        )

    async def _list_fallbacks(self, request: InferenceRequest, *, is_data: bool) -> list[RoutingRequest]:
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
        if request.cause is not None and request.cause.model.name == name:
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


def _has_fallback(request: InferenceRequest) -> bool:
    return bool(request.routing.model.fallback) and request.is_default and not request.routing.hops
