"""Serves the Open Inference Protocol v2 over HTTP.

Applications (plain HTTP on loopback, or TLS) and other sites (mutual TLS) use the same routes. A request from another
site says how often it has been forwarded, and its labels are checked again. Every error is ``{"error": "..."}``.

Source: kserve/open-inference-protocol ``inference_rest.md``; triton-inference-server/server
``docs/protocol/extension_{binary_data,model_repository,statistics,model_configuration}.md``.
"""

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial
from itertools import chain
from math import ceil
from typing import Any

import orjson
from aiohttp import web
from aiohttp.hdrs import ACCEPT, ACCEPT_ENCODING, CONTENT_TYPE, RETRY_AFTER, USER_AGENT, WWW_AUTHENTICATE
from aiohttp.typedefs import Handler
from multidict import MultiMapping

from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, Busy, Unreachable, UsageError
from agent.foundation.ids import SiteId
from agent.foundation.read_only_dataclass import copy_with
from agent.foundation.state_machine_interface import NEVER
from agent.gateway.core.code_worker_pool import CodeEnded
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.load_reports import RUN_HEADER
from agent.gateway.core.long_responses import in_turns, json_list, long_response
from agent.gateway.core.outcome_reports import OUTCOME_HEADER, write_report
from agent.gateway.core.peer_calls import (
    DEADLINE_HEADER,
    FAILED_HEADER,
    ID_HEADER,
    IMPATIENT_HEADER,
    LOST_HEADER,
    MODEL_BUSY_HEADER,
    SERVED_BY_HEADER,
    TENANT_HEADER,
    THROTTLED_HEADER,
)
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.core.request_spans import trace_of
from agent.gateway.core.shared_state import SiteState
from agent.gateway.forwarding.forwarding import ForwardDeclined
from agent.gateway.requests.authorization import APPLICATION, describe_caller, is_token_required
from agent.gateway.requests.bodies import ENCODINGS, BodyReader
from agent.gateway.requests.headers import (
    REPLAYED_HEADER,
    limited_deadline,
    priority_of,
    read_deadline,
    read_depth,
    read_idempotency_key,
    read_request_id,
    read_requester,
    read_routing,
    text_until,
    timeout_of,
)
from agent.gateway.requests.inference import InferenceHandler, takes_no_key
from agent.gateway.requests.metadata import ServerMetadata
from agent.gateway.requests.model_choice import ModelChoice, fallback_headers
from agent.gateway.requests.model_repository import PUSH, Repository, read_parameters, read_ready_only
from agent.gateway.requests.named_columns import NamedColumns
from agent.gateway.requests.named_inputs import NamedInputs
from agent.gateway.rest.answer_streams import EVENTS, FRAMES, REPORTING_FRAMES, AnswerStream, Encoding, events
from agent.gateway.rest.hugging_face_forms import Translation, load_forms
from agent.gateway.rest.model_openapi import model_document
from agent.logic.routing.site_eligibility import RoutingRequest, TakesNoForwards
from agent.logic.serving.error_responses import (
    CLIENT_ERROR,
    INTERNAL_ERROR,
    OK,
    EngineCrashed,
    OverLimit,
    RequestLost,
    ScopeLacking,
    TooLarge,
    Unauthenticated,
    UnknownEncoding,
    error_body,
    status_of,
)
from agent.logic.serving.hugging_face_requests import may_be_translated
from agent.logic.serving.model_signature import Signature
from agent.logic.serving.named.column_tensors import TAKES_COLUMNS
from agent.logic.serving.named.input_conversion import read_question
from agent.logic.serving.named.model_names import NOTE, PERSON_FIELDS
from agent.logic.serving.onnx.ultralytics_signature import signature_for_body
from agent.logic.serving.plain_input_conversion import infer_request
from agent.logic.serving.plain_output_conversion import JSON, plain_response
from agent.logic.serving.python_function_signature import kinds_of
from agent.logic.serving.request import HEADER_NAME
from agent.logic.serving.token_authentication import LOCAL
from agent.logic.serving.transcribers import is_transcriber

CALLER: web.RequestKey[SiteId] = web.RequestKey("caller", SiteId)
"""The site that sent the request; not set for applications."""
RELAY: web.RequestKey[SiteId | None] = web.RequestKey("relay")
"""The site through which that site's connection passes, if any."""
REPOSITORY_BODY_BYTES_MAX = 1 << 16

PATHS_HINT = "GET /v2/openapi.json lists all paths, and clients of OpenAI's API need an address that ends with /v1"

_log = logging.getLogger(__name__)
Responder = Callable[[web.Request, InferenceRequest, RequestOutcome], Awaitable[web.StreamResponse]]


@web.middleware
async def errors_as_json(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Turn every failure into the protocol's error object, without internal details."""
    try:
        return await handler(request)
    except Exception as error:  # noqa: BLE001 - a fault of one request must not end the others
        return error_response(request, error)


def error_response(request: web.Request, error: Exception) -> web.Response:
    """Return the protocol's error object for a handler's exception; aiohttp's redirections are raised again."""
    if isinstance(error, AtollError):
        return _error(status_of(error), str(error), error)
    if not isinstance(error, web.HTTPException):
        _log.error("request failed: %s %s", request.method, request.path, exc_info=error)
        return _error(500, INTERNAL_ERROR)
    if error.status < CLIENT_ERROR:
        raise error
    text = f"{error.reason}: {request.method} {request.path[:200]}"
    if error.status == 404 and not request.path.startswith("/v2"):  # noqa: PLR2004 - HTTP's "Not Found"
        text += f"; {PATHS_HINT}"
    if not isinstance(error, web.HTTPMethodNotAllowed):
        return _error(error.status, text)
    allowed = ", ".join(sorted(error.allowed_methods))
    response = _error(error.status, f"{text}; use {allowed}")
    response.headers["Allow"] = allowed
    return response


def _error(status: int, text: str, error: AtollError | None = None) -> web.Response:
    response = web.Response(status=status, body=error_body(text), content_type=JSON)
    if isinstance(error, OverLimit):
        response.body = error_body(text, error.code)
        response.headers.update(error.headers)
    elif isinstance(error, EngineCrashed):
        response.body = error_body(text, error.code)
    elif isinstance(error, Busy):
        response.headers[RETRY_AFTER] = str(max(1, ceil(error.retry_after_s)))
    elif isinstance(error, Unauthenticated | ScopeLacking):
        response.headers[WWW_AUTHENTICATE] = error.challenge
    elif isinstance(error, UnknownEncoding):
        response.headers[ACCEPT_ENCODING] = ", ".join(ENCODINGS)
    elif status in (429, 503):
        response.headers[RETRY_AFTER] = "1"
    if isinstance(error, RequestLost | CodeEnded):
        response.headers[LOST_HEADER] = "true"
    elif isinstance(error, TakesNoForwards):
        response.headers[THROTTLED_HEADER] = "true"
    return response


def json_response(content: Any, status: int = OK) -> web.Response:
    """Return a response with ``content`` as JSON."""
    return web.Response(status=status, body=orjson.dumps(content), content_type=JSON)


class Endpoints:
    """The handlers of ``open_inference_routes``."""

    def __init__(
        self,
        state: SiteState,
        inference: InferenceHandler,
        bodies: BodyReader,
        server_metadata: ServerMetadata,
        repository: Repository,
        control_metrics: Callable[[], Awaitable[str]],
    ) -> None:
        self._state = state
        self._inference = inference
        self._bodies = bodies
        self._server_metadata = server_metadata
        self._named = NamedInputs(state, inference, server_metadata)
        self.columns = NamedColumns(state, inference, server_metadata)
        self.models = ModelChoice(state, inference.recorder, server_metadata)
        self._repository = repository
        self._control_metrics = control_metrics

    # --- the server ------------------------------------------------------------------------------
    async def server_metadata(self, _: web.Request) -> web.Response:
        """``GET /v2``."""
        return json_response(self._server_metadata.server())

    async def live(self, _: web.Request) -> web.Response:
        """``GET /v2/health/live``: succeeds while this process runs."""
        return json_response({"live": True})

    async def ready(self, _: web.Request) -> web.Response:
        """``GET /v2/health/ready``: whether requests are accepted; 400 if not, as in Triton."""
        if why := self._state.why_not_ready:
            return json_response({"ready": False, "error": why}, 400)
        return json_response({"ready": True})

    async def metrics(self, _: web.Request) -> web.Response:
        """``GET /metrics``: Prometheus text."""
        state = self._state
        state.metrics.routing["broken"] = state.health.detection.ejections
        gauges = (
            (
                "nv_inference_pending_request_count",
                "Requests under way",
                state.admission.in_flight + state.code.in_flight,
            ),
            ("atoll_slots", "Requests the model workers can hold", state.slots),
            ("atoll_ready", "Whether requests are taken", float(not state.why_not_ready)),
            ("atoll_wait_seconds", "Predicted wait", state.admission.wait_s(state.runners)),
        )
        parts = chain(
            state.metrics.render(gauges),
            (state.render_workers(), state.health.render(), state.lag.render()),
            state.queue_metrics.render(),
        )

        async def pieces() -> AsyncIterator[bytes]:
            async for some in in_turns(parts):
                yield "".join(some).encode()
            yield (await self._control_metrics()).encode()

        return await long_response(pieces(), "text/plain; charset=utf-8")

    async def repository_index(self, request: web.Request) -> web.Response:
        """``POST /v2/repository/index``: the models of the catalog and their state here."""
        async with self._bodies.body(request, request[APPLICATION], REPOSITORY_BODY_BYTES_MAX) as body:
            is_ready_only = read_ready_only(body)
        return await json_list(self._server_metadata.repository(is_ready_only=is_ready_only))

    async def repository_load(self, request: web.Request) -> web.Response:
        """``POST /v2/repository/models/M/load``: serve a model here; the response comes when it is ready."""
        return await self._control(request, self._repository.load)

    async def repository_unload(self, request: web.Request) -> web.Response:
        """``POST /v2/repository/models/M/unload``: stop serving a model here."""
        return await self._control(request, self._repository.unload)

    async def _control(self, request: web.Request, carry_out: Callable[..., Awaitable[None]]) -> web.Response:
        try:
            async with self._bodies.body(request, request[APPLICATION], REPOSITORY_BODY_BYTES_MAX) as body:
                parameters = read_parameters(body)
        except TooLarge:
            raise TooLarge(
                "the body is too large",
                why="a model is not sent with its load: it comes from the cluster's catalog",
                mend=f"publish it with {PUSH}, then load it by its name",
            ) from None
        who = describe_caller(request[APPLICATION], request.remote or "")
        await carry_out(request.match_info["model"], parameters, who, request.get(CALLER))
        return json_response({})

    # --- models ----------------------------------------------------------------------------------
    async def model_metadata(self, request: web.Request) -> web.Response:
        """``GET /v2/models/M[/versions/V]``: metadata of a model, served here or by another site."""
        return await self._signature(request, partial(self._write_metadata, is_own=CALLER not in request))

    def _write_metadata(self, signature: Signature, *, is_own: bool) -> bytes:
        notes = dict(signature.notes)
        notes.pop(PERSON_FIELDS, None)  # those of the site that serves the model do not hold here
        if NOTE in notes and (fields := self._inference.tap.person_fields):
            notes[PERSON_FIELDS] = orjson.dumps(fields).decode()
        if NOTE in notes and is_own:  # an older site would pass it on as true of itself
            notes[TAKES_COLUMNS] = "true"
        return replace(signature, notes=tuple(notes.items())).metadata()

    async def model_config(self, request: web.Request) -> web.Response:
        """``GET /v2/models/M[/versions/V]/config``: the configuration in Triton's form."""
        most = self._state.limits.request_bytes_max
        return await self._signature(request, lambda signature: signature.config(most))

    async def model_openapi(self, request: web.Request) -> web.Response:
        """``GET /v2/models/M[/versions/V]/openapi.json``: what ``ask`` takes and gives for this model."""
        is_required = is_token_required(self._state)
        return await self._signature(
            request, lambda signature: orjson.dumps(model_document(signature, is_token_required=is_required))
        )

    async def model_ready(self, request: web.Request) -> web.Response:
        """``GET /v2/models/M[/versions/V]/ready``: whether any site can answer now."""
        routing = self._routing(request)
        is_ready = self._server_metadata.is_ready(routing)
        return json_response({"name": routing.model.name, "ready": is_ready}, 200 if is_ready else 400)

    async def statistics(self, request: web.Request) -> web.Response:
        """``GET /v2/models[/M[/versions/V]]/stats``: counters of requests that came through this site."""
        found = request.match_info
        models = self._server_metadata.statistics(found.get("model"), found.get("version"))
        return await json_list(models, b'{"model_stats":', b"}")

    def _routing(self, request: web.Request) -> RoutingRequest:
        return read_routing(
            self._state,
            request.match_info["model"],
            request.match_info.get("version"),
            request.headers,
            request.get(CALLER),
            request[APPLICATION],
        )

    async def _signature(self, request: web.Request, form: Callable[[Signature], bytes]) -> web.Response:
        asked = InferenceRequest(
            read_request_id(request.headers),
            self._routing(request),
            None,
            b"",
            NEVER,
            headers=request.headers,
            is_default="version" not in request.match_info,
            account="" if request[APPLICATION] == LOCAL else request[APPLICATION],
        )
        signature = await self.models.signature(asked)
        return web.Response(body=form(signature), content_type=JSON)

    # --- inference -------------------------------------------------------------------------------
    async def infer(self, request: web.Request) -> web.StreamResponse:
        """``POST /v2/models/M[/versions/V]/infer``."""
        return await self.recorded(request, self._infer)

    async def ask(self, request: web.Request) -> web.StreamResponse:
        """``POST /v2/models/M[/versions/V]/ask``: inference for clients that have files and texts, not tensors."""
        return await self.recorded(request, self._ask)

    async def recorded(self, request: web.Request, answer: Responder) -> web.StreamResponse:
        """Return what ``answer`` makes of a request to a model, or its error, and count both."""
        request_id = read_request_id(request.headers)
        caller, application = request.get(CALLER), request[APPLICATION]
        tenant = LOCAL if caller is None else request.headers.get(TENANT_HEADER, LOCAL)
        measurement = self._inference.recorder.request(request_id, application, sender=caller, sent_tenant=tenant)
        outcome = measurement.outcome
        try:
            with measurement:
                model, version = request.match_info["model"], request.match_info.get("version")
                asked = self.admit(request.headers, model, version, request_id, caller, application, outcome)
                if asked.permit is not None and asked.permit.wait is not None:
                    await self._inference.recorder.wait_for_slot(asked.permit, outcome)
                response = await answer(request, asked, outcome)
                if outcome.is_fallback and not response.prepared:
                    response.headers.update(fallback_headers(outcome))
        except AtollError as error:
            response = self.failure(error, outcome, is_for_site=caller is not None)
        if outcome.permit is not None and not response.prepared:
            response.headers.update(outcome.permit.write_headers())
        response.headers[ID_HEADER] = request_id
        return response

    def failure(self, error: AtollError, outcome: RequestOutcome, *, is_for_site: bool) -> web.Response:
        """Return the response for the error of a request to a model."""
        if isinstance(error, ForwardDeclined) and error.is_from_server:
            response = _response(error.response, is_for_site=is_for_site)
        else:
            response = _error(status_of(error), str(error), error)
        if isinstance(error, Busy | Unreachable) and self._state.has_own_queue(outcome.model):
            response.headers[MODEL_BUSY_HEADER] = "true"
        return response

    def admit(
        self,
        headers: MultiMapping[str],
        model: str,
        version: str | None,
        request_id: str,
        caller: SiteId | None,
        application: str,
        outcome: RequestOutcome,
    ) -> InferenceRequest:
        """Check residency and limits, and return the request as its headers have it, without the body."""
        is_received = caller is not None
        requester = read_requester(self._state.tenants, application, headers, is_received=is_received)
        outcome.account = requester.account
        routing = read_routing(
            self._state, model, version, headers, caller, application, is_data=True, account=requester.account
        )
        until = 0.0
        trace = trace_of(headers, self._state.spans, is_forwarded=is_received)
        outcome.model, outcome.trace = routing.model, trace
        if routing.model.kind.takes_text or is_received:
            until = text_until(self._state, headers, is_received=is_received)
        outcome.deadline = read_deadline(self._state, headers)
        outcome.text_until = until
        outcome.has_own_deadline = not is_received and DEADLINE_HEADER in headers
        key = None if is_received else read_idempotency_key(headers)
        depth = read_depth(headers) if is_received else 0
        return InferenceRequest(
            id=request_id,
            routing=routing,
            header=None,
            body=b"",
            deadline=outcome.deadline,
            text_until=until,
            trace=outcome.trace,
            application=requester.application,
            account=requester.account,
            tenant=requester.tenant,
            is_default=version is None,
            is_guarded=version is None,
            is_patient=not is_received or IMPATIENT_HEADER not in headers,
            has_failed_before=is_received and FAILED_HEADER in headers,
            idempotency_key=key,
            depth=depth,
            permit=self._inference.recorder.admit(routing, outcome),
            is_own=not is_received,
            headers=headers,
        )

    async def _infer(
        self, request: web.Request, asked: InferenceRequest, outcome: RequestOutcome
    ) -> web.StreamResponse:
        headers, begun = request.headers, monotonic_s()
        if len(headers.getall(HEADER_NAME, ())) > 1:
            raise UsageError(f"{HEADER_NAME} is given more than once")
        async with self._bodies.body(request, asked.tenant, deadline=asked.deadline) as body:
            asked = with_body(asked, outcome, headers, body, begun)
            if asked.is_own:
                return _response(await self.models.respond(asked, outcome, self.columns.answer))
            if headers.get(ACCEPT) == FRAMES.content_type:
                return await self.models.respond(asked, outcome, partial(self._stream_to_site, request))
            return _response(await self.models.respond(asked, outcome, self.columns.answer), is_for_site=True)

    def _stream_to_site(
        self, request: web.Request, asked: InferenceRequest, outcome: RequestOutcome
    ) -> Awaitable[web.StreamResponse]:
        pool = self._state.code.pools.get(asked.model.key)
        answer = self._inference.stream if pool is None or pool.is_stream else self._inference.last_answer
        frames = REPORTING_FRAMES if OUTCOME_HEADER in request.headers else FRAMES
        return AnswerStream(request, asked, outcome, frames).send(
            partial(answer, asked, outcome), partial(_response, is_for_site=True), self._state.shutdown
        )

    def _stream(
        self, request: web.Request, asked: InferenceRequest, encoding: Encoding, outcome: RequestOutcome
    ) -> Awaitable[web.StreamResponse]:
        answer = partial(self._inference.stream, asked, outcome)
        return AnswerStream(request, asked, outcome, encoding).send(answer, _response, self._state.shutdown)

    async def _ask(self, request: web.Request, asked: InferenceRequest, outcome: RequestOutcome) -> web.StreamResponse:
        async with self._bodies.body(request, asked.tenant, deadline=asked.deadline) as body:
            return await self.models.respond(asked, outcome, partial(self._ask_version, request, body))

    async def _ask_version(
        self, request: web.Request, body: bytes, asked: InferenceRequest, outcome: RequestOutcome
    ) -> web.StreamResponse:
        headers = request.headers
        signature = await self._server_metadata.tensors(asked.routing, asked.id, asked.deadline)
        asked = copy_with(asked, priority=priority_of(headers, None, b""))
        content_type = headers.get(CONTENT_TYPE, "")
        ignored = self._inference.tap.person_fields
        user_agent = headers.get(USER_AGENT, "")
        is_foreign = may_be_translated(body, user_agent)
        translation = load_forms().translate(body, content_type, user_agent, signature, ignored) if is_foreign else None
        if translation:
            body = translation.body
            content_type = translation.content_type

        plain = None
        question = read_question(body, content_type, signature, ignored)
        if question is not None:
            answered, plain = await self._named.answer(question, asked, outcome, body, content_type)
            if plain and not translation:
                plain = question.add_own_keys(plain)
            plain = plain and question.accepted(plain, headers.get(ACCEPT, ""))
        else:
            signature = signature_for_body(signature, body, content_type)
            tensors, json_bytes = infer_request(body, content_type, signature, ignored)
            asked = copy_with(asked, body=tensors, header=str(json_bytes), original=(body, content_type, signature))
            if translation and translation.is_stream:
                return await self._stream(request, asked, _translated_events(signature, translation), outcome)
            if translation and asked.model.kind.takes_text:
                answered = await self._inference.last_answer(asked, outcome)
            elif kinds_of(signature).is_stream:
                if asked.idempotency_key is not None:  # another site would be asked for one answer, and name no key
                    raise takes_no_key(asked.model.name)
                # Code may pass on a language model's text.
                asked = copy_with(asked, text_until=text_until(self._state, headers))
                return await self._stream(request, asked, events(signature), outcome)
            elif asked.model.kind.hears_long and is_transcriber(signature):
                asked = copy_with(asked, text_until=text_until(self._state, headers))
                answered = await self._inference.last_answer(asked, outcome)
            else:
                answered = await self._inference.answer(asked, outcome)
        outcome.answered(answered)
        response = _response(answered)
        if answered.status == OK:
            plain = plain or plain_response(answered.body, answered.json_bytes, signature, headers.get(ACCEPT, ""))
            plain = translation.response(plain) if translation else plain
            response.body = plain.body
            response.headers[CONTENT_TYPE] = plain.content_type
            response.headers.popall(HEADER_NAME, None)
        return response


def with_body(
    asked: InferenceRequest, outcome: RequestOutcome, headers: Mapping[str, str], body: bytes, begun: float
) -> InferenceRequest:
    """Return the request with its tensors and their parameters; ``begun``: when reading them began."""
    header = headers.get(HEADER_NAME)
    asked = copy_with(asked, header=header, body=body, priority=priority_of(headers, header, body))
    timeout = timeout_of(header, body)
    return asked if timeout is None else _with_timeout(asked, outcome, begun, timeout)


def _with_timeout(asked: InferenceRequest, outcome: RequestOutcome, begun: float, timeout: object) -> InferenceRequest:
    """Return the request with the deadline that its parameter ``timeout`` sets."""
    deadline, until = (limited_deadline(end, begun, timeout) for end in (asked.deadline, asked.text_until))
    outcome.has_own_deadline |= asked.is_own and (deadline, until) != (asked.deadline, asked.text_until)
    outcome.deadline, outcome.text_until = deadline, until
    return copy_with(asked, deadline=deadline, text_until=until)


def _translated_events(signature: Signature, translation: Translation) -> Encoding:
    def event(answer: InferenceResponse) -> bytes:
        if answer.status != OK:
            return b"data: %b\n\n" % answer.body
        return translation.events(plain_response(answer.body, answer.json_bytes, signature).body)

    return Encoding(EVENTS, event)


def _response(answered: InferenceResponse, *, is_for_site: bool = False) -> web.Response:
    headers = answer_headers(answered, is_for_site=is_for_site)
    return web.Response(status=answered.status, body=answered.body, headers=headers)


def answer_headers(answered: InferenceResponse, *, is_for_site: bool) -> dict[str, str]:
    """Return the headers of a model's only answer."""
    headers = {SERVED_BY_HEADER: answered.served_by}
    if answered.json_bytes is None:
        headers["Content-Type"] = JSON
    else:
        headers["Content-Type"] = "application/octet-stream"
        headers[HEADER_NAME] = str(answered.json_bytes)
    # To another site, the header would say that this whole site is busy.
    if answered.status != OK and (after := answered.retry_after if is_for_site else answered.retry_after_for_client):
        headers[RETRY_AFTER] = after
    if answered.run_report:
        headers[RUN_HEADER] = answered.run_report
    if is_for_site and (report := write_report(answered.work)):
        headers[OUTCOME_HEADER] = report
    if answered.is_replayed:
        headers[REPLAYED_HEADER] = "true"
    return headers
