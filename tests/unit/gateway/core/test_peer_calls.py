"""Calls to other sites: certificates, connections that break or are all in use, and several answers."""

import asyncio
import errno
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.client_proto import ResponseHandler

from agent.drivers.mesh.unreachable_reason import NotConnected
from agent.drivers.network import request_heartbeat, tls, tls_handshake_limits
from agent.drivers.system import clock
from agent.drivers.system.keystore import SiteKeys, found_cluster, store_chain
from agent.foundation.errors import Busy, Unreachable
from agent.foundation.ids import SiteId
from agent.gateway.core import peer_calls
from agent.gateway.core.forwarded_answer_framing import CONTENT_TYPE, Frame, pack_frame
from agent.gateway.core.peer_calls import Callers, NoFreeConnection, PeerClient, PeerResponse, RefusedByPeer
from agent.gateway.core.shutdown import Shutdown
from agent.gateway.rest.http_listeners import open_members_listener
from agent.logic.identity.certificates import Identity, check_standing, read_verified_leaf
from agent.logic.identity.renewal_protocol import renew_myself
from agent.logic.serving.error_responses import DeadlineExceeded
from agent.logic.serving.request import HEADER_NAME
from agent.wire.gateway_control_messages import RemoteSite

REMOTE = RemoteSite(SiteId(b"r" * 32), "rome", "south", "edge", "IT", "127.0.0.1", 1, "alive", False, 1.0, 0.0, ())


@pytest.fixture
def keys(tmp_path: Path) -> SiteKeys:
    return found_cluster(
        tmp_path / "hub",
        name="hub",
        region="north",
        tier="core",
        jurisdiction="DE",
        roles=(),
        passphrase="correct horse",
        now=datetime.now(UTC),
    ).keys


@pytest.fixture
async def peers(keys: SiteKeys) -> AsyncIterator[PeerClient]:
    made = PeerClient(keys, Callers(keys), 1 << 20)
    yield made
    await made.close()


@asynccontextmanager
async def site_with(keys: SiteKeys, *routes, callers=None) -> AsyncIterator[RemoteSite]:
    """A site that answers these routes."""
    context = tls.server_context(keys)
    listener = await open_members_listener("127.0.0.1", 0, routes, context, callers or Callers(keys), tuple, Shutdown())
    try:
        yield replace(REMOTE, site=keys.site, data_port=listener.port)
    finally:
        await listener.close()


@asynccontextmanager
async def raw_site(keys: SiteKeys, accept, *, has_tls=True) -> AsyncIterator[RemoteSite]:
    """A site that gives its connections to ``accept``."""
    context = tls.server_context(keys) if has_tls else None
    with closing(await asyncio.start_server(accept, "127.0.0.1", 0, ssl=context)) as server:
        yield replace(REMOTE, site=keys.site, data_port=server.sockets[0].getsockname()[1])


async def call(peers, remote, path="/", *, body=None, within_s=5.0, headers=(), **options) -> PeerResponse:
    method, deadline = "POST" if body else "GET", clock.monotonic_s() + within_s
    return await peers.call(remote, method, path, headers=dict(headers), body=body, deadline=deadline, **options)


async def failure(peers: PeerClient) -> str:
    """Why a call failed: nobody listens there."""
    with pytest.raises(Unreachable) as caught:
        await call(peers, REMOTE)
    return str(caught.value)


async def test_with_an_ended_certificate_nobody_is_called_until_it_is_renewed(keys, peers) -> None:
    past = datetime.now(UTC) - timedelta(days=1)
    peers.renew(replace(keys, identity=replace(keys.identity, not_after=past)))
    assert "this site's certificate ended" in await failure(peers)
    assert peers.under_way == {}
    peers.renew(keys)
    assert "cannot be reached" in await failure(peers)


async def test_a_site_that_cannot_be_connected_has_got_nothing(peers) -> None:
    with pytest.raises(NotConnected, match=r"port refused: Connect"):
        await call(peers, REMOTE)


async def test_a_site_that_has_moved_gets_no_request_that_was_routed_to_its_former_place(keys, peers) -> None:
    abroad = replace(keys.identity, claims=replace(keys.identity.claims, jurisdiction="FR", moves=1))
    bodies = []

    async def take(request: web.Request) -> web.Response:
        bodies.append(await request.read())
        return web.Response()

    moved = store_chain(keys, renew_myself(keys.issuer, abroad, clock.wall()))
    async with site_with(moved, web.post("/", take)) as remote:
        with pytest.raises(NotConnected, match="has moved to FR"):
            await call(peers, replace(remote, jurisdiction="DE"), body=b"for DE")
        await call(peers, replace(remote, jurisdiction="FR"), body=b"for FR")
    assert bodies == [b"for FR"]


async def test_nothing_is_sent_before_the_caller_allows_it(keys, peers) -> None:
    """Not even a connection is made; a request that may not leave ends with the reason."""
    allowed, connections = asyncio.Event(), 0

    def accept(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal connections
        connections += 1
        writer.close()

    async def refuse(_) -> None:
        raise Busy("the disk is full")

    async with raw_site(keys, accept, has_tls=False) as remote:
        with pytest.raises(Busy, match="the disk is full"):
            await call(peers, remote, body=b"x", before_sending=refuse)
        calling = asyncio.create_task(call(peers, remote, body=b"x", before_sending=lambda _: allowed.wait()))
        await asyncio.sleep(0.05)
        assert connections == 0
        allowed.set()
        with pytest.raises(Unreachable):
            await calling
        assert connections > 0


async def test_a_site_whose_clock_is_wrong_turns_this_one_away_and_says_so(keys, peers) -> None:
    callers, slow = Callers(keys), datetime.now(UTC) - timedelta(days=40)

    def verify_by_its_clock(leaf: bytes) -> Identity:
        identity = read_verified_leaf(leaf, keys.root)
        check_standing(identity, slow, ())
        return identity

    callers.verify = verify_by_its_clock
    async with site_with(keys, callers=callers) as remote:
        with pytest.raises(RefusedByPeer, match="not to be valid yet"):
            await call(peers, remote)


async def test_before_its_certificate_begins_this_site_says_that_its_clock_is_wrong(keys) -> None:
    future = datetime.now(UTC) + timedelta(days=40)
    early = replace(keys, identity=replace(keys.identity, not_before=future))
    peers = PeerClient(early, Callers(early), 1 << 20)
    assert "set the clock of this machine" in await failure(peers)
    await peers.close()


@pytest.mark.parametrize("is_cut", [False, True])
async def test_several_answers_arrive_one_by_one_and_are_never_asked_for_twice(keys, peers, is_cut) -> None:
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

    async def take(one: PeerResponse) -> None:
        got.append((one.status, one.headers.get(HEADER_NAME), one.body, one.is_last))
        may_go_on.set()

    async with site_with(keys, web.post("/", answer)) as remote:
        deadline = clock.monotonic_s() + 2.0
        ask = partial(call, peers, remote, body=b"x", on_answer=take, text_until=deadline + 5.0)
        if is_cut:
            with pytest.raises(Unreachable):
                await ask(within_s=2.0)
        else:
            last = await ask(within_s=2.0)
            assert (last.status, last.body, last.is_last) == (500, b"last", True)
        assert got == [(200, "2", b"{}first", False)]
        assert asked == [b"x"]
        if not is_cut:
            await ask()
            assert len(connections) == 1, "it is kept after a whole response"


@asynccontextmanager
async def slow_site(keys, peers, monkeypatch, count, **options) -> AsyncIterator[RemoteSite]:
    """A site that has ``count`` requests for ``/slow``, and answers them when the block ends."""
    monkeypatch.setattr(peer_calls, "CONNECT_TIMEOUT_S", 30.0)  # for a busy machine
    monkeypatch.setattr(tls_handshake_limits, "HANDSHAKE_TIMEOUT_S", 30.0)
    arrived, may_end = asyncio.Semaphore(0), asyncio.Event()

    async def answer(request: web.Request) -> web.Response:
        if request.path == "/slow":
            arrived.release()
            await may_end.wait()
        return web.Response()

    async with site_with(keys, web.get("/{path}", answer)) as remote:
        slow, running = partial(call, peers, remote, "/slow", within_s=50.0, **options), []
        for _ in range(count):
            running.append(asyncio.create_task(slow()))
            await arrived.acquire()
        try:
            yield remote
        finally:
            may_end.set()
            assert [response.status for response in await asyncio.gather(*running)] == [200] * count
        assert (await slow()).status == 200


async def test_long_requests_wait_for_no_connection_and_leave_some_to_others(keys, peers, monkeypatch) -> None:
    many = peer_calls.CONNECTIONS_PER_SITE_MAX + 1
    monkeypatch.setattr(peer_calls, "LONG_PER_SITE_MAX", many)
    async with slow_site(keys, peers, monkeypatch, many, is_long=True) as remote:
        assert (await call(peers, remote, "/short", within_s=50.0)).status == 200
        with pytest.raises(NoFreeConnection, match=f"site rome is busy.*limits are {many} and "):
            await call(peers, remote, "/slow", is_long=True)
        other_tenant = {peer_calls.TENANT_HEADER: "voice"}
        assert (await call(peers, remote, "/short", headers=other_tenant, within_s=50.0, is_long=True)).status == 200
    assert not peers._long


async def test_a_site_whose_connections_are_all_in_use_is_busy_not_unreachable(keys, peers, monkeypatch) -> None:
    async with slow_site(keys, peers, monkeypatch, peer_calls.CONNECTIONS_PER_SITE_MAX) as remote:
        monkeypatch.setattr(peer_calls, "CONNECT_TIMEOUT_S", 0.02)
        with pytest.raises(NoFreeConnection, match="site rome is busy; all 16 connections"):
            await call(peers, remote)
        monkeypatch.setattr(peer_calls, "CONNECT_TIMEOUT_S", 30.0)
        other_tenant = {peer_calls.TENANT_HEADER: "voice"}
        assert (await call(peers, remote, "/short", headers=other_tenant, within_s=20.0)).status == 200


async def test_a_site_that_completes_no_connection_cannot_be_reached_by_many_requests(peers, monkeypatch) -> None:
    monkeypatch.setattr(peer_calls, "CONNECT_TIMEOUT_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        remote = replace(REMOTE, data_port=silent.getsockname()[1])
        calls = [call(peers, remote) for _ in range(2 * peer_calls.CONNECTIONS_PER_SITE_MAX)]
        errors = await asyncio.gather(*calls, return_exceptions=True)
    assert {type(error) for error in errors} == {NotConnected}


async def test_long_requests_to_many_sites_do_not_fill_the_common_pool(peers) -> None:
    sites = [SiteId(number.to_bytes(32)) for number in range(peer_calls.CONNECTIONS_MAX)]
    pools = [peers._add_long(replace(REMOTE, site=site), 0) for site in sites]
    assert 0 < pools.count(peers._pool) <= peer_calls.CONNECTIONS_MAX // 2


async def test_a_site_that_does_not_answer_in_time_can_still_be_reached(keys, peers) -> None:
    async def say_nothing(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        writer.close()

    async with raw_site(keys, say_nothing) as remote:
        with pytest.raises(DeadlineExceeded, match="site rome did not answer in time"):
            await call(peers, remote, within_s=1.0)


async def test_a_connection_that_breaks_off_under_uvloop_makes_the_site_unreachable(peers, monkeypatch):
    async def send(*_, **__):
        raise RuntimeError("unable to perform operation on <TCPTransport>; the handler is closed")

    monkeypatch.setattr("agent.drivers.network.http_client.send", send)
    assert "the connection broke off" in await failure(peers)


async def test_a_connection_that_uvloop_finds_closed_is_replaced(keys, peers, monkeypatch) -> None:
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
    async with site_with(keys, web.get("/", answer)) as remote:
        assert (await call(peers, remote)).body == b"here"
    assert connections[0] is not connections[1]


@pytest.mark.parametrize("may_repeat", [False, True])
async def test_a_request_that_may_have_run_is_sent_again_only_if_it_may_run_twice(keys, peers, may_repeat) -> None:
    heard = []

    async def close_after_reading(reader, writer) -> None:
        heard.append(await reader.readuntil(b"\r\n\r\nbody"))
        writer.close()

    async with raw_site(keys, close_after_reading) as remote:
        with pytest.raises(Unreachable) as caught:
            await call(peers, remote, body=b"body", may_repeat=may_repeat)
    assert not isinstance(caught.value, NotConnected), "the site has got the request"
    assert len(heard) == 1 + may_repeat


async def test_a_connection_that_closes_before_the_request_leaves_is_replaced(keys, peers) -> None:
    """The audit entry is written meanwhile; the request has run nowhere, so this holds for any."""
    transports = []

    async def answer(request: web.Request) -> web.Response:
        transports.append(request.transport)
        return web.Response(text="here")

    async def lose_connection(_) -> None:
        if len(transports) == 1 and not transports[0].is_closing():
            transports[0].abort()
            await asyncio.sleep(0.05)

    async with site_with(keys, web.post("/", answer)) as remote:
        for _ in range(2):
            found = await call(peers, remote, body=b"x", may_repeat=False, before_sending=lose_connection)
            assert found.body == b"here"
    assert len(set(transports)) == 2


@pytest.mark.parametrize(("homes", "text"), [((), "has no home yet"), ((REMOTE.site,), "no route: it is down")])
async def test_a_failure_does_not_name_a_port_that_was_not_called(keys, homes, text) -> None:
    async def dial(*_):
        raise OSError(errno.EHOSTUNREACH, "it is down")

    peers = PeerClient(keys, Callers(keys), 1 << 20, dial)
    with pytest.raises(NotConnected, match=text) as caught:
        await call(peers, replace(REMOTE, data_port=7412, homes=homes))
    await peers.close()
    assert "7412" not in caught.value.why


@pytest.fixture
def quick_heartbeats(monkeypatch) -> None:
    monkeypatch.setattr(request_heartbeat, "INTERVAL_S", 0.02)
    monkeypatch.setattr(request_heartbeat, "SILENT_S_MAX", 1.0)


@pytest.mark.usefixtures("quick_heartbeats")
@pytest.mark.parametrize("may_repeat", [True, False])
async def test_connections_that_died_behind_a_load_balancer_are_given_up(keys, peers, may_repeat) -> None:
    ends, dead = [], []

    async def answer(_: web.Request) -> web.Response:
        return web.Response(body=b"here")

    async def copy(reader, writer) -> None:
        ends.append(writer)
        with closing(writer), suppress(OSError):
            while data := await reader.read(65536):
                if writer not in dead:
                    writer.write(data)

    async def balance(reader, writer) -> None:
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", site.data_port)
        await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))

    async with site_with(keys, web.get("/", answer)) as site, raw_site(keys, balance, has_tls=False) as remote:
        await asyncio.gather(*(call(peers, remote) for _ in range(3)))
        dead += ends
        if not may_repeat:
            with pytest.raises(Unreachable, match="broken off"):
                await call(peers, remote, within_s=20, may_repeat=False)
        assert (await call(peers, remote, within_s=20, may_repeat=may_repeat)).body == b"here"
        await peers.close()
        await asyncio.gather(*(end.wait_closed() for end in ends), return_exceptions=True)


@pytest.mark.usefixtures("quick_heartbeats")
@pytest.mark.parametrize("is_older", [False, True])
async def test_slow_answers_are_awaited_and_keep_their_connection(keys, peers, monkeypatch, is_older) -> None:
    async def slowly(request: web.Request) -> web.StreamResponse:
        response, pause_s = web.StreamResponse(), float(request.match_info["pause"])
        await asyncio.sleep(pause_s)
        await response.prepare(request)
        await response.write(b"one ")
        await asyncio.sleep(pause_s)
        await response.write(b"two")
        return response

    if is_older:
        monkeypatch.setattr(request_heartbeat, "_send", lambda _: False)
    async with site_with(keys, web.get("/{pause}", slowly)) as remote:
        await call(peers, remote, "/0")
        answer = await call(peers, remote, "/1.3", within_s=30, may_repeat=False)
    assert (answer.body, answer.is_cold) == (b"one two", False)
