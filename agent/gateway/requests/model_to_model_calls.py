"""Answers the calls that the code of a model makes to other models.

A call takes the path of any request: this site's workers, or the nearest site that may answer. It belongs to the
request that the code is answering, and has its application, priority, deadline and trace. It may be answered only where
both that request and the code's model version may be. A chain of models with code is limited, also across sites, and a
model cannot call itself: each call would take one more of its processes, until all wait for each other.

Code that is being loaded (its golden question, or a trial before it is published) calls for the operator of the site.
The models that it needs may still be loading themselves, so its calls are repeated until one can answer.
"""

import os
from dataclasses import replace
from functools import partial

from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, Refused, UsageError
from agent.foundation.frozen_struct import Struct
from agent.gateway.core.called_tokens import describe_call
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.limit_stage import CallRefusal, Permit, RunLimits
from agent.gateway.core.model_to_model_connection import Call
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.core.shared_state import SiteState
from agent.gateway.requests.call_routing import routing_of_call
from agent.gateway.requests.headers import REQUEST_ID_CHARS_MAX
from agent.gateway.requests.inference import InferenceHandler
from agent.gateway.requests.internal_attempts import LoadingCall
from agent.gateway.requests.metadata import ServerMetadata
from agent.gateway.requests.model_attempts import try_versions
from agent.gateway.requests.model_choice import ModelChoice
from agent.logic.identity.publishers import matches
from agent.logic.routing.policy_residency_labels import PolicyLabel, RequestOrigin, forwarded_label
from agent.logic.routing.site_eligibility import RoutingRequest
from agent.logic.serving.error_responses import OK
from agent.logic.serving.fair_queue import Priority
from agent.logic.serving.token_authentication import LOCAL
from agent.logic.serving.trace_context import SPAN_BYTES, Trace
from agent.wire.gateway_control_messages import KnownModel

CHAIN_MAX = 5
"""Models with code that may call one another in a chain. Each holds a process until the next answers."""
LOADING_S = 30.0
"""Time for a call of code that is being loaded."""


class _Caller(Struct):
    """The application and request on whose behalf the code calls."""

    request_id: str
    residency: tuple[str, ...]
    """Where the calls may be answered."""
    origin: RequestOrigin
    deadline: float
    application: str = LOCAL
    account: str = ""
    tenant: str = LOCAL
    priority: Priority = Priority.NORMAL
    trace: Trace | None = None
    depth: int = 0


class ModelCallServer:
    """Runs the calls of all processes."""

    def __init__(self, state: SiteState, inference: InferenceHandler, server_metadata: ServerMetadata) -> None:
        self._state, self._inference, self._metadata = state, inference, server_metadata
        self._models = ModelChoice(state, inference.recorder, server_metadata)

    async def answer(self, call: Call) -> InferenceResponse:
        """Return the response of the called model, or its metadata.

        Raises:
            UsageError: the chain of calls is too long.
            AtollError: as for any request.
        """
        if call.request is not None:
            try:
                return await self._answer(call, self._caller(call.request, call.number))
            except AtollError as error:
                if call.run is not None and call.run.called is not None:
                    name = call.model.partition(":")[0]
                    known = name if self._state.view.versions(name) else ""
                    call.run.called.note_error(call.number, known, error)
                raise
        until = monotonic_s() + LOADING_S
        request = self._request(call, self._operator(call, until))
        loading_call = LoadingCall(self._state, request, lambda: self._answer(call, self._operator(call, until)))
        response: InferenceResponse = await loading_call.run()
        return response

    def _request(self, call: Call, caller: _Caller) -> InferenceRequest:
        internal = None if call.request is None else call.request.caller
        model = call.model if internal is None else internal.pinned(call.model)
        name, _, version = model.partition(":")
        if internal is not None:
            internal.require_allowed(name)
        stays_here = call.request is not None and call.request.routing.stays_here
        routing = routing_of_call(
            self._state, model, caller.origin, caller.residency, is_data=bool(call.body), stays_here=stays_here
        )
        if model != call.model:
            routing = replace(routing, is_pinned=True)
        if call.request is not None and routing.model.key == call.request.model.key:
            raise UsageError(
                f"the code of model {name!r} calls its own model",
                why="each call would take one more of its processes",
                mend="call the function itself",
            )
        _check_may_call(call, routing.model.name)
        if call.stays_here:
            self._check_here(routing)
            routing = replace(routing, stays_here=True)
        return InferenceRequest(
            id=caller.request_id,
            routing=routing,
            header=str(call.header_bytes),
            body=call.body,
            deadline=caller.deadline,
            application=caller.application,
            account=caller.account,
            tenant=caller.tenant,
            priority=caller.priority,
            trace=None if caller.trace is None else caller.trace.passed_on(os.urandom(SPAN_BYTES)),
            is_default=not version,
            is_guarded=not (version or call.stays_here),
            depth=caller.depth,
            answer_to=call.answer_to,
            caller=internal,
            is_own=call.request is not None and call.request.is_own,
            cause=None if call.request is None else call.request.cause or call.run,
        )

    async def _answer(self, call: Call, caller: _Caller) -> InferenceResponse:
        request = self._request(call, caller)
        routing = request.routing
        # The site's own processes compare and label with the very model that they name.
        may_fall_back = request.caller is None and not call.stays_here
        if not call.body:
            if may_fall_back:
                signature = await self._models.signature(request)
            else:
                signature = await self._metadata.signature(routing, request.id, is_default=request.is_default)
            return InferenceResponse(200, signature.metadata(), None, self._state.view.name)
        limits = self._find_limits(call, routing.model)
        if limits is not None:
            request = replace(request, permit=await limits.admit(routing.model, is_stream=call.send_piece is not None))
        measurement = self._inference.recorder.call(request)
        try:
            with measurement as outcome:
                if may_fall_back:
                    return await self._models.respond(request, outcome, partial(self._run, call))
                return await try_versions(self._state, request, outcome, partial(self._run, call))
        finally:
            if limits is not None and request.permit is not None:
                _settle(limits, request.permit, measurement.outcome)

    def _find_limits(self, call: Call, model: KnownModel) -> RunLimits[Permit] | None:
        """Return what holds this call to the application's token limits, if any apply."""
        run = call.run
        if run is None or run.called is None or not (model.kind.takes_text or model.kind.calls_models):
            return None
        if run.called.limits is None:
            run.called.limits = self._state.application_limits.limit_calls(run.request.account, run.request.permit)
        return run.called.limits

    async def _run(self, call: Call, request: InferenceRequest, outcome: RequestOutcome) -> InferenceResponse:
        if request.model.kind.takes_text:
            return await self._run_language(call, outcome, request)
        if call.send_piece is not None:
            raise UsageError(f"model {request.model.name!r} is no language model, so a call takes one answer")
        response = await self._inference.answer(request, outcome)
        _note_answer(call, request, outcome, response)
        return response

    async def _run_language(self, call: Call, outcome: RequestOutcome, request: InferenceRequest) -> InferenceResponse:
        def note(response: InferenceResponse) -> None:
            _note_answer(call, request, outcome, response)
            if response.status == OK and response.work.error_status:
                raise AtollError(outcome.error)

        async def pass_on(piece: InferenceResponse) -> None:
            assert call.send_piece is not None
            note(piece)
            await call.send_piece(piece)

        request = replace(request, body=bytes(request.body))
        if call.send_piece is None:
            last = await self._inference.last_answer(request, outcome)
        else:
            text_until = 0.0 if call.request is None else call.request.text_until
            last = await self._inference.stream(replace(request, text_until=text_until), outcome, pass_on)
        note(last)
        return last

    def _check_here(self, routing: RoutingRequest) -> None:
        """Refuse a call through which a data set's rows could leave the site, or reach code that goes on running."""
        kind = routing.model.kind
        if kind.needs_approval or kind.needs_upstream or not self._inference.is_here(routing):
            raise Refused(
                f"model {routing.model.name!r} may not be called while accuracy is measured",
                why="held-out rows go only to models that this site serves, and that are neither code nor upstream;"
                " a library for tables counts as code",
            )

    def _caller(self, request: InferenceRequest, number: int) -> _Caller:
        """Return the properties that a call takes over from the request that the code is answering."""
        if request.depth + 1 >= CHAIN_MAX:
            raise UsageError(
                f"the code of model {request.model.name!r} may call no other model",
                why=f"it is the last in a chain of {CHAIN_MAX} models that call one another",
                mend="check whether they call each other in a circle",
            )
        model, routing = request.model, request.routing
        bounds = routing.bounds
        if model.residency:
            bounds = (*bounds, PolicyLabel(f"model {model.name}", model.residency))
        suffix = f".{number}"
        return _Caller(
            request_id=request.id[: REQUEST_ID_CHARS_MAX - len(suffix)] + suffix,
            residency=forwarded_label(routing.residency, bounds, self._state.view.groups),
            origin=replace(routing.origin, is_call=True),
            deadline=request.deadline,
            application=request.application,
            account=request.account,
            tenant=request.tenant,
            priority=request.priority,
            trace=request.trace,
            depth=request.depth + 1,
        )

    def _operator(self, call: Call, deadline: float) -> _Caller:
        origin = RequestOrigin(self._state.view.jurisdiction, LOCAL, is_call=True)
        return _Caller(os.urandom(8).hex(), call.residency, origin, deadline, depth=1)


def _check_may_call(call: Call, name: str) -> None:
    caller = None if call.request is None else call.request.model
    if caller is not None and caller.may_call and not matches(name, caller.may_call):
        raise Refused(
            f"the code of model {caller.name!r} may not call {name!r}",
            why=f"its publisher may only use {', '.join(caller.may_call)}",
            mend="an admin can allow more: atoll publisher change NAME --uses PATTERNS",
        )


def _settle(limits: RunLimits[Permit], permit: Permit, outcome: RequestOutcome) -> None:
    limits.finish(permit, outcome.usage.prompt_tokens + outcome.usage.answer_tokens)
    if outcome.last is not None and outcome.last.is_call_limited:
        limits.refusal = CallRefusal(outcome.last.body, outcome.last.retry_after)


def _note_answer(call: Call, request: InferenceRequest, outcome: RequestOutcome, response: InferenceResponse) -> None:
    outcome.answered(response)
    work = response.work
    has_figures = response.is_last or work.has_tokens
    if has_figures and call.run is not None and call.run.called is not None:
        status = 0 if outcome.status == OK else outcome.status
        called = describe_call(
            request.model.name, response.served_by, work, error_status=status, is_fallback=request.is_fallback
        )
        call.run.called.note(call.number, work, called)
