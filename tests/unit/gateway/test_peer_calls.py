"""Calls to other sites with expired and renewed certificates."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.client_proto import ResponseHandler

from agent.drivers import clock, tls, tls_handshake_limits
from agent.drivers.keystore import SiteKeys, found_cluster
from agent.drivers.unreachable_reason import NotConnected
from agent.foundation.errors import Busy, Unreachable
from agent.foundation.ids import SiteId
from agent.gateway import peer_calls
from agent.gateway.forwarded_answer_framing import CONTENT_TYPE, Frame, pack_frame
from agent.gateway.http_listeners import open_members_listener
from agent.gateway.peer_calls import (
    Callers,
    MemberAnswer,
    NoFreeConnection,
    PeerClient,
    RefusedByMember,
)
from agent.gateway.shutdown import Shutdown
from agent.identity.certificates import Identity, check_standing, read_verified_leaf
from agent.serving.error_responses import DeadlineExceeded
from agent.serving.request import HEADER_NAME
from agent.wire.gateway_control_messages import RemoteSite

REMOTE = RemoteSite(
    SiteId(b"r" * 32), "rome", "south", "edge", "IT", "127.0.0.1", 1, "alive", False, 1.0, 0.0, ()
)


@pytest.fixture
def keys(tmp_path: Path) -> SiteKeys:
    return found_cluster(
        tmp_path / "hub", name="hub", region="north", tier="core", jurisdiction="DE", roles=(),
        passphrase="correct horse", now=datetime.now(UTC),
    ).keys  # fmt: skip


async def asked(members: PeerClient) -> str:
    """Why a call failed: nobody listens there."""
    with pytest.raises(Unreachable) as caught:
        await members.call(
            REMOTE, "GET", "/v2", headers={}, body=None, deadline=clock.monotonic_s() + 5.0
        )
    return str(caught.value)


async def test_with_an_ended_certificate_nobody_is_called_until_it_is_renewed(
    keys: SiteKeys,
) -> None:
    past = datetime.now(UTC) - timedelta(days=1)
    ended = replace(keys, identity=replace(keys.identity, not_after=past))
    members = PeerClient(ended, Callers(ended), 1 << 20)
    try:
        assert "this site's certificate ended" in await asked(members)
        assert members.under_way == {}
        members.renew(keys)
        assert "cannot be reached" in await asked(members)
    finally:
        await members.close()


async def test_a_site_that_cannot_be_connected_has_got_nothing(keys: SiteKeys) -> None:
    members = PeerClient(keys, Callers(keys), 1 << 20)
    try:
        with pytest.raises(NotConnected, match=r"port refused: Cannot connect to host \S+ \["):
            await members.call(
                REMOTE, "GET", "/v2", headers={}, body=None, deadline=clock.monotonic_s() + 5.0
            )
    finally:
        await members.close()


async def test_nothing_is_sent_before_the_caller_allows_it(keys: SiteKeys) -> None:
    """Not even a connection is made; a request that may not leave ends with the reason."""
    members, allowed = PeerClient(keys, Callers(keys), 1 << 20), asyncio.Event()
    connections = 0

    def accept(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal connections
        connections += 1
        writer.close()

    async def refuse() -> None:
        raise Busy("the disk is full")

    server = await asyncio.start_server(accept, "127.0.0.1", 0)
    remote = replace(REMOTE, data_port=server.sockets[0].getsockname()[1])

    async def call(before_sending: Callable[[], Awaitable[Any]]) -> None:
        await members.call(
            remote, "POST", "/", headers={}, body=b"x", deadline=clock.monotonic_s() + 5.0,
            before_sending=before_sending,
        )  # fmt: skip

    try:
        with pytest.raises(Busy, match="the disk is full"):
            await call(refuse)
        calling = asyncio.create_task(call(allowed.wait))
        await asyncio.sleep(0.05)
        assert connections == 0
        allowed.set()
        with pytest.raises(Unreachable):
            await calling
        assert connections > 0
    finally:
        await members.close()
        server.close()


async def test_a_site_whose_clock_is_wrong_turns_this_one_away_and_says_so(
    keys: SiteKeys, monkeypatch: pytest.MonkeyPatch
) -> None:
    callers, members = Callers(keys), PeerClient(keys, Callers(keys), 1 << 20)
    slow = datetime.now(UTC) - timedelta(days=40)

    def verify_by_its_clock(leaf: bytes) -> Identity:
        identity = read_verified_leaf(leaf, keys.root)
        check_standing(identity, slow, ())
        return identity

    monkeypatch.setattr(callers, "verify", verify_by_its_clock)
    door = await open_members_listener(
        "127.0.0.1", 0, [], tls.server_context(keys), callers, tuple, Shutdown()
    )
    remote = replace(REMOTE, site=keys.site, data_port=door.port)
    try:
        with pytest.raises(RefusedByMember, match="not to be valid yet"):
            await members.call(
                remote, "GET", "/v2", headers={}, body=None, deadline=clock.monotonic_s() + 5.0
            )
    finally:
        await members.close()
        await door.close()


async def test_before_its_certificate_begins_this_site_says_that_its_clock_is_wrong(
    keys: SiteKeys,
) -> None:
    future = datetime.now(UTC) + timedelta(days=40)
    early = replace(keys, identity=replace(keys.identity, not_before=future))
    members = PeerClient(early, Callers(early), 1 << 20)
    try:
        assert "set the clock of this machine" in await asked(members)
    finally:
        await members.close()


@pytest.mark.parametrize("is_cut", [False, True])
async def test_several_answers_arrive_one_by_one_and_are_never_asked_for_twice(
    keys: SiteKeys, *, is_cut: bool
) -> None:
    may_go_on, asked, got, connections = asyncio.Event(), [], [], set()

    async def answer(request: web.Request) -> web.StreamResponse:
        asked.append(await request.read())
        connections.add(request.transport)
        response = web.StreamResponse(headers={"Content-Type": CONTENT_TYPE})
        await response.prepare(request)
        await response.write(pack_frame(Frame(200, 2, b"{}first", False)))
        await may_go_on.wait()
        if is_cut:
            assert request.transport is not None
            request.transport.abort()
        else:
            await asyncio.sleep(deadline - clock.monotonic_s())  # the first answer has extended it
            await response.write(pack_frame(Frame(500, None, b"last", True)))
            await asyncio.sleep(0.01)  # the end of the response comes a little later
        return response

    async def take(one: MemberAnswer) -> None:
        got.append((one.status, one.headers.get(HEADER_NAME), one.body, one.is_last))
        may_go_on.set()

    callers, members = Callers(keys), PeerClient(keys, Callers(keys), 1 << 20)
    door = await open_members_listener(
        "127.0.0.1",
        0,
        [web.post("/", answer)],
        tls.server_context(keys),
        callers,
        tuple,
        Shutdown(),
    )
    remote = replace(REMOTE, site=keys.site, data_port=door.port)
    deadline = clock.monotonic_s() + 2.0

    async def call(until: float) -> MemberAnswer:
        return await members.call(
            remote, "POST", "/", headers={}, body=b"x", deadline=until, on_answer=take,
            text_until=until + 5.0,
        )  # fmt: skip

    try:
        if is_cut:
            with pytest.raises(Unreachable):
                await call(deadline)
        else:
            last = await call(deadline)
            assert (last.status, last.body, last.is_last) == (500, b"last", True)
        assert got == [(200, "2", b"{}first", False)]
        assert asked == [b"x"]
        if not is_cut:
            await call(clock.monotonic_s() + 5.0)
            assert len(connections) == 1, "it is kept after a whole response"
    finally:
        await members.close()
        await door.close()


async def test_long_requests_wait_for_no_connection_and_leave_some_to_others(
    keys: SiteKeys, monkeypatch: pytest.MonkeyPatch
) -> None:
    many = peer_calls.CONNECTIONS_PER_SITE_MAX + 1
    monkeypatch.setattr(peer_calls, "LONG_PER_SITE_MAX", many)
    monkeypatch.setattr(peer_calls, "CONNECT_TIMEOUT_S", 30.0)  # for a busy machine
    monkeypatch.setattr(tls_handshake_limits, "HANDSHAKE_TIMEOUT_S", 30.0)
    arrived, may_end = asyncio.Semaphore(0), asyncio.Event()

    async def answer(request: web.Request) -> web.Response:
        if request.path == "/long":
            arrived.release()
            await may_end.wait()
        return web.Response()

    members = PeerClient(keys, Callers(keys), 1 << 20)
    routes, context = [web.get("/{path}", answer)], tls.server_context(keys)
    door = await open_members_listener(
        "127.0.0.1", 0, routes, context, Callers(keys), tuple, Shutdown()
    )
    remote = replace(REMOTE, site=keys.site, data_port=door.port)

    async def call(path: str) -> int:
        found = await members.call(
            remote, "GET", path, headers={}, body=None, deadline=clock.monotonic_s() + 50.0,
            is_long=path == "/long",
        )  # fmt: skip
        return found.status

    try:
        running = []
        for _ in range(many):
            running.append(asyncio.create_task(call("/long")))
            await arrived.acquire()
        assert await call("/short") == 200
        with pytest.raises(NoFreeConnection, match="site rome is busy"):
            await call("/long")
        may_end.set()
        assert await asyncio.gather(*running) == [200] * many
        assert await call("/long") == 200
    finally:
        may_end.set()
        await members.close()
        await door.close()


async def test_long_requests_to_many_sites_do_not_fill_the_common_pool(keys: SiteKeys) -> None:
    members = PeerClient(keys, Callers(keys), 1 << 20)
    sites = [SiteId(number.to_bytes(32)) for number in range(peer_calls.CONNECTIONS_MAX)]
    with ExitStack() as stack:
        pools = [stack.enter_context(members._long_request(replace(REMOTE, site=one))) for one in sites]  # fmt: skip
    await members.close()
    assert 0 < pools.count(members._pool) <= peer_calls.CONNECTIONS_MAX // 2
    assert not members._long


async def test_a_site_that_does_not_answer_in_time_can_still_be_reached(keys: SiteKeys) -> None:
    async def say_nothing(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        writer.close()

    members = PeerClient(keys, Callers(keys), 1 << 20)
    server = await asyncio.start_server(say_nothing, "127.0.0.1", 0, ssl=tls.server_context(keys))
    remote = replace(REMOTE, site=keys.site, data_port=server.sockets[0].getsockname()[1])
    try:
        with pytest.raises(DeadlineExceeded, match="site rome did not answer in time"):
            await members.call(
                remote, "GET", "/v2", headers={}, body=None, deadline=clock.monotonic_s() + 1.0
            )
    finally:
        await members.close()
        server.close()


async def test_a_connection_that_breaks_off_under_uvloop_makes_the_site_unreachable(
    keys, monkeypatch
):
    async def send(*_, **__):
        raise RuntimeError("unable to perform operation on <TCPTransport>; the handler is closed")

    monkeypatch.setattr("agent.drivers.http_client.send", send)
    members = PeerClient(keys, Callers(keys), 1 << 20)
    try:
        assert "the connection broke off" in await asked(members)
    finally:
        await members.close()


async def test_a_connection_that_uvloop_finds_closed_is_replaced(
    keys: SiteKeys, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def answer(_: web.Request) -> web.Response:
        return web.Response(text="here")

    async def read(protocol: ResponseHandler) -> Any:
        connections.append(protocol)
        if len(connections) == 1:
            raise RuntimeError("unable to perform operation on <T>; the handler is closed")
        return await whole_read(protocol)

    connections: list[ResponseHandler] = []
    whole_read = ResponseHandler.read
    monkeypatch.setattr(ResponseHandler, "read", read)
    callers, members = Callers(keys), PeerClient(keys, Callers(keys), 1 << 20)
    door = await open_members_listener(
        "127.0.0.1", 0, [web.get("/", answer)], tls.server_context(keys), callers, tuple, Shutdown()
    )
    remote = replace(REMOTE, site=keys.site, data_port=door.port)
    try:
        found = await members.call(
            remote, "GET", "/", headers={}, body=None, deadline=clock.monotonic_s() + 5.0
        )
        assert found.body == b"here"
        assert connections[0] is not connections[1]
    finally:
        await members.close()
        await door.close()


@pytest.mark.parametrize("may_repeat", [False, True])
async def test_a_request_that_may_have_run_is_sent_again_only_if_it_may_run_twice(
    keys: SiteKeys, *, may_repeat: bool
) -> None:
    heard = []

    async def close_after_reading(
        reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        heard.append(await reader.readuntil(b"\r\n\r\nbody"))
        writer.close()

    members = PeerClient(keys, Callers(keys), 1 << 20)
    server = await asyncio.start_server(
        close_after_reading, "127.0.0.1", 0, ssl=tls.server_context(keys)
    )
    remote = replace(REMOTE, site=keys.site, data_port=server.sockets[0].getsockname()[1])
    try:
        with pytest.raises(Unreachable) as caught:
            await members.call(
                remote, "POST", "/", headers={}, body=b"body", deadline=clock.monotonic_s() + 5.0,
                may_repeat=may_repeat,
            )  # fmt: skip
        assert not isinstance(caught.value, NotConnected), "the site has got the request"
        assert len(heard) == 1 + may_repeat
    finally:
        await members.close()
        server.close()


async def test_a_connection_that_closes_before_the_request_leaves_is_replaced(
    keys: SiteKeys,
) -> None:
    """The audit entry is written meanwhile; the request has run nowhere, so this holds for any."""
    transports = []

    async def answer(request: web.Request) -> web.Response:
        transports.append(request.transport)
        return web.Response(text="here")

    async def lose_connection() -> None:
        if len(transports) == 1 and not transports[0].is_closing():
            transports[0].abort()
            await asyncio.sleep(0.05)

    callers, members = Callers(keys), PeerClient(keys, Callers(keys), 1 << 20)
    door = await open_members_listener(
        "127.0.0.1",
        0,
        [web.post("/", answer)],
        tls.server_context(keys),
        callers,
        tuple,
        Shutdown(),
    )
    remote = replace(REMOTE, site=keys.site, data_port=door.port)
    try:
        for _ in range(2):
            found = await members.call(
                remote, "POST", "/", headers={}, body=b"x", deadline=clock.monotonic_s() + 5.0,
                may_repeat=False, before_sending=lose_connection,
            )  # fmt: skip
            assert found.body == b"here"
        assert len(set(transports)) == 2
    finally:
        await members.close()
        await door.close()
