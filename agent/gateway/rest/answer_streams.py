"""Streams a model's answers to one request over HTTP, each as soon as it is ready.

Applications get server-sent events: one with JSON for each answer, and an event ``error`` if the model fails after the
first. Other sites get the answers as the worker wrote them.

Source: WHATWG HTML, section 9.2 (``text/event-stream``).
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from aiohttp import web
from aiohttp.hdrs import CACHE_CONTROL

from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError
from agent.foundation.frozen_struct import Struct
from agent.gateway.core import forwarded_answer_framing
from agent.gateway.core.forwarded_answer_framing import Frame, pack_frame
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse, OnPiece
from agent.gateway.core.outcome_reports import write_report
from agent.gateway.core.peer_calls import ID_HEADER, SERVED_BY_HEADER
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.core.shutdown import Shutdown
from agent.gateway.requests.model_choice import fallback_headers
from agent.logic.routing.decisions.routing_context import extended_deadline
from agent.logic.serving.error_responses import INTERNAL_ERROR, OK, DeadlineExceeded, error_body, status_of
from agent.logic.serving.model_signature import Signature
from agent.logic.serving.plain_output_conversion import JSON, plain_response

EVENTS = "text/event-stream"
SEND_ERROR_S = 0.5
"""Time to send an error to a client that has stopped reading."""
_log = logging.getLogger(__name__)


class Encoding(Struct):
    """How the answers of a stream are written."""

    content_type: str
    answer: Callable[[InferenceResponse], bytes]
    """Encodes an answer, which may be an error."""


def events(signature: Signature) -> Encoding:
    """Return the encoding for applications; answers are converted as single ones are."""

    def event(answer: InferenceResponse) -> bytes:
        if answer.status != OK:
            return b"event: error\ndata: %b\n\n" % answer.body
        plain = plain_response(answer.body, answer.json_bytes, signature, JSON)
        if plain.is_empty:  # a generator has ended
            return b""
        return b"data: %b\n\n" % b"\ndata: ".join(plain.body.splitlines())

    return Encoding(EVENTS, event)


FRAMES: Final = Encoding(
    forwarded_answer_framing.CONTENT_TYPE,
    lambda response: pack_frame(Frame(response.status, response.json_bytes, response.body, response.is_last)),
)
"""The encoding for other sites."""
REPORTING_FRAMES: Final = Encoding(
    forwarded_answer_framing.CONTENT_TYPE,
    lambda response: pack_frame(
        Frame(response.status, response.json_bytes, response.body, response.is_last, write_report(response.work))
    ),
)
"""The same for sites that can read reports."""


class AnswerStream:
    """The response to one request. It begins with the first answer, so an error before that keeps its status."""

    def __init__(
        self, request: web.Request, asked: InferenceRequest, outcome: RequestOutcome, encoding: Encoding
    ) -> None:
        """After the deadline of ``asked``, a client that does not read is cut off."""
        self._request = request
        self._asked = asked
        self._outcome = outcome
        self._encoding = encoding
        self._response: web.StreamResponse | None = None

    async def send(
        self,
        answer: Callable[[OnPiece], Awaitable[InferenceResponse]],
        as_whole: Callable[[InferenceResponse], web.Response],
        shutdown: Shutdown,
    ) -> web.StreamResponse:
        """Write the answers as the response's body. Later errors are written there, too, and noted in the outcome.

        Args:
            answer: passes all answers but the last to its argument, and returns the last.
            as_whole: makes an ordinary response of a first answer that is an error, or another site's only one.
            shutdown: ends the stream if the site stops and the time for answering is over.
        """
        try:
            with shutdown.request(has_begun=True):
                last = await answer(self._write)
                is_for_site = self._encoding.content_type == FRAMES.content_type
                if self._response is None and (last.status != OK or is_for_site):
                    self._outcome.answered(last)
                    return as_whole(last)
                await self._write(last)
        except ConnectionError:
            if self._response is None:
                raise
            self._outcome.stop()
        except Exception as error:
            if self._response is None:
                raise
            await self._end_with(error)
        assert self._response is not None
        return self._response

    async def _write(self, answer: InferenceResponse) -> None:
        self._outcome.answered(answer)
        data = self._encoding.answer(answer)
        if self._response is None:
            await self._begin(answer)
        writer = self._request.writer
        await writer.write(data, drain=False)  # type: ignore[call-arg]
        if self._request.protocol.writing_paused:  # a timer for each token would cost more than the token
            now_s = monotonic_s()
            try:
                async with asyncio.timeout(
                    extended_deadline(self._asked.deadline, self._asked.text_until, now_s) - now_s
                ):
                    await writer.drain()
            except TimeoutError:
                raise late_error() from None

    async def _begin(self, first: InferenceResponse) -> None:
        outcome = self._outcome
        headers = {SERVED_BY_HEADER: first.served_by, ID_HEADER: self._asked.id, CACHE_CONTROL: "no-store"}
        response = web.StreamResponse(headers=headers | fallback_headers(outcome))
        response.content_type = self._encoding.content_type
        if outcome.permit is not None:
            response.headers.update(outcome.permit.write_headers())
        response._send_headers_immediately = False  # noqa: SLF001 - one packet with the first answer
        self._response = response
        await response.prepare(self._request)

    async def _end_with(self, error: Exception) -> None:
        if not isinstance(error, AtollError):  # the response has begun, so nobody else can report it
            _log.error("answers cannot be sent: %s", self._request.path, exc_info=error)
            error = AtollError(INTERNAL_ERROR)
        elif isinstance(error, DeadlineExceeded):
            error = late_error()
        self._outcome.fail(error)
        last = InferenceResponse(status_of(error), error_body(str(error)), None, "")
        assert self._response is not None
        with suppress(TimeoutError, ConnectionError):
            async with asyncio.timeout(SEND_ERROR_S):
                await self._response.write(self._encoding.answer(last))


def late_error() -> DeadlineExceeded:
    """Return the error for a stream whose time is up."""
    return DeadlineExceeded("the deadline passed before the last answer was ready")
