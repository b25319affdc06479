"""Several answers to one request, as an HTTP client gets them."""

import asyncio
import json
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import asynccontextmanager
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
from agent.gateway.rest.answer_streams import FRAMES, Encoding, events, send_answers
from agent.gateway.rest.http_listeners import open_listener
from agent.serving.datatypes import DATATYPES
from agent.serving.model_signature import PYTHON, Signature, TensorSpec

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
        made, response = answers(), web.StreamResponse()
        first, deadline = await anext(made), monotonic_s() + within_s
        limits = Mock(deadline=deadline, text_until=monotonic_s() + text_s if text_s else 0.0)
        stopping = shutdown or Shutdown()
        await send_answers(request, response, first, made, encoding, outcome, limits, stopping)
        return response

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
    is_closed, outcome = asyncio.Event(), RequestOutcome()

    async def hang() -> AsyncGenerator[InferenceResponse, None]:
        try:
            yield answer("a")
            await asyncio.Event().wait()
        finally:
            is_closed.set()

    async with asked(hang, events(SIGNATURE), outcome, within_s=0.1) as response:
        assert b"the deadline passed" in await response.read()
        await is_closed.wait()
    assert outcome.status == 504


@pytest.mark.parametrize(("text_s", "status"), [(5.0, 200), (0.25, 504)])
async def test_a_text_may_take_as_long_as_its_pieces_come(text_s: float, status: int) -> None:
    outcome = RequestOutcome()

    async def speak() -> AsyncGenerator[InferenceResponse, None]:
        for _ in range(8):
            yield answer("a")
            await asyncio.sleep(0.05)
        yield answer(None, is_last=True)

    async with asked(speak, events(SIGNATURE), outcome, within_s=0.1, text_s=text_s) as response:
        assert (b"the deadline passed" in await response.read()) == (status == 504)
    assert outcome.status == status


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
