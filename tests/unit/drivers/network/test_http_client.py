"""Requests over pooled connections to a server that answers byte for byte as it is told."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest

from agent.drivers.network import tls
from agent.drivers.network.connection_pool import SitePool, Target
from agent.drivers.network.http_client import Response, Server, send
from agent.drivers.system.clock import wall
from tests.unit.drivers.cluster_of_site_keys import founded


class Scripted:
    """The server and a pool for it."""

    def __init__(self) -> None:
        self.answers: list[bytes] = []
        self.heard: list[bytes] = []
        self.connections = 0

    async def open(self, context: object, client: object, verify: tls.Verify) -> None:
        self.server = await asyncio.start_server(self._serve, "127.0.0.1", 0, ssl=context)
        self.asked = Server("127.0.0.1", self.server.sockets[0].getsockname()[1], client, Target(None).key)
        self.pool = SitePool(verify)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        while self.answers:
            head = await reader.readuntil(b"\r\n\r\n")
            self.heard.append(head + await reader.readexactly(int(head.split(b"Length: ")[1].split()[0])))
            answer = self.answers.pop(0)
            writer.write(answer[:20])
            await writer.drain()
            writer.write(answer[20:])
            if not answer.endswith(b"kept"):
                break
        writer.close()

    async def send(self, path: str = "/", **headers: str) -> tuple[int, str | None, bytes]:
        async def read(response: Response) -> tuple[int, str | None, bytes]:
            return response.status, response.headers.get("x-one"), await response.content.read()

        async with asyncio.timeout(5):
            return await send(self.pool, self.asked, "POST", path, headers, b"body", read, 5.0)


@pytest.fixture
async def scripted(tmp_path: Path) -> AsyncIterator[Scripted]:
    keys = founded(tmp_path / "hub")
    made = Scripted()
    await made.open(tls.server_context(keys), tls.client_context(keys), tls.verifier(keys, set, wall))
    yield made
    await made.pool.close()
    made.server.close()


async def test_a_connection_is_used_again_after_a_whole_response(scripted: Scripted) -> None:
    answer = b"HTTP/1.1 201 Created\r\nX-One: 1\r\nContent-Length: 4\r\n\r\nkept"
    scripted.answers = [answer, b"HTTP/1.1 102 Processing\r\n\r\n" + answer]
    for _ in range(2):
        assert await scripted.send("/v2/a b?c=d", Name="value") == (201, "1", b"kept")
    assert scripted.connections == 1
    host = f"127.0.0.1:{scripted.asked.port}".encode()
    assert scripted.heard[1] == (
        b"POST /v2/a%20b?c=d HTTP/1.1\r\nHost: " + host + b"\r\nName: value\r\nContent-Length: 4\r\n"
        b"Atoll-Heartbeat: now\r\n\r\nbody"
    )


async def test_a_server_that_closes_is_asked_over_a_new_connection(scripted: Scripted) -> None:
    scripted.answers = [
        b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\nuntil the end",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nkept\r\n0\r\n\r\n",
    ]
    assert await scripted.send() == (200, None, b"until the end")
    assert await scripted.send() == (200, None, b"kept")
    assert scripted.connections == 2


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        (b"", aiohttp.ServerDisconnectedError),
        (b"SSH-2.0-OpenSSH_9.6 is no HTTP\r\n\r\n", aiohttp.ClientPayloadError),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhalf", aiohttp.ClientPayloadError),
    ],
)
async def test_what_is_no_whole_response_is_an_error(scripted: Scripted, answer: bytes, error: type[Exception]) -> None:
    scripted.answers = [answer]
    with pytest.raises(error):
        await scripted.send()


async def test_a_header_cannot_add_another_one(scripted: Scripted) -> None:
    for value in ("a\r\nB: c", "a\nB: c", "a\rB"):
        with pytest.raises(ValueError, match="line break"):
            await scripted.send(A=value)
    assert scripted.connections == 0
