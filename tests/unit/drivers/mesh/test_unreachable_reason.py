"""Each way in which a site cannot be reached, produced on loopback, has its own reason."""

import asyncio
import errno
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from agent.drivers.mesh import client as mesh_client
from agent.drivers.mesh.client import MeshClient
from agent.drivers.mesh.server import MeshServer
from agent.drivers.mesh.unreachable_reason import cause_of, cause_of_refusal
from agent.drivers.network import tls
from agent.drivers.system.keystore import SiteKeys
from agent.foundation.errors import Malformed, Refused, StoreFault, Unreachable
from agent.foundation.ids import SiteId
from agent.logic.site.unreachable_reason_codes import UnreachableReason
from agent.wire.membership_records import Endpoint
from agent.wire.mesh_calls import Call, Done, Have, Reply
from tests.unit.drivers.cluster_of_site_keys import founded, joined

NOW = datetime.now(UTC)
LONG_AGO = timedelta(days=40)
LATER = -timedelta(days=2)


async def handle(_: SiteId, __: Call) -> Reply:
    return Done()


async def join(_: bytes) -> bytes:
    return b""


@asynccontextmanager
async def listening(keys: SiteKeys, *revoked: bytes) -> AsyncIterator[Endpoint]:
    verify = tls.verifier(keys, lambda: set(revoked), lambda: datetime.now(UTC))
    server = MeshServer(keys, verify, handle, b"", join)
    await server.start("127.0.0.1", 0)
    assert server.gate is not None
    try:
        yield Endpoint("127.0.0.1", server.gate.port, server.gate.port)
    finally:
        await server.stop()


async def cause(keys: SiteKeys, where: Endpoint, *revoked: bytes, site: SiteId | None = None) -> UnreachableReason:
    verify = tls.verifier(keys, lambda: set(revoked), lambda: datetime.now(UTC))
    client = MeshClient(keys, verify)
    try:
        with pytest.raises(Unreachable) as raised:
            await client.call(site, where, Have(()), 3)
        return UnreachableReason(raised.value.cause)
    finally:
        await client.close()


async def test_certificates_of_the_other_side(tmp_path: Path) -> None:
    old = founded(tmp_path / "old", NOW - LONG_AGO)
    async with listening(old) as where:
        assert await cause(joined(old, tmp_path / "new"), where) is UnreachableReason.EXPIRED
    hub = founded(tmp_path / "hub")
    member = joined(hub, tmp_path / "member")
    async with listening(joined(hub, tmp_path / "early", LATER)) as where:
        assert await cause(member, where) is UnreachableReason.NOT_YET_VALID
    async with listening(founded(tmp_path / "strange")) as where:
        assert await cause(member, where) is UnreachableReason.WRONG_CLUSTER
    async with listening(hub) as where:
        assert await cause(member, where, hub.site) is UnreachableReason.REVOKED
        other = SiteId(b"\7" * 32)
        assert await cause(member, where, site=other) is UnreachableReason.OTHER_SITE


async def test_certificates_of_this_side(tmp_path: Path) -> None:
    hub = founded(tmp_path / "hub", NOW - LONG_AGO)
    server, member = joined(hub, tmp_path / "server"), joined(hub, tmp_path / "member")
    async with listening(server, member.site) as where:
        assert await cause(member, where) is UnreachableReason.WE_REVOKED
    async with listening(server) as where:
        assert await cause(joined(hub, tmp_path / "old", LONG_AGO), where) is UnreachableReason.WE_EXPIRED
        # The alert that says why is lost if our request was on its way already (RFC 8446, 4.4.4).
        early = await cause(joined(hub, tmp_path / "early", LATER), where)
        assert early in {UnreachableReason.WE_NOT_YET_VALID, UnreachableReason.BROKEN_OFF}


@asynccontextmanager
async def plain(
    answer: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]],
) -> AsyncIterator[Endpoint]:
    server = await asyncio.start_server(answer, "127.0.0.1", 0)
    port = int(server.sockets[0].getsockname()[1])
    yield Endpoint("127.0.0.1", port, port)
    server.close()
    await server.wait_closed()


async def test_something_else_listens_there(tmp_path: Path) -> None:
    async def http(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(10)
        writer.write(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    async def silent(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.close()

    keys = founded(tmp_path / "hub")
    async with plain(http) as where:
        assert await cause(keys, where) is UnreachableReason.NOT_ATOLL
    async with plain(silent) as where:
        assert await cause(keys, where) in {UnreachableReason.BROKEN_OFF, UnreachableReason.NOT_ATOLL}


async def test_nothing_listens_there_or_nobody_is_there(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    keys = founded(tmp_path / "hub")
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        port = int(held.getsockname()[1])
        assert await cause(keys, Endpoint("127.0.0.1", port, port)) is UnreachableReason.REFUSED
        # A name server may take seconds to answer; with this flag, the C library asks none.
        look_up = socket.getaddrinfo
        monkeypatch.setattr(socket, "getaddrinfo", lambda *query, **_: look_up(*query[:5], flags=socket.AI_NUMERICHOST))
        assert await cause(keys, Endpoint("no-such-host.invalid", 1, 2)) is UnreachableReason.UNKNOWN_NAME
        assert await cause(keys, Endpoint("255.255.255.255", 1, 2)) in {
            UnreachableReason.NO_ROUTE,
            UnreachableReason.NOT_ALLOWED,
        }
        monkeypatch.setattr(mesh_client, "CONNECT_TIMEOUT_S", 0.2)
        held.listen(0)
        with socket.create_connection(("127.0.0.1", port)):  # the queue is full: no answer at all
            found = await cause(keys, Endpoint("127.0.0.1", port, port))
        assert found is UnreachableReason.TIMED_OUT


@pytest.mark.parametrize(
    ("number", "expected"),
    [
        (errno.EHOSTUNREACH, UnreachableReason.NO_ROUTE),
        (errno.ENETUNREACH, UnreachableReason.NO_ROUTE),
        (errno.EPERM, UnreachableReason.NOT_ALLOWED),
        (errno.ECONNRESET, UnreachableReason.BROKEN_OFF),
        (errno.ETIMEDOUT, UnreachableReason.TIMED_OUT),
        (errno.ENOSPC, UnreachableReason.OTHER),
    ],
)
def test_what_the_kernel_says(number: int, expected: UnreachableReason) -> None:
    assert cause_of(OSError(number, "words")) is expected


def test_what_is_behind_an_error_counts() -> None:
    outer = aiohttp.ServerDisconnectedError()
    assert cause_of(outer) is UnreachableReason.BROKEN_OFF
    outer.__cause__ = ssl.SSLError(1, "[SSL: TLSV1_ALERT_UNKNOWN_CA] alert")
    outer.__cause__.reason = "TLSV1_ALERT_UNKNOWN_CA"
    assert cause_of(outer) is UnreachableReason.WE_WRONG_CLUSTER
    assert cause_of(Malformed("no certificate")) is UnreachableReason.NOT_ATOLL
    assert cause_of(StoreFault("full")) is UnreachableReason.OTHER
    assert cause_of(Refused("certificate of a is revoked")) is UnreachableReason.REVOKED
    assert cause_of(ValueError("x")) is UnreachableReason.OTHER


def test_a_ring_of_errors_ends() -> None:
    one, other = ValueError("a"), ValueError("b")
    one.__cause__, other.__cause__ = other, one
    assert cause_of(one) is UnreachableReason.OTHER


@pytest.mark.parametrize(
    ("status", "text", "expected"),
    [
        (403, "certificate of a is revoked; join again", UnreachableReason.WE_REVOKED),
        (403, "certificate of a has expired; ...", UnreachableReason.WE_EXPIRED),
        (403, "certificate of a is not valid yet", UnreachableReason.WE_NOT_YET_VALID),
        (403, "members only", UnreachableReason.TURNED_AWAY),
        (404, "not found", UnreachableReason.NOT_ATOLL),
        (503, "too many calls wait here", UnreachableReason.TURNED_AWAY),
    ],
)
def test_what_a_site_answers(status: int, text: str, expected: UnreachableReason) -> None:
    assert cause_of_refusal(status, text) is expected


async def test_a_name_is_looked_up_at_each_attempt_and_all_its_addresses_are_tried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hub = founded(tmp_path / "hub")
    member = joined(hub, tmp_path / "member")
    asked: list[object] = []
    hosts = ["127.0.0.91", "127.0.0.92"]  # nobody, then somebody; later only somebody else
    true_lookup = socket.getaddrinfo

    def lookup(host: Any, port: Any, *more: Any, **words: Any) -> Any:
        if host != "seed.test":
            return true_lookup(host, port, *more, **words)
        asked.append(host)
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (address, port)) for address in hosts]

    monkeypatch.setattr(socket, "getaddrinfo", lookup)
    verify = tls.verifier(hub, set, lambda: datetime.now(UTC))
    server = MeshServer(hub, verify, handle, b"", join)
    await server.start("127.0.0.92", 0)
    assert server.gate is not None
    where = Endpoint("seed.test", server.gate.port, 1)
    client = MeshClient(member, tls.verifier(member, set, lambda: datetime.now(UTC)))
    try:
        assert (await client.call(None, where, Have(()), 5))[0] == hub.site
        hosts[:] = ["127.0.0.93"]
        with pytest.raises(Unreachable) as raised:
            await client.call(None, where, Have(()), 5)
        assert raised.value.cause is UnreachableReason.REFUSED
        assert len(asked) == 2
    finally:
        await client.close()
        await server.stop()
