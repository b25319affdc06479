"""Several answers to one request, as an HTTP client gets them."""

import asyncio
import json
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager
from unittest.mock import Mock

import aiohttp
import pytest
from aiohttp import web

from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import Busy
from agent.gateway.core.forwarded_answer_framing import Frame, read_frame
from agent.gateway.core.inference_dataclasses import InferenceResponse
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.core.shutdown import Shutdown
from agent.gateway.rest.answer_streams import FRAMES, AnswerStream, Encoding, events
from agent.gateway.rest.http_listeners import open_listener
from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.error_responses import deadline_exceeded
from agent.logic.serving.model_signature import PYTHON, Signature, TensorSpec

SIGNATURE = Signature(
    "m",
    "1",
    (),
    (TensorSpec("output", DATATYPES["BYTES"], (1,)),),
    notes=(("outputs", '{"output": "text"}'), ("streams", "true")),
    platform=PYTHON,
)
Answers = Callable[[], AsyncGenerator[InferenceResponse, None]]


def answer(text: str | None, *, is_last: bool = False) -> InferenceResponse:
    """An answer as a worker writes it; None: without outputs."""
    outputs, content = [], b""
    if text is not None:
        content = len(text.encode()).to_bytes(4, "little") + text.encode()
        parameters = {"binary_data_size": len(content)}
        outputs = [{"name": "output", "datatype": "BYTES", "shape": [1], "parameters": parameters}]
    header = json.dumps({"outputs": outputs}).encode()
    return InferenceResponse(200, header + content, len(header), "here", is_last=is_last)


@asynccontextmanager
async def asked(
    answers: Answers,
    encoding: Encoding,
    outcome: RequestOutcome,
    within_s: float = 5.0,
    shutdown: Shutdown | None = None,
    text_s: float = 0.0,
) -> AsyncIterator[aiohttp.ClientResponse]:
    """The response of a server that sends these answers."""

    async def serve(request: web.Request) -> web.StreamResponse:
        async def answer_all(on_piece) -> InferenceResponse:
            async with aclosing(answers()) as made:
                while not (piece := await anext(made)).is_last:
                    await on_piece(piece)
            return piece

        limits = Mock(id="r", deadline=monotonic_s() + within_s, text_until=monotonic_s() + text_s if text_s else 0.0)
        stream = AnswerStream(request, limits, outcome, encoding)
        return await stream.send(answer_all, lambda whole: web.Response(status=whole.status), shutdown or Shutdown())

    listener = await open_listener("127.0.0.1", 0, [web.get("/", serve)])
    try:
        async with (
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(5)) as session,
            session.get(f"http://127.0.0.1:{listener.port}/") as response,
        ):
            yield response
    finally:
        await listener.close()


async def test_each_answer_is_an_event_as_soon_as_it_is_there() -> None:
    may_go_on, outcome = asyncio.Event(), RequestOutcome()

    async def speak() -> AsyncGenerator[InferenceResponse, None]:
        yield answer("Grüße,\n")
        await may_go_on.wait()
        yield answer("you")
        yield answer(None, is_last=True)

    async with asked(speak, events(SIGNATURE), outcome) as response:
        assert response.content_type == "text/event-stream"
        assert await response.content.readuntil(b"\n\n") == 'data: "Grüße,\\n"\n\n'.encode()
        may_go_on.set()
        assert await response.read() == b'data: "you"\n\n'
    assert outcome.status == 200


@pytest.mark.parametrize(
    ("error", "status", "told"),
    [(Busy("full"), 503, "full"), (ZeroDivisionError(), 500, "internal error of the gateway; see its log")],
)
async def test_a_failure_after_the_first_answer_is_an_event_and_recorded(
    error: Exception, status: int, told: str
) -> None:
    outcome = RequestOutcome()

    async def fail() -> AsyncGenerator[InferenceResponse, None]:
        yield answer("a")
        raise error

    async with asked(fail, events(SIGNATURE), outcome) as response:
        expected = f'data: "a"\n\nevent: error\ndata: {{"error":"{told}"}}\n\n'
        assert await response.text() == expected
    assert outcome.status == status
    async with asked(fail, FRAMES, outcome) as response:
        assert (await read_frame(response.content, 1000)).is_last is False
        frame = await read_frame(response.content, 1000)
    assert frame == Frame(status, None, json.dumps({"error": told}, separators=(",", ":")).encode(), True)


async def test_a_model_that_takes_too_long_for_its_next_answer_ends_with_an_error() -> None:
    outcome = RequestOutcome()

    async def hang() -> AsyncGenerator[InferenceResponse, None]:
        yield answer("a")
        raise deadline_exceeded()  # as the worker's link does, and the call of another site

    async with asked(hang, events(SIGNATURE), outcome) as response:
        assert b"the deadline passed before the last answer" in await response.read()
    assert outcome.status == 504


@pytest.mark.parametrize(("text_s", "is_cut_off"), [(0.0, True), (50.0, False)])
async def test_a_client_that_does_not_read_is_cut_off_at_the_deadline(text_s: float, is_cut_off) -> None:
    is_closed, outcome = asyncio.Event(), RequestOutcome()

    async def flood() -> AsyncGenerator[InferenceResponse, None]:
        try:
            while True:
                yield answer("a" * 1_000_000)
        finally:
            is_closed.set()

    async with asked(flood, FRAMES, outcome, within_s=0.5, text_s=text_s):
        await asyncio.sleep(3)
        assert (is_closed.is_set(), outcome.status) == (is_cut_off, 504 if is_cut_off else 200)


async def test_an_error_before_the_first_answer_keeps_its_status() -> None:
    async def refuse() -> AsyncGenerator[InferenceResponse, None]:
        yield InferenceResponse(400, b"{}", None, "here")

    async with asked(refuse, events(SIGNATURE), RequestOutcome()) as response:
        assert response.status == 400


async def test_a_site_that_stops_says_so_in_the_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agent.gateway.core.shutdown.LATE_S", 0.0)
    shutdown, outcome = Shutdown(), RequestOutcome()

    async def hang() -> AsyncGenerator[InferenceResponse, None]:
        yield answer("a")
        await asyncio.Event().wait()

    async with asked(hang, events(SIGNATURE), outcome, shutdown=shutdown) as response:
        await response.content.readuntil(b"\n\n")
        shutdown.begin(0.0)
        await shutdown.run()
        assert b'event: error\ndata: {"error":"the site is stopping' in await response.read()
    assert outcome.status == 503


def test_an_error_of_the_model_is_an_event() -> None:
    failed = InferenceResponse(500, b'{"error":"ValueError in line 3"}', None, "here")
    encoded = events(SIGNATURE).answer(failed)
    assert encoded == b'event: error\ndata: {"error":"ValueError in line 3"}\n\n'
