"""Serves the Open Inference Protocol over gRPC, for applications.

Calls are handled by the same classes as HTTP requests. Every failure becomes a gRPC status with the text that HTTP
would give. A client's deadline limits its request, and a client that disconnects cancels it. The metadata
``authorization``, ``atoll-residency``, ``atoll-request-id``, ``atoll-priority``, ``atoll-application``, ``traceparent``
and ``tracestate`` have the same meaning as the HTTP headers of those names. A call without a required token is refused
before its message is read.

Connections, message sizes and concurrent requests are limited, and silent connections are closed.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, aclosing, contextmanager, nullcontext, suppress
from functools import partial
from typing import Any, Final

import grpc
import grpc.aio
from multidict import CIMultiDict

from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, Busy
from agent.foundation.state_machine_interface import NEVER
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.peer_calls import DEADLINE_HEADER, ID_HEADER, PRIORITY_HEADER, SERVED_BY_HEADER
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.core.request_spans import trace_of
from agent.gateway.core.shared_state import SiteState
from agent.gateway.forwarding.forwarding import ForwardDeclined
from agent.gateway.grpc.client_proxy import CONNECTIONS_MAX, SCHEME, ClientProxy
from agent.gateway.grpc.message_classes import METHODS, SERVICE, message
from agent.gateway.grpc.rest_conversion import FIELDS_MAX, body_of, has_too_many_fields, response_of
from agent.gateway.grpc.stream_pipelining import received
from agent.gateway.requests.authorization import (
    ANYONE,
    LOAD_MODELS,
    READ_MODEL,
    READ_SITE,
    RUN_MODEL,
    Authorizer,
    Scope,
    describe_caller,
)
from agent.gateway.requests.headers import (
    IDEMPOTENCY_HEADER,
    limited_deadline,
    read_deadline,
    read_idempotency_key,
    read_request_id,
    read_requester,
    read_routing,
    text_until,
)
from agent.gateway.requests.inference import InferenceHandler
from agent.gateway.requests.metadata import ServerMetadata
from agent.gateway.requests.model_choice import ModelChoice, fallback_headers
from agent.gateway.requests.model_repository import FilesInLoad, Repository
from agent.gateway.requests.named_columns import NamedColumns
from agent.logic.routing.site_eligibility import RoutingRequest
from agent.logic.serving.error_responses import (
    CLIENT_ERROR,
    INTERNAL_ERROR,
    OverLimit,
    TooLarge,
    error_message,
    error_text,
    status_of,
)
from agent.logic.serving.fair_queue import Priority, read_priority
from agent.logic.serving.model_signature import Signature
from agent.logic.serving.token_authentication import LOCAL

CALLS_MAX = 2048
"""Calls in progress, including those whose message is unread; the library refuses more."""
READ_MAX = 256
"""Inference calls whose messages are in memory at once; each may have the largest allowed size."""
FRAME_BYTES = 64 << 10
"""Allowance for names, shapes and parameters in addition to the tensors."""
READ_TIMES_MAX = 4
"""The library refuses larger messages without naming the setting that allows them. It therefore reads messages of up to
this many times the limit, and they are refused here with a helpful text."""
IDLE_MS = 300_000
"""A connection without a call is closed after five minutes."""
HANDSHAKE_MS = 10_000
"""A connection that does not begin HTTP/2 in this time is closed; the library would wait two minutes."""
CLOSE_S = 0.5
"""Time for calls that still run when the port closes; ``shutdown`` has waited for them before."""
FINAL = "triton_final_response"
"""Clients of models with any number of responses read a stream until this parameter is true
(triton-inference-server/server ``docs/user_guide/decoupled_models.md``)."""
EMPTY_FINAL = "triton_enable_empty_final_response"
"""Parameter of requests whose client wants the last response also if it has no outputs."""
STATUS = "atoll_status"
RETRY_AFTER = "atoll_retry_after"
"""Parameters of an error in a stream, which has no status code: its HTTP status, and a model's ``Retry-After``."""

_log = logging.getLogger(__name__)
_CODES = {
    400: grpc.StatusCode.INVALID_ARGUMENT,
    401: grpc.StatusCode.UNAUTHENTICATED,
    403: grpc.StatusCode.PERMISSION_DENIED,
    404: grpc.StatusCode.NOT_FOUND,
    409: grpc.StatusCode.ABORTED,
    422: grpc.StatusCode.INVALID_ARGUMENT,
    408: grpc.StatusCode.DEADLINE_EXCEEDED,
    413: grpc.StatusCode.RESOURCE_EXHAUSTED,
    429: grpc.StatusCode.UNAVAILABLE,
    499: grpc.StatusCode.CANCELLED,
    503: grpc.StatusCode.UNAVAILABLE,
    504: grpc.StatusCode.DEADLINE_EXCEEDED,
}
_TYPES = message("ModelInput").DESCRIPTOR.fields_by_name["data_type"].enum_type.values_by_name
_FORMATS = message("ModelInput").DESCRIPTOR.fields_by_name["format"].enum_type.values_by_name
_SCOPES: Final = {
    "ServerLive": ANYONE,
    "ServerReady": ANYONE,
    "ServerMetadata": READ_SITE,
    "ModelReady": READ_MODEL,
    "ModelMetadata": READ_MODEL,
    "ModelConfig": READ_MODEL,
    "ModelStatistics": READ_SITE,
    "ModelInfer": RUN_MODEL,
    "ModelStreamInfer": RUN_MODEL,
    "RepositoryIndex": READ_SITE,
    "RepositoryModelLoad": LOAD_MODELS,
    "RepositoryModelUnload": LOAD_MODELS,
}
"""Token scope by method, as over HTTP; inference checks the scope for each request."""

Context = Any
"""``grpc.aio.ServicerContext``, which the library declares as a generic type."""
Method = Callable[[Any, Context], Awaitable[Any]]


class _Failed(AtollError):
    """A response with an error status, as an exception."""

    def __init__(self, response: InferenceResponse) -> None:
        super().__init__(error_message(response.body))
        self.status = response.status
        self.retry_after = response.retry_after_for_client


class _Oversized(TooLarge):
    """Takes the place of a message that is too large to be decoded."""

    id = ""

    def ByteSize(self) -> int:  # noqa: N802 - as messages have it
        """Return 0, as the message is not kept."""
        return 0


def _reader(request: Any, bytes_max: int) -> Callable[[bytes], Any]:
    """Return a decoder for one class of messages; too large ones become ``_Oversized``."""

    def read(data: bytes) -> Any:
        if len(data) > bytes_max:
            return _Oversized(
                "the message is too large",
                why=f"it has {len(data)} bytes, the limit is {bytes_max}",
                mend="raise serving.request_bytes_max or send less at once",
            )
        if has_too_many_fields(data):
            return _Oversized(
                "the message has too many tensors, parameters and dimensions", why=f"the limit is {FIELDS_MAX}"
            )
        return request.FromString(data)

    return read


def _check_size(request: Any) -> None:
    """Raise ``TooLarge`` for a message that was not decoded."""
    if isinstance(request, _Oversized):
        raise request


class GrpcService:
    """The library's server, and the methods that it calls."""

    def __init__(
        self,
        connections: ClientProxy,
        state: SiteState,
        authorizer: Authorizer,
        inference: InferenceHandler,
        server_metadata: ServerMetadata,
        repository: Repository,
    ) -> None:
        """Needs a running loop."""
        self._connections, self._state, self._authorizer = connections, state, authorizer
        self._inference, self._metadata = inference, server_metadata
        self._models = ModelChoice(state, inference.recorder, server_metadata)
        self._columns = NamedColumns(state, inference, server_metadata)
        self._repository = repository
        self._largest = state.limits.request_bytes_max + FRAME_BYTES
        self._server = grpc.aio.server(
            maximum_concurrent_rpcs=CALLS_MAX,
            interceptors=(_EarlyRefusal(authorizer), _ReadLimit()),
            options=(
                ("grpc.max_allowed_incoming_connections", CONNECTIONS_MAX),
                ("grpc.max_receive_message_length", READ_TIMES_MAX * self._largest),
                ("grpc.max_send_message_length", self._largest),
                ("grpc.max_connection_idle_ms", IDLE_MS),
                ("grpc.server_handshake_timeout_ms", HANDSHAKE_MS),
            ),
        )

    async def start(self, name: str) -> None:
        """Listen at the abstract Unix socket with this name."""
        self._server.add_generic_rpc_handlers((self._service(),))
        self._server.add_insecure_port(SCHEME + name)
        await self._server.start()

    async def stop(self) -> None:
        """End the calls that still run after ``CLOSE_S``."""
        await self._server.stop(CLOSE_S)

    # --- the service -----------------------------------------------------------------------------
    def _service(self) -> grpc.GenericRpcHandler:
        answers: dict[str, Method] = {
            "ServerLive": self._live,
            "ServerReady": self._ready,
            "ServerMetadata": self._read_metadata,
            "ModelReady": self._model_ready,
            "ModelMetadata": self._model_metadata,
            "ModelConfig": self._model_config,
            "ModelStatistics": self._statistics,
            "ModelInfer": self._infer,
            "RepositoryIndex": self._index,
            "RepositoryModelLoad": self._load,
            "RepositoryModelUnload": self._unload,
        }
        handlers = {}
        for name, (request, response, is_stream) in METHODS.items():
            read = _reader(request, self._largest)
            if is_stream:
                handlers[name] = grpc.stream_stream_rpc_method_handler(
                    self._infer_stream, read, response.SerializeToString
                )
            else:
                handlers[name] = grpc.unary_unary_rpc_method_handler(
                    partial(self._handle_call, name, answers[name]), read, response.SerializeToString
                )
        return grpc.method_handlers_generic_handler(SERVICE, handlers)

    async def _live(self, _: Any, __: Context) -> Any:
        return message("ServerLiveResponse")(live=True)

    async def _ready(self, _: Any, __: Context) -> Any:
        return message("ServerReadyResponse")(ready=not self._state.why_not_ready)

    async def _read_metadata(self, _: Any, __: Context) -> Any:
        return message("ServerMetadataResponse")(**self._metadata.server())

    # --- models ----------------------------------------------------------------------------------
    async def _model_ready(self, request: Any, context: Context) -> Any:
        routing = self._routing(request.name, request.version, _headers(context))
        return message("ModelReadyResponse")(ready=self._metadata.is_ready(routing))

    async def _model_metadata(self, request: Any, context: Context) -> Any:
        signature = await self._signature(request, context)
        return message("ModelMetadataResponse")(**signature.description())

    async def _signature(self, request: Any, context: Context) -> Signature:
        headers = _headers(context)
        application = self._authorizer.authenticate(_tokens(context), self._host(context)).name
        routing = read_routing(self._state, request.name, request.version or None, headers, None, application)
        asked = InferenceRequest(
            read_request_id(headers),
            routing,
            None,
            b"",
            NEVER,
            headers=headers,
            is_default=not request.version,
            account="" if application == LOCAL else application,
        )
        return await self._models.signature(asked)

    async def _model_config(self, request: Any, context: Context) -> Any:
        signature = await self._signature(request, context)
        config = signature.configuration(self._state.limits.request_bytes_max)
        policy = config.pop("version_policy")["specific"]["versions"]
        for tensor in (*config["input"], *config["output"]):
            tensor["data_type"] = _TYPES[tensor["data_type"]].number
        for tensor in config["input"]:
            tensor["format"] = _FORMATS[tensor["format"]].number
        response = message("ModelConfigResponse")(config=config)
        numbers = [int(version) for version in policy if version.isdecimal()]
        response.config.version_policy.specific.versions.extend(numbers)
        return response

    async def _statistics(self, request: Any, _: Context) -> Any:
        kind = message("ModelStatisticsResponse")
        response = kind()
        async for some in self._metadata.statistics(request.name or None, request.version or None):
            response.MergeFrom(kind(model_stats=some))
        return response

    async def _index(self, request: Any, _: Context) -> Any:
        kind = message("RepositoryIndexResponse")
        response = kind()
        async for some in self._metadata.repository(is_ready_only=request.ready):
            response.MergeFrom(kind(models=some))
        return response

    async def _load(self, request: Any, context: Context) -> Any:
        await self._repository.load(request.model_name, _parameters(request), self._describe_caller(context))
        return message("RepositoryModelLoadResponse")()

    async def _unload(self, request: Any, context: Context) -> Any:
        await self._repository.unload(request.model_name, _parameters(request), self._describe_caller(context))
        return message("RepositoryModelUnloadResponse")()

    def _describe_caller(self, context: Context) -> str:
        host = self._host(context)
        return describe_caller(self._authorizer.authenticate(_tokens(context), host).name, host)

    def _host(self, context: Context) -> str:
        return self._connections.client(context.peer()).host

    def _routing(self, name: str, version: str, headers: CIMultiDict[str], application: str = "") -> RoutingRequest:
        """``application``: the sender of data for the model; empty if the call only asks about the model."""
        return read_routing(
            self._state, name, version or None, headers, None, application or LOCAL, is_data=bool(application)
        )

    # --- inference -------------------------------------------------------------------------------
    async def _infer(self, request: Any, context: Context) -> Any:
        headers = _headers(context)
        request_id = read_request_id(headers)
        await context.send_initial_metadata(((ID_HEADER.lower(), request_id),))
        with self._received(request, context, headers, request_id) as (converted, outcome):
            if converted.permit is not None and converted.permit.wait is not None:
                await self._inference.recorder.wait_for_slot(converted.permit, outcome)
            answered = await self._models.respond(converted, outcome, self._columns.answer)
            response = _response(answered)
        trailers = {SERVED_BY_HEADER: answered.served_by, **fallback_headers(outcome)}
        context.set_trailing_metadata(tuple((name.lower(), value) for name, value in trailers.items()))
        return response

    async def _infer_stream(self, requests: AsyncIterator[Any], context: Context) -> None:
        """Answer the requests of a stream in order; an error does not end the stream."""
        headers = _headers(context)
        headers.pop(IDEMPOTENCY_HEADER, None)  # a key is for one request, not for a stream
        shutdown, ahead_bytes_max = self._state.shutdown, self._state.limits.request_bytes_max
        try:
            async with aclosing(received(requests, shutdown, ahead_bytes_max)) as arrived:
                async for request in arrived:
                    await self._stream_answers(request, context, headers)
        except Busy as error:
            await context.abort(*_failure(error))

    async def _stream_answers(self, request: Any, context: Context, headers: CIMultiDict[str]) -> None:
        """Write each answer to one request, or its error."""
        wrap = message("ModelStreamInferResponse")

        async def write(answered: InferenceResponse) -> None:
            response = _response(answered)
            response.parameters[FINAL].bool_param = answered.is_last
            if response.outputs or _parameter(request, EMPTY_FINAL):
                await _write(context, wrap(infer_response=response))

        def respond(asked: InferenceRequest, outcome: RequestOutcome) -> Awaitable[InferenceResponse]:
            async def pass_on(piece: InferenceResponse) -> None:
                outcome.answered(piece)
                await write(piece)

            return self._columns.answer(asked, outcome, pass_on)

        try:
            _check_size(request)
            request_id = read_request_id(CIMultiDict())
            with (
                self._connections.asking(context.peer()),
                self._state.shutdown.request(has_begun=True),
                self._received(request, context, headers, request_id) as (converted, outcome),
            ):
                if converted.permit is not None and converted.permit.wait is not None:
                    await self._inference.recorder.wait_for_slot(converted.permit, outcome)
                await write(await self._models.respond(converted, outcome, respond))
        except AtollError as error:
            failure = _stream_error(request.id, error)
        except Exception:  # noqa: BLE001 - as for a single request: see _handle_call
            _log.exception("request failed: ModelStreamInfer")
            failure = _stream_error(request.id, AtollError(INTERNAL_ERROR))
        else:
            return
        await _write(context, failure)

    @contextmanager
    def _received(
        self, request: Any, context: Context, headers: CIMultiDict[str], request_id: str
    ) -> Iterator[tuple[InferenceRequest, RequestOutcome]]:
        """Convert a request, and record the outcome of the block that answers it."""
        needs = RUN_MODEL.needs({"model": request.model_name})
        application = self._authorizer.admit(_tokens(context), needs, self._host(context), headers, is_inference=True)
        begun = monotonic_s()
        measurement = self._inference.recorder.request(request_id, application)
        with measurement as outcome:
            requester = read_requester(self._state.tenants, application, headers)
            outcome.account = requester.account
            routing = self._routing(request.model_name, request.model_version, headers, application)
            outcome.model, outcome.trace = routing.model, trace_of(headers, self._state.spans)
            body, json_bytes = body_of(request)
            timeout, until = _parameter(request, "timeout"), 0.0
            # The deadline of a client is fixed.
            if routing.model.kind.takes_text and context.time_remaining() is None:
                until = text_until(self._state, headers)
            deadline = limited_deadline(self._deadline(context, headers), begun, timeout)
            priority, key = _priority(request, headers), read_idempotency_key(headers)
            has_timeout = limited_deadline(NEVER, begun, timeout) < NEVER
            outcome.has_own_deadline = has_timeout or DEADLINE_HEADER in headers or context.time_remaining() is not None
            converted = InferenceRequest(
                id=request_id,
                routing=routing,
                header=str(json_bytes),
                body=body,
                deadline=deadline,
                text_until=limited_deadline(until, begun, timeout),
                trace=outcome.trace,
                application=requester.application,
                account=requester.account,
                tenant=requester.tenant,
                priority=priority,
                is_default=not request.model_version,
                is_guarded=not request.model_version,
                idempotency_key=key,
                permit=self._inference.recorder.admit(routing, outcome),
                is_own=True,
                headers=headers,
            )
            outcome.take(converted)
            yield converted, outcome

    async def _handle_call(self, name: str, method: Method, request: Any, context: Context) -> Any:
        """Return the method's response, or end the call with a gRPC status that reveals no internal details."""
        try:
            scope = _SCOPES[name]
            _check_size(request)
            if scope not in (ANYONE, RUN_MODEL):
                model = getattr(request, "name", "") or getattr(request, "model_name", "")
                needs = scope.needs({"model": model})
                self._authorizer.admit(_tokens(context), needs, self._host(context), _headers(context))
            with self._connections.asking(context.peer()), self._delaying_shutdown(scope):
                return await method(request, context)
        except AtollError as error:
            with suppress(grpc.aio.InternalError):  # the library has ended the call at its deadline
                await context.abort(*_failure(error))
        except grpc.aio.AbortError:
            raise
        except Exception:  # noqa: BLE001 - a fault of one request must not end the others
            _log.exception("request failed: %s", name)
            await context.abort(grpc.StatusCode.INTERNAL, INTERNAL_ERROR)

    def _delaying_shutdown(self, scope: Scope) -> AbstractContextManager[None]:
        """Make a shutdown wait for the block, unless it answers a health check."""
        return nullcontext() if scope is ANYONE else self._state.shutdown.request()

    def _deadline(self, context: Context, headers: CIMultiDict[str]) -> float:
        allowed = read_deadline(self._state, headers)
        left_s = context.time_remaining()
        return allowed if left_s is None else min(allowed, monotonic_s() + left_s)


class _EarlyRefusal(grpc.aio.ServerInterceptor):
    """Refuses calls without a valid token before their message, which may be large, is read."""

    def __init__(self, authorizer: Authorizer) -> None:
        self._authorizer = authorizer

    async def intercept_service(self, continuation: Any, call: Any) -> Any:
        """Return the call's handler, or one that refuses the call without reading its message."""
        if not self._authorizer.is_token_required or _SCOPES.get(call.method.rpartition("/")[2], ANYONE) is ANYONE:
            return await continuation(call)
        given = [value for key, value in call.invocation_metadata if key == "authorization"]
        try:
            self._authorizer.authenticate(given, None)
        except AtollError as error:
            return grpc.stream_stream_rpc_method_handler(partial(_refuse, error))
        return await continuation(call)


class _ReadLimit(grpc.aio.ServerInterceptor):
    """Delays reading the messages of inference calls until there is memory for them."""

    def __init__(self) -> None:
        self._room = asyncio.Semaphore(READ_MAX)

    async def intercept_service(self, continuation: Any, call: Any) -> Any:
        """Return the call's handler once its message may be read. Streams limit their reading themselves."""
        if call.method.endswith("/ModelInfer"):
            await self._room.acquire()
            task = asyncio.current_task()
            assert task is not None, "the library handles each call in a task"
            task.add_done_callback(lambda _: self._room.release())
        return await continuation(call)


async def _write(context: Context, response: Any) -> None:
    """Write to a stream. The library fails the write of a client that has left before it cancels the call's task."""
    try:
        await context.write(response)
    except (grpc.aio.InternalError, grpc.aio.UsageError):
        raise asyncio.CancelledError from None


async def _refuse(error: AtollError, _: AsyncIterator[Any], context: Context) -> None:
    await context.abort(*_failure(error))


def _failure(error: AtollError) -> tuple[grpc.StatusCode, str]:
    status = error.status if isinstance(error, _Failed) else status_of(error)
    code = _CODES.get(status, grpc.StatusCode.INTERNAL)
    if isinstance(error, FilesInLoad):
        code = grpc.StatusCode.INTERNAL  # what Triton answers for files that it cannot take
    elif isinstance(error, OverLimit):
        code = grpc.StatusCode.RESOURCE_EXHAUSTED
    return code, error_text(str(error))


def _stream_error(request_id: str, error: AtollError) -> Any:
    """Return the message of a stream that ends one of its requests with an error."""
    if isinstance(error, ForwardDeclined) and error.is_from_server:
        error = _Failed(error.response)
    response = message("ModelInferResponse")(id=request_id)
    response.parameters[FINAL].bool_param = True
    response.parameters[STATUS].int64_param = error.status if isinstance(error, _Failed) else status_of(error)
    if isinstance(error, _Failed) and error.retry_after:
        response.parameters[RETRY_AFTER].string_param = error.retry_after
    return message("ModelStreamInferResponse")(error_message=error_text(str(error)), infer_response=response)


def _parameters(request: Any) -> dict[str, Any]:
    """Return the parameters of a load or unload as plain values."""
    return {
        name: getattr(value, value.WhichOneof("parameter_choice") or "string_param")
        for name, value in request.parameters.items()
    }


def _response(answered: InferenceResponse) -> Any:
    if answered.status >= CLIENT_ERROR:
        if answered.is_call_limited:
            raise OverLimit(error_message(answered.body), mend="", headers={})
        raise _Failed(answered)
    return response_of(answered.body, answered.json_bytes)


def _tokens(context: Context) -> list[str]:
    return [value for key, value in context.invocation_metadata() or () if key == "authorization"]


def _priority(request: Any, headers: CIMultiDict[str]) -> Priority:
    """Return the priority from the metadata or, without it, from the request's parameter."""
    given: object = headers.get(PRIORITY_HEADER)
    if given is None:
        given = _parameter(request, "priority")
    return Priority.NORMAL if given is None else read_priority(given)


def _parameter(request: Any, name: str) -> object:
    if name not in request.parameters:
        return None
    parameter = request.parameters[name]
    choice = parameter.WhichOneof("parameter_choice")
    return None if choice is None else getattr(parameter, choice)


def _headers(context: Context) -> CIMultiDict[str]:
    """Return the call's metadata as HTTP headers, without binary values."""
    return CIMultiDict((key, value) for key, value in context.invocation_metadata() or () if isinstance(value, str))
