"""Time limits of connections, and which are closed when all are taken."""

import asyncio
import json
import logging
from collections.abc import AsyncIterator
from unittest.mock import Mock

import pytest
from aiohttp import web

from agent.gateway.requests import connection_limits
from agent.gateway.rest.http_listeners import Listener, open_listener
from tests.unit.virtual_time import until

ANSWER_BYTES = 32 << 20
"""More than both sockets' buffers hold."""
SILENT = b""
DRIPPING = b"POST /read HTTP/1.1\r\nHost: x\r\nContent-Length: 10\r\n\r\nx"
GET = b"GET /small HTTP/1.1\r\nHost: x\r\n\r\n"

Client = tuple[asyncio.StreamReader, asyncio.StreamWriter]


@pytest.fixture
async def listener() -> AsyncIterator[Listener]:
    async def read(request: web.Request) -> web.Response:
        return web.Response(body=await request.read())

    async def small(_: web.Request) -> web.Response:
        return web.Response(text="small")

    async def large(_: web.Request) -> web.Response:
        return web.Response(body=bytes(ANSWER_BYTES))

    async def work(_: web.Request) -> web.Response:
        await asyncio.Event().wait()
        raise AssertionError

    async def stream(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        piece = bytes(1 << 20)
        while True:
            await response.write(piece)

    routes = [
        web.get("/stream", stream),
        web.post("/read", read),
        web.get("/small", small),
        web.get("/large", large),
        web.post("/work", work),
    ]
    opened = await open_listener("127.0.0.1", 0, routes)
    yield opened
    await opened.close()


async def connect(listener: Listener, start: bytes = b"") -> Client:
    reader, writer = await asyncio.open_connection("127.0.0.1", listener.port)
    writer.write(start)
    await writer.drain()
    return reader, writer


async def status_of(client: Client) -> int:
    """Status of the next answer; 0 if the connection ended instead."""
    try:
        async with asyncio.timeout(5):
            line = await client[0].readline()
    except ConnectionError:
        return 0
    return int(line.split()[1]) if line else 0


async def settle(listener: Listener, connections: int) -> None:
    """Wait until there are so many connections."""
    server = listener._runner.server
    assert server is not None
    await until(lambda: len(server.connections) == connections)


@pytest.mark.parametrize("held", [SILENT, b"GET /small HTTP/1.1\r\nHost:", DRIPPING])
async def test_the_connection_that_keeps_the_door_waiting_longest_gives_way(
    listener: Listener, monkeypatch: pytest.MonkeyPatch, held: bytes
) -> None:
    monkeypatch.setattr(connection_limits, "CONNECTIONS_MAX", 3)
    monkeypatch.setattr(connection_limits, "REPLACED_AFTER_S", 0.05)
    slow = []
    for number in range(3):
        slow.append(await connect(listener, held))
        await settle(listener, number + 1)
    await asyncio.sleep(0.1)
    client = await connect(listener, GET)
    assert await status_of(client) == 200
    assert await status_of(slow[0]) == 0
    for _, writer in (*slow, client):
        writer.close()


async def test_of_a_slow_body_and_one_who_has_just_come_the_slow_one_gives_way(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_limits, "CONNECTIONS_MAX", 2)
    monkeypatch.setattr(connection_limits, "SPARED_S", 60.0)
    monkeypatch.setattr(connection_limits, "REPLACED_AFTER_S", 0.0)
    slow = await connect(listener, DRIPPING)
    await settle(listener, 1)
    await asyncio.sleep(0.05)
    new = await connect(listener)
    await settle(listener, 2)
    client = await connect(listener, GET)
    assert await status_of(client) == 200
    assert await status_of(slow) == 0
    new[1].write(GET)
    assert await status_of(new) == 200
    for _, writer in (slow, new, client):
        writer.close()


async def test_an_idle_connection_gives_way_after_a_moment_and_not_before(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_limits, "CONNECTIONS_MAX", 1)
    monkeypatch.setattr(connection_limits, "REPLACED_AFTER_S", 0.3)
    idle = await connect(listener, GET)
    assert await status_of(idle) == 200
    refused = await connect(listener, GET)
    assert await status_of(refused) == 503
    await asyncio.sleep(0.4)
    client = await connect(listener, GET)
    assert await status_of(client) == 200
    for _, writer in (idle, refused, client):
        writer.close()


async def test_a_door_full_of_requests_at_work_turns_away_with_a_short_answer(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_limits, "CONNECTIONS_MAX", 1)
    monkeypatch.setattr(connection_limits, "REPLACED_AFTER_S", 0.0)
    working = await connect(listener, b"POST /work HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n")
    await settle(listener, 1)
    await asyncio.sleep(0.05)
    reader, writer = await connect(listener, GET)
    answer = await asyncio.wait_for(reader.read(), 5)
    assert answer.startswith(b"HTTP/1.1 503 ")
    assert answer.endswith(b'\r\n\r\n{"error":"too many connections"}')
    for stream in (working[1], writer):
        stream.close()


async def test_an_answer_that_nobody_reads_does_not_keep_its_connection(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in (("REVIEW_S", 0.05), ("BODY_TIMEOUT_S", 0.2)):
        monkeypatch.setattr(connection_limits, name, value)
    monkeypatch.setattr(connection_limits, "BODY_BYTES_PER_S_MIN", 1 << 30)
    reader, writer = await connect(listener, b"GET /large HTTP/1.1\r\nHost: x\r\n\r\n")
    await settle(listener, 1)
    await settle(listener, 0)
    with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
        await reader.readexactly(ANSWER_BYTES)
    writer.close()


async def test_an_answer_that_is_read_steadily_may_take_long(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in (("REVIEW_S", 0.02), ("BODY_TIMEOUT_S", 0.0)):
        monkeypatch.setattr(connection_limits, name, value)
    monkeypatch.setattr(connection_limits, "BODY_BYTES_PER_S_MIN", 4 << 20)  # 8 s for the whole
    reader, writer = await connect(listener, b"GET /large HTTP/1.1\r\nHost: x\r\n\r\n")
    await asyncio.sleep(0.3)
    await reader.readuntil(b"\r\n\r\n")
    assert len(await reader.readexactly(ANSWER_BYTES)) == ANSWER_BYTES
    writer.close()


@pytest.mark.slow
async def test_a_stream_goes_on_while_its_client_reads(listener: Listener, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its connection always has data that the client has not received yet."""
    now_s, connections = 0.0, listener._connections
    monkeypatch.setattr(connection_limits, "monotonic_s", lambda: now_s)
    reader, writer = await connect(listener, b"GET /stream HTTP/1.1\r\nHost: x\r\n\r\n")
    for _ in range(20):
        for _ in range(256):  # 16 MiB are more than all buffers hold
            await reader.readexactly(64 << 10)
        now_s += connection_limits.BODY_TIMEOUT_S / 2
        connections._review()
        assert len(connections) == 1
    for _ in range(4):
        now_s += connection_limits.BODY_TIMEOUT_S
        connections._review()
    assert len(connections) == 0
    writer.close()


async def test_many_who_come_and_go_leave_nothing_behind(listener: Listener) -> None:
    server = listener._runner.server
    assert server is not None
    for _ in range(50):
        _, writer = await connect(listener)
        writer.close()
    client = await connect(listener, GET)
    assert await status_of(client) == 200
    await settle(listener, 1)
    (one,) = server.connections
    assert isinstance(one, connection_limits.Connection)
    assert len(one._connections) == 1
    client[1].close()


@pytest.mark.parametrize(
    ("start", "told"),
    [
        (b"NONSENSE\r\n\r\n", "Invalid method encountered"),
        (
            b"POST /read HTTP/1.1\r\nHost: x\r\nContent-Length: 4\r\nContent-Length: 5\r\n\r\n",
            "Duplicate Content-Length",
        ),
        (
            b"GET / HTTP/1.1\r\nContent-Length: 4\r\nTransfer-Encoding: chunked\r\n\r\n",
            "Transfer-Encoding can't be present with Content-Length",
        ),
        (b"GET /small HTTP/1.1\r\nHost: x\r\nHost: y\r\n\r\n", "Duplicate 'Host' header found."),
    ],
)
async def test_what_is_no_http_is_refused_in_the_protocols_form_without_noise(
    listener: Listener, caplog: pytest.LogCaptureFixture, start: bytes, told: str
) -> None:
    reader, writer = await connect(listener, start)
    head = await reader.readuntil(b"\r\n\r\n")
    assert head.split(b"\r\n")[0].endswith(b" 400 Bad Request")
    assert b"Content-Type: application/json" in head
    answer = json.loads(await reader.read())
    assert answer["error"] == f"the request is not valid HTTP; {told}"
    assert [record for record in caplog.records if record.levelno > logging.INFO] == []
    writer.close()


async def test_a_new_connection_is_not_blamed_for_the_time_in_which_the_gateway_did_not_run(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now_s = [0.0]
    monkeypatch.setattr(connection_limits, "monotonic_s", lambda: now_s[0])
    limits = connection_limits.ConnectionLimits()
    limits.add(Mock(transport=None))
    for at_s, left in ((30.0, 1), (32.0, 1), (34.0, 1), (36.0, 1), (38.0, 0)):
        now_s[0] = at_s
        assert limits._timer is not None
        limits._timer.cancel()
        limits._review()
        assert len(limits) == left


def test_only_a_few_connections_read_ahead_and_closed_ones_pass_that_on() -> None:
    limits, most = connection_limits.ConnectionLimits(), connection_limits.READ_AHEAD_CONNECTIONS_MAX
    large, small = connection_limits.READ_AHEAD_BYTES, connection_limits.UNREAD_BYTES
    first, *others, late, later = [Mock() for _ in range(most + 3)]
    assert [limits.grant_buffer(connection) for connection in (first, *others)] == [*[large] * most, small]
    limits.remove(first)
    assert [limits.grant_buffer(connection) for connection in (late, later)] == [large, small]
