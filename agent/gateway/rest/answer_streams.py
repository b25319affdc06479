"""Streams a model's answers to one request over HTTP, each as soon as it is ready.

Applications get server-sent events: one with JSON for each answer, and an event ``error`` if the model fails after the
first. Other sites get the answers as the worker wrote them.

Source: WHATWG HTML, section 9.2 (``text/event-stream``).
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from aiohttp import web
from aiohttp.hdrs import CACHE_CONTROL

from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError
from agent.gateway.core import forwarded_answer_framing
from agent.gateway.core.forwarded_answer_framing import Frame, pack_frame
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse, extended_deadline
from agent.gateway.core.outcome_reports import write_report
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.core.shutdown import Shutdown
from agent.serving.error_responses import INTERNAL_ERROR, OK, DeadlineExceeded, error_body, status_of
from agent.serving.model_signature import Signature
from agent.serving.plain_output_conversion import JSON, plain_response

EVENTS = "text/event-stream"
SEND_ERROR_S = 0.5
"""Time to send an error to a client that has stopped reading."""
_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Encoding:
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
    lambda one: pack_frame(Frame(one.status, one.json_bytes, one.body, one.is_last)),
)
"""The encoding for other sites."""
REPORTING_FRAMES: Final = Encoding(
    forwarded_answer_framing.CONTENT_TYPE,
    lambda one: pack_frame(Frame(one.status, one.json_bytes, one.body, one.is_last, write_report(one.work))),
)
"""The same for sites that can read reports."""


async def send_answers(
    request: web.Request,
    response: web.StreamResponse,
    answer: InferenceResponse,
    others: AsyncGenerator[InferenceResponse, None],
    encoding: Encoding,
    outcome: RequestOutcome,
    asked: InferenceRequest,
    shutdown: Shutdown,
) -> None:
    """Write the answers as the response's body. Errors are written there, too, and noted in ``outcome``.

    Args:
        request: the request.
        response: a response whose headers have not been sent.
        answer: the first answer.
        others: those after it.
        encoding: of the answers.
        outcome: how the request ends.
        asked: the inference request; after its deadline, a client that does not read is cut off.
        shutdown: ends the stream if the site stops and the time for answering is over.
    """
    response.content_type = encoding.content_type
    response.headers[CACHE_CONTROL] = "no-store"
    if outcome.permit is not None:
        response.headers.update(outcome.permit.write_headers())
    response._send_headers_immediately = False  # noqa: SLF001 - one packet with the first answer
    await response.prepare(request)
    deadline, text_until = asked.deadline, asked.text_until
    error: AtollError
    try:
        with shutdown.request(has_begun=True):
            clock_s = asyncio.get_running_loop().time
            async with asyncio.timeout(deadline - monotonic_s()) as limit:
                await response.write(encoding.answer(answer))
                while not answer.is_last:
                    if text_until:
                        now_s = monotonic_s()
                        left_s = extended_deadline(deadline, text_until, now_s) - now_s
                        limit.reschedule(clock_s() + left_s)
                    answer = await anext(others)
                    outcome.answered(answer)
                    await response.write(encoding.answer(answer))
    except TimeoutError:
        error = DeadlineExceeded("the deadline passed before the last answer was ready")
    except AtollError as found:
        error = found
    except ConnectionError:
        outcome.stop()
        return
    except Exception:  # noqa: BLE001 - the response has begun, so nobody else can report it
        _log.exception("answers cannot be sent: %s", request.path)
        error = AtollError(INTERNAL_ERROR)
    else:
        return
    outcome.fail(error)
    last = InferenceResponse(status_of(error), error_body(str(error)), None, "")
    with suppress(TimeoutError, ConnectionError):
        async with asyncio.timeout(SEND_ERROR_S):
            await response.write(encoding.answer(last))
