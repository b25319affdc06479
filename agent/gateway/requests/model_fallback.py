"""Gives a request to the fallback of its model, once all sites and versions of that model have failed it.

Only the site that the application has asked does this, so the request is recorded once, with the model that has
answered. If no fallback answers, the caller gets the first model's error.
"""

import logging
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AsyncExitStack, aclosing, suppress
from copy import copy
from dataclasses import dataclass, fields, replace
from typing import Final, Generic, TypeVar

from agent.drivers.system.clock import monotonic_s, wall_s
from agent.foundation.errors import AtollError, Busy, Refused, Unreachable
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse, extended_deadline
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.core.shared_state import SiteState
from agent.gateway.requests.call_routing import routing_of_call
from agent.gateway.requests.fallback_watch import FallbackWatch
from agent.gateway.requests.inference import InferenceHandler
from agent.gateway.requests.metadata import ServerMetadata
from agent.routing.policy_residency_labels import PolicyLabel
from agent.routing.site_eligibility import RoutingRequest, resolve
from agent.serving.error_responses import OK, KeyReused, status_of
from agent.serving.fallback_fit import OTHER_KIND, find_misfit
from agent.serving.hang_breaker import HangBreaker
from agent.serving.model_signature import Signature
from agent.serving.request_endings import FAULTS, Ending, ending_of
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
_Answers = AsyncGenerator[InferenceResponse, None]
_log = logging.getLogger(__name__)


def fallback_headers(request: InferenceRequest) -> dict[str, str]:
    """Return the header that names the fallback, if one answers."""
    if not request.is_fallback:
        return {}
    return {FALLBACK_HEADER: f"{request.model.name}:{request.model.version}"}


@dataclass(slots=True)
class _Ended(Generic[_Response]):
    """One model's attempt."""

    result: _Response | AtollError
    status: int
    outcome: RequestOutcome
    """As the attempt has left it."""

    def deliver(self) -> _Response:
        if isinstance(self.result, AtollError):
            raise self.result
        return self.result

    def allows_fallback(self, request: InferenceRequest) -> bool:
        if request.idempotency_key is not None:  # no model has run it, or a fallback has, and keeps its answer
            return isinstance(self.result, Busy | Unreachable | KeyReused)
        return ending_of(self.status) in (*FAULTS, Ending.OVERLOADED)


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
        attempt: Callable[[InferenceRequest], Awaitable[_Response]],
    ) -> Awaitable[_Response]:
        """Call ``attempt`` for one model after the other; ``request.model`` is then the one that has answered.

        ``attempt`` returns an ``InferenceResponse``, or has passed its answers to ``outcome``.
        """
        if request.routing.model.fallback and request.is_default and not request.routing.hops:
            return self._try_models(request, outcome, attempt)
        return attempt(request)

    async def stream(
        self, request: InferenceRequest, outcome: RequestOutcome, attempt: Callable[[InferenceRequest], _Answers]
    ) -> _Answers:
        """As ``answer``, for an attempt that yields its answers."""
        begun: list[_Answers] = []
        async with AsyncExitStack() as closing:

            async def begin(asked: InferenceRequest) -> InferenceResponse:
                begun.append(await closing.enter_async_context(aclosing(attempt(asked))))
                return await anext(begun[-1])

            first = await self.answer(request, outcome, begin)
            yield first
            if first.status == OK:
                async for answer in begun[-1]:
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

    async def _try_models(
        self,
        request: InferenceRequest,
        outcome: RequestOutcome,
        attempt: Callable[[InferenceRequest], Awaitable[_Response]],
    ) -> _Response:
        first = request.routing
        untried = await self._list_fallbacks(request, is_data=True)
        if not untried:
            return await attempt(request)
        request.body = bytes(request.body)  # the answer to a model's call may overwrite it
        hang_key = first.model.key, request.tenant  # one application's short deadlines must not divert another
        is_keyed = request.idempotency_key is not None
        is_due = is_keyed or self._breaker.take_turn(hang_key, monotonic_s())
        untried.insert(0 if is_due else len(untried), first)
        fresh = copy(outcome)
        failures: list[_Ended[_Response]] = []
        try:
            while untried:
                request.routing = untried.pop(0)
                request.is_fallback = request.routing is not first
                watch = self._make_watch(request, first.model, untried)
                _restore(outcome, fresh)
                ended = await _run(request, outcome, attempt, watch)
                is_answered = watch.has_begun or ended.status == OK
                if request.is_fallback and is_answered:
                    self._state.metrics.fallbacks[first.model.name, request.model.name] += 1
                    return ended.deliver()
                if not request.is_fallback:
                    self._breaker.note(hang_key, monotonic_s(), has_hung=watch.is_late)
                    if is_answered or not ended.allows_fallback(request):
                        return ended.deliver()
                    if watch.is_late:  # it may only be slow, and the others may refuse what it would have answered
                        untried.append(first)
                failures.insert(len(failures) if request.is_fallback else 0, ended)
            ended = failures.pop(0)
            request.routing = first
            request.is_fallback = False
            _restore(outcome, ended.outcome)
            return ended.deliver()
        finally:
            for failure in failures:  # the request's own record names only one model
                self._inference.recorder.note_failed_model(request.id, failure.outcome, failure.status)

    def _make_watch(self, request: InferenceRequest, first: KnownModel, untried: list[RoutingRequest]) -> FallbackWatch:
        """A slow answer is cut short only for a model that can take over."""
        ready = [
            routing.model for routing in untried if routing.model is not first and self._metadata.is_ready(routing)
        ]
        return FallbackWatch(
            request.model.fallback_after_s if ready and request.idempotency_key is None else None,
            may_embed=request.model.weights_id == first.weights_id,
            keeps_embeddings=all(model.weights_id != first.weights_id for model in ready),
        )

    async def _list_fallbacks(self, request: InferenceRequest, *, is_data: bool) -> list[RoutingRequest]:
        """Return the routings to those models of the chain that may answer this request."""
        view = self._state.view
        model = request.model
        seen = [model.name]
        found = []
        while model.fallback and model.fallback not in seen and len(seen) <= FALLBACKS_MAX:
            seen.append(model.fallback)
            with suppress(AtollError):  # it is no longer deployed, or not allowed
                model = resolve(view, model.fallback, None)
                self._require_right(request, model.name)
                routing = self._route(request.routing, model.name, is_data=is_data)
                if not await self._find_misfit(request, routing):
                    found.append(routing)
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

    async def _find_misfit(self, request: InferenceRequest, routing: RoutingRequest) -> str:
        """Compare two versions while both are served, because nobody may have the first one's metadata later."""
        first = request.model
        second = routing.model
        if first.kind.takes_text or second.kind.takes_text:  # a language model refuses a task that it lacks
            return "" if first.kind.takes_text == second.kind.takes_text else OTHER_KIND
        pair = first.key, second.key
        now_s = monotonic_s()
        if pair in self._misfits or now_s < self._compare_at.get(pair, 0.0):
            return self._misfits.get(pair, "")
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


async def _run(
    request: InferenceRequest,
    outcome: RequestOutcome,
    attempt: Callable[[InferenceRequest], Awaitable[_Response]],
    watch: FallbackWatch,
) -> _Ended[_Response]:
    """Let ``request.model`` try a copy of the request."""
    asked = replace(request, watch=watch, attempts=[])
    outcome.model = request.model
    result: _Response | AtollError
    try:
        result = await watch.run(asked, attempt(asked))
    except AtollError as error:
        result = error
        status = status_of(error)
        outcome.error = str(error)
    else:
        status = outcome.status
        if isinstance(result, InferenceResponse):
            status = result.work.error_status or result.status
    request.routing = asked.routing  # a stand-in may have taken over
    request.deadline = extended_deadline(request.deadline, asked.text_until, monotonic_s())
    return _Ended(result, status, replace(outcome, took_s=monotonic_s() - outcome.begun_s))


def _restore(outcome: RequestOutcome, former: RequestOutcome) -> None:
    for field in fields(outcome):
        setattr(outcome, field.name, getattr(former, field.name))
