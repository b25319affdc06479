"""Limits on the connections, time and memory that a client can take."""

import asyncio
import contextlib
import gzip
import json
import logging
from collections.abc import AsyncIterator, Iterator

import aiohttp
import pytest
from aiohttp import web

from agent.gateway.core.fair_slots import add_count
from agent.gateway.requests import bodies as bodies_module
from agent.gateway.requests import connection_limits
from agent.gateway.requests.bodies import BodyReader
from agent.gateway.rest import http_front
from agent.gateway.rest.http_listeners import Listener, open_listener

LIMIT = 1000


@pytest.fixture
async def bodies() -> BodyReader:
    return BodyReader(LIMIT)


@pytest.fixture
async def door(bodies: BodyReader, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Listener]:
    monkeypatch.setattr(connection_limits, "HEADERS_TIMEOUT_S", 0.2)
    monkeypatch.setattr(bodies_module, "BODY_TIMEOUT_S", 0.2)

    async def count(request: web.Request) -> web.Response:
        async with bodies.body(request, request.headers.get("Name", "")) as body:
            return web.Response(text=str(len(body)))

    async def fail(_: web.Request) -> web.Response:
        raise RuntimeError("a secret of the inside")

    opened = await open_listener("127.0.0.1", 0, [web.post("/count", count), web.get("/fail", fail)])
    yield opened
    await opened.close()


async def talk(door: Listener, request: bytes) -> tuple[int, bytes]:
    """Send, then read until the other side has answered or closed."""
    reader, writer = await asyncio.open_connection("127.0.0.1", door.port)
    try:
        writer.write(request)
        async with asyncio.timeout(5):
            line = await reader.readline()
            if not line:
                return 0, b""
            length = 0
            while (header := await reader.readline()).strip():
                if header.lower().startswith(b"content-length:"):
                    length = int(header.split(b":")[1])
            return int(line.split()[1]), await reader.readexactly(length)
    finally:
        writer.close()
        await writer.wait_closed()


def post(body: bytes, *headers: str, length: int | None = None) -> bytes:
    lines = [
        "POST /count HTTP/1.1",
        "Host: x",
        f"Content-Length: {len(body) if length is None else length}",
        *headers,
        "",
        "",
    ]
    return "\r\n".join(lines).encode() + body


async def test_a_body_within_the_limit_is_read_whole(door: Listener, bodies: BodyReader) -> None:
    assert await talk(door, post(bytes(LIMIT))) == (200, b"1000")
    assert await talk(door, post(b"")) == (200, b"0")
    chunked = b"POST /count HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n"
    assert await talk(door, chunked) == (200, b"3")
    assert bodies._held == 0


@contextlib.contextmanager
def held(bodies: BodyReader, size: int, application: str = "flood") -> Iterator[None]:
    """Whole bodies of so many bytes are held."""
    bodies._held += size
    add_count(bodies._held_by, application, size)
    add_count(bodies._complete, application, 1)
    yield
    bodies._held -= size
    add_count(bodies._held_by, application, -size)
    add_count(bodies._complete, application, -1)
    bodies._make_room()


async def begin(door: Listener, *headers: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """A request whose body is on its way."""
    reader, writer = await asyncio.open_connection("127.0.0.1", door.port)
    writer.write(post(b"", *headers, length=LIMIT))
    await asyncio.sleep(0.02)
    return reader, writer


async def test_a_body_waits_while_others_fill_the_memory(door: Listener, bodies: BodyReader) -> None:
    with held(bodies, 4 * LIMIT):
        reader, writer = await begin(door)
        writer.write(bytes(LIMIT))
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.05):
                await reader.read(1)
        assert bodies._held <= 4 * LIMIT + 1
    assert b" 200 " in await reader.readline()
    writer.close()
    with held(bodies, 4 * LIMIT):
        reader, writer = await begin(door)
        writer.write(b"x")
        assert b" 503 " in await reader.readline(), "it has waited as long as it may"
        writer.close()
    assert (bodies._held, bodies._paused) == (0, 0)


async def test_large_bodies_of_one_application_leave_room_for_another(door: Listener, bodies: BodyReader) -> None:
    with held(bodies, 3 * LIMIT):
        flood, flooding = await begin(door, "Name: flood")
        other, asking = await begin(door, "Name: other")
        for writer in (flooding, asking):
            writer.write(bytes(LIMIT))
        assert b" 200 " in await other.readline()
        assert b" 503 " in await flood.readline()
        flooding.close()
        asking.close()


async def test_bodies_that_are_half_read_do_not_wait_for_each_other(
    door: Listener, bodies: BodyReader, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bodies_module, "BODY_TIMEOUT_S", 30.0)
    clients = await asyncio.gather(*(begin(door) for _ in range(12)))
    for _, writer in clients:
        writer.write(bytes(LIMIT - 1))
    await asyncio.sleep(0.02)
    assert 3 * LIMIT <= bodies._held < 5 * LIMIT
    for reader, writer in clients:
        writer.write(b"x")
        assert b" 200 " in await reader.readline()
        writer.close()
    assert bodies._held == 0


async def test_a_body_beyond_the_limit_is_refused_before_it_is_read(door: Listener) -> None:
    status, body = await talk(door, post(b"", length=LIMIT + 1))
    assert status == 413
    assert "1000 bytes" in json.loads(body)["error"]


async def test_a_small_body_that_inflates_is_refused(door: Listener, bodies: BodyReader) -> None:
    bomb = gzip.compress(bytes(10_000_000), 9)[:900]
    status, _ = await talk(door, post(gzip.compress(bytes(LIMIT + 1)), "Content-Encoding: gzip"))
    assert status == 413
    status, _ = await talk(door, post(bomb, "Content-Encoding: gzip"))
    assert status == 413
    assert await talk(door, post(gzip.compress(b"abc"), "Content-Encoding: gzip")) == (200, b"3")
    assert bodies._held == 0


async def test_bytes_that_do_not_inflate_are_the_callers_mistake(
    door: Listener, caplog: pytest.LogCaptureFixture
) -> None:
    status, body = await talk(door, post(b"not gzip at all", "Content-Encoding: gzip"))
    assert status == 400
    assert json.loads(body)["error"] == ("the body cannot be read; Can not decode content-encoding: gzip")
    assert (await talk(door, post(b"not gzip at all", "Content-Encoding: gzip")))[0] == 400
    assert (await talk(door, post(b"not Brotli", "Content-Encoding: br")))[0] == 415
    assert [record.message for record in caplog.records if record.levelno >= logging.WARNING] == []


@pytest.mark.parametrize("encoding", ["br", "foo", "gzip, gzip", "x-gzip"])
async def test_a_body_encoded_in_an_unknown_way_is_not_taken_for_plain_bytes(door: Listener, encoding: str) -> None:
    status, body = await talk(door, post(b"{}", f"Content-Encoding: {encoding}"))
    assert status == 415
    assert json.loads(body)["error"] == (
        f"Content-Encoding {encoding!r} is not supported; supported are identity, gzip, deflate"
    )


async def test_a_body_that_never_ends_is_given_up(door: Listener, bodies: BodyReader) -> None:
    status, body = await talk(door, post(b"{", length=10))
    assert status == 408
    assert "too slowly" in json.loads(body)["error"]
    assert bodies._held == 0


async def test_a_body_that_comes_steadily_may_take_long(door: Listener, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bodies_module, "BODY_BYTES_PER_S_MIN", 1)
    reader, writer = await asyncio.open_connection("127.0.0.1", door.port)
    writer.write(post(b"12", length=8))
    for _ in range(3):  # 0.3 s for a body that would have 0.2 s if nothing came
        await asyncio.sleep(0.1)
        writer.write(b"12")
    assert b" 200 " in await reader.readline()
    writer.close()


@pytest.mark.parametrize("start", [b"POST /count HTTP/1.1\r\nHost:", b""])
async def test_headers_that_never_come_or_never_end_are_given_up(door: Listener, start: bytes) -> None:
    assert await talk(door, start) == (0, b"")


async def test_a_connection_that_has_asked_once_may_stay(door: Listener) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", door.port)
    for _ in range(2):
        writer.write(post(b"abc"))
        assert b" 200 " in await reader.readline()
        await reader.readuntil(b"\r\n\r\n3")
        await asyncio.sleep(0.5)
    writer.close()


@pytest.mark.parametrize("header", ["Host: evil.com", "Host: x\r\nOrigin: https://evil.com", "Host: x\r\nOrigin: null"])
async def test_a_browser_on_a_foreign_page_gets_nothing(door: Listener, header: str) -> None:
    request = f"POST /count HTTP/1.1\r\nContent-Length: 0\r\n{header}\r\n\r\n"
    status, body = await talk(door, request.encode())
    assert status == 403
    assert "http_names" in json.loads(body)["error"]


@pytest.mark.parametrize(("request_line", "expected"), [("GET /nope", 404), ("GET /count", 405), ("GET /fail", 500)])
async def test_every_failure_is_the_protocols_error_and_tells_nothing_of_the_inside(
    door: Listener, request_line: str, expected: int
) -> None:
    status, body = await talk(door, f"{request_line} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
    assert status == expected
    assert "secret" not in json.loads(body)["error"]


@pytest.mark.parametrize(
    ("version", "expectation", "expected"), [("1.1", "100-continue", 100), ("1.1", "pony", 417), ("1.0", "pony", 200)]
)
async def test_an_expectation_is_met_or_refused_in_the_protocols_form(
    door: Listener, version: str, expectation: str, expected: int
) -> None:
    lines = (f"POST /count HTTP/{version}", "Host: x", f"Expect: {expectation}", "Content-Length: 1")
    request = "\r\n".join((*lines, "", "")).encode()
    status, body = await talk(door, request + (b"" if expected == 100 else b"x"))
    assert status == expected
    if expected == 417:
        assert json.loads(body) == {"error": "Expect: 'pony' is not supported, only 100-continue"}


@pytest.mark.parametrize(
    ("origin", "may_read"),
    [
        ("http://localhost:3000", True),
        ("http://app.localhost", True),
        ("http://127.0.0.1:5173", True),
        ("http://[::1]", True),
        ("http://192.168.0.7", False),
        ("http://printer.local", False),
    ],
)
async def test_pages_of_this_machine_may_read_answers(door: Listener, origin: str, *, may_read: bool) -> None:
    url = f"http://127.0.0.1:{door.port}/count"
    asked = {"Origin": origin, "Access-Control-Request-Method": "POST"}
    wanted = {"Access-Control-Request-Headers": "authorization,content-type"}
    async with aiohttp.ClientSession() as client:
        async with client.post(url, data=b"abc", headers={"Origin": origin}) as answer:
            assert (answer.status, await answer.text()) == (200, "3")
            assert answer.headers.get("Access-Control-Allow-Origin") == (origin if may_read else None)
        async with client.options(url, headers=asked | wanted) as answer:
            assert answer.status == (204 if may_read else 405)
            allowed = answer.headers.get("Access-Control-Allow-Headers")
            assert allowed == ("authorization,content-type" if may_read else None)
    assert (await talk(door, b"GET /count HTTP/1.1\r\nHost: a\r\nOrigin: http://a.com\r\n\r\n"))[0] == 403


async def test_clients_of_openais_api_hear_that_their_address_lacks_its_end(door: Listener) -> None:
    status, body = await talk(door, b"POST /chat/completions HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
    assert status == 404
    error = json.loads(body)["error"]
    assert error.startswith("Not Found: POST /chat/completions; ")
    assert error.endswith("need an address that ends with /v1")


async def test_requests_with_one_url_do_not_share_the_parts_of_their_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_front, "ROUTES_MAX", 2)

    async def take_name(request: web.Request) -> web.Response:
        return web.Response(text=request.match_info.pop("name"))

    listener = await open_listener("127.0.0.1", 0, [web.get("/models/{name}", take_name)])
    try:
        for name in (b"a", b"a", b"b", b"c", b"a"):
            assert await talk(listener, b"GET /models/%b HTTP/1.1\r\nHost: x\r\n\r\n" % name) == (200, name)
        assert (await talk(listener, b"PUT /models/a HTTP/1.1\r\nHost: x\r\n\r\n"))[0] == 405
    finally:
        await listener.close()
