"""Answers the site's own processes, such as the stream worker (``agent.wire.internal.calls``).

Their requests are queued, counted, routed and audited like those of any application. Only the agent's user can open
the socket, so they need no token.
"""

import asyncio
import logging
import os
import socket
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import partial
from typing import cast

from agent.drivers.processes.process_channel import Channel
from agent.drivers.processes.shared_memory import SharedSlots
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, Malformed, Unreachable
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.core.shared_state import SiteState
from agent.gateway.requests.call_routing import routing_of_call
from agent.gateway.requests.inference import InferenceHandler
from agent.gateway.requests.metadata import ServerMetadata
from agent.gateway.requests.model_attempts import try_versions
from agent.gateway.requests.named_inputs import NamedInputs
from agent.logic.routing.policy_residency_labels import RequestOrigin
from agent.logic.routing.site_eligibility import RoutingRequest
from agent.logic.serving.error_responses import (
    INTERNAL_ERROR,
    OK,
    SERVER_ERROR,
    RequestLost,
    TooLarge,
    error_body,
    status_of,
)
from agent.logic.serving.fair_queue import Priority
from agent.logic.serving.named.input_conversion import read_question
from agent.logic.serving.onnx.ultralytics_signature import signature_for_body
from agent.logic.serving.plain_input_conversion import infer_request
from agent.logic.serving.plain_output_conversion import JSON, plain_response
from agent.logic.serving.tenants import OWN_PROCESS
from agent.wire.internal.calls import InternalCall, InternalReply
from agent.wire.messagepack_codec import pack, unpack

CONNECTIONS_MAX = 128
"""Each takes three open files, of 1,024 outside systemd. More wait until one is closed."""
COPIED_BYTES_MAX = 64 << 10
"""A stream's larger request is read in place, like a model's call: copying a 1080p frame takes milliseconds."""
ACCEPT_AGAIN_S = 1.0
STAND_IN_S = 10.0
"""Calls stay with a stand-in for so long after it has taken one over: a stream needs signature and answer from the same
version."""

_log = logging.getLogger(__name__)


class InternalCallServer:
    """Serves the gateway's private socket."""

    def __init__(self, state: SiteState, inference: InferenceHandler, server_metadata: ServerMetadata) -> None:
        self._state, self._inference, self._metadata = state, inference, server_metadata
        self._named = NamedInputs(state, inference, server_metadata)
        self._stand_in_until: dict[str, float] = {}
        """By the name of the model."""

    async def serve(self, listener: socket.socket) -> None:
        """Accept connections until cancelled; takes over ``listener``."""
        places = asyncio.Semaphore(CONNECTIONS_MAX)
        with listener:
            async with asyncio.TaskGroup() as tasks:
                while True:
                    try:
                        connection, _ = await asyncio.get_running_loop().sock_accept(listener)
                    except OSError:  # too many open files
                        await asyncio.sleep(ACCEPT_AGAIN_S)
                        continue
                    await places.acquire()
                    tasks.create_task(self._follow(Channel(connection))).add_done_callback(lambda _: places.release())

    async def _follow(self, channel: Channel) -> None:
        """Keep reading during a call, so that it is cancelled when the caller leaves."""
        slots: SharedSlots | None = None
        running: asyncio.Task[None] | None = None
        with closing(channel), ExitStack() as mapped, suppress(Malformed, OSError):
            try:
                while (frame := await channel.receive()) is not None:
                    data, descriptors = frame
                    for descriptor in descriptors:
                        slots = mapped.enter_context(closing(SharedSlots(descriptor)))
                    if slots is None or (running is not None and not running.done()):
                        return
                    running = asyncio.create_task(self._reply(channel, slots, unpack(InternalCall, data)))
            finally:
                if running is not None:
                    running.cancel()
                    await asyncio.wait([running])

    async def _reply(self, channel: Channel, slots: SharedSlots, call: InternalCall) -> None:
        try:
            given = slots.slot(0)[: call.body_bytes]
            # A request that may go to another site is copied: a hedge may read it after the answer has taken its place.
            stays_in_slot = call.route == "infer" and not call.caller.residency and len(given) > COPIED_BYTES_MAX
            body = cast("bytes", given) if stays_in_slot and call.caller.source else bytes(given)
            reply, body = await self._answer(call, body, slots.slot_bytes)
        except AtollError as error:
            body = error_body(str(error))
            reply = InternalReply(status_of(error), len(body), is_lost=isinstance(error, RequestLost))
        except Exception:  # noqa: BLE001 - a fault of one request must not end the others
            _log.exception("a request of %s failed", call.caller.application)
            body = error_body(INTERNAL_ERROR)
            reply = InternalReply(SERVER_ERROR, len(body))
        slots.slot(0)[: len(body)] = body
        with suppress(Unreachable):
            channel.post(pack(reply))

    async def _answer(self, call: InternalCall, body: bytes, bytes_max: int) -> tuple[InternalReply, bytes]:
        caller, request_id = call.caller, os.urandom(8).hex()
        if call.route == "metadata":
            outcome = RequestOutcome()
            body = (await self._try_versions(call, self._request(call, request_id, b""), outcome)).body
            return InternalReply(OK, len(body), version=_version_of(outcome)), body
        if caller.recorded_at:  # a recording is read as fast as the model answers, which may outrun the learning worker
            await self._inference.tap.make_room()
        with self._inference.recorder.request(request_id, caller.application) as outcome:
            response = await self._try_versions(call, self._request(call, request_id, body), outcome)
            if (size := len(response.body)) > bytes_max:
                raise TooLarge(f"the answer of model {call.model!r} has {size} bytes", why=f"the limit is {bytes_max}")
        version, run_us = _version_of(outcome), response.ran.run_us
        reply = InternalReply(
            response.status, size, response.json_bytes, version, response.served_by, request_id, run_us
        )
        return reply, response.body

    def _request(self, call: InternalCall, request_id: str, body: bytes) -> InferenceRequest:
        caller = call.caller
        return InferenceRequest(
            id=request_id,
            routing=self._routing(call),
            header=str(call.header_bytes),
            body=body,
            deadline=monotonic_s() + self._state.limits.deadline_max_s,
            application=caller.application,
            tenant=OWN_PROCESS + caller.application,
            priority=Priority[caller.priority.upper()],
            is_default=":" not in caller.pinned(call.model),
            caller=caller,
            is_own=bool(caller.source),
        )

    async def _try_versions(
        self, call: InternalCall, request: InferenceRequest, outcome: RequestOutcome
    ) -> InferenceResponse:
        outcome.take(request)
        try:
            return await try_versions(self._state, request, outcome, partial(self._answer_version, call))
        finally:
            if outcome.model is not request.model:
                now_s = monotonic_s()
                lasting = {name: until for name, until in self._stand_in_until.items() if now_s < until}
                self._stand_in_until = lasting | {request.model.name: now_s + STAND_IN_S}

    async def _answer_version(
        self, call: InternalCall, request: InferenceRequest, outcome: RequestOutcome
    ) -> InferenceResponse:
        if call.route == "metadata":
            # A cached signature would hide from an idle stream that no site may answer it.
            is_unserved = call.caller.source and not self._metadata.is_ready(request.routing)
            read = self._metadata.signature if is_unserved else self._metadata.tensors
            return InferenceResponse(OK, (await read(request.routing, request.id)).metadata(), None, "")
        if call.route == "ask":
            response = await self._ask(request, outcome, call.content_type)
        else:
            response = await self._inference.answer(request, outcome)
        outcome.answered(response)
        return response

    def _routing(self, call: InternalCall) -> RoutingRequest:
        view, caller = self._state.view, call.caller
        model = caller.pinned(call.model)
        if monotonic_s() < self._stand_in_until.get(model, 0.0) and (stand_in := view.stand_in(model)):
            model = f"{model}:{stand_in.version}"
        routing = routing_of_call(
            self._state,
            model,
            RequestOrigin(view.jurisdiction, caller.application),
            caller.residency,
            is_data=call.route != "metadata",
            stays_here=not caller.residency,
        )
        return replace(routing, is_pinned=True) if caller.pins else routing

    async def _ask(self, request: InferenceRequest, outcome: RequestOutcome, content_type: str) -> InferenceResponse:
        signature, plain = await self._metadata.tensors(request.routing, request.id), None
        ignored = self._inference.tap.person_fields
        if (question := read_question(request.body, content_type, signature, ignored)) is not None:
            response, plain = await self._named.answer(question, request, outcome, request.body, content_type)
        else:
            signature = signature_for_body(signature, request.body, content_type)
            tensors, json_bytes = infer_request(request.body, content_type, signature, ignored)
            original = request.body, content_type, signature
            request = replace(request, body=tensors, header=str(json_bytes), original=original)
            response = await self._inference.answer(request, outcome)
        if response.status != OK:
            return response
        plain = plain or plain_response(response.body, response.json_bytes, signature, JSON)
        return replace(response, body=plain.body, json_bytes=None)


def _version_of(outcome: RequestOutcome) -> str:
    assert outcome.model is not None
    return outcome.model.version
