"""Requests from a ``PeerClient`` to a ``MultiplexedServer``, over TLS."""

import asyncio
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import replace

import pytest
from aiohttp import web

from agent.drivers.mesh.unreachable_reason import NotConnected
from agent.drivers.network import multiplexed_connection, tls
from agent.drivers.system import clock
from agent.drivers.system.keystore import store_chain
from agent.foundation.errors import Busy, Unreachable
from agent.gateway.core import multiplexed_pool, peer_calls
from agent.gateway.core.peer_calls import Callers, NoFreeConnection, RefusedByPeer
from agent.gateway.core.shutdown import Shutdown
from agent.gateway.requests import bodies
from agent.gateway.rest import multiplexed_requests
from agent.gateway.rest.http_listeners import open_members_listener
from agent.gateway.rest.multiplexed_requests import MultiplexedServer
from agent.logic.identity.renewal_protocol import renew_myself
from agent.logic.serving.error_responses import DeadlineExceeded, error_body, status_of
from agent.logic.serving.multiplexing import ANSWER_WINDOW_BYTES
from agent.wire.multiplexed_frames import PATH
from tests.unit.gateway.core import test_peer_calls
from tests.unit.gateway.core.test_peer_calls import REMOTE, call, raw_site, site_with
from tests.unit.virtual_time import until

LIMIT = 1 << 20
keys, peers, quick_heartbeats = test_peer_calls.keys, test_peer_calls.peers, test_peer_calls.quick_heartbeats


class Site:
    """Its model ``echo`` returns the body, ``slow`` waits for ``may_end``, and ``stream`` sends pieces first."""

    def __init__(self, keys) -> None:
        self.callers, self.shutdown, self.bodies = Callers(keys), Shutdown(), bodies.BodyReader(LIMIT)
        self.server = MultiplexedServer(self.callers, self.shutdown, self)
        self.may_end = asyncio.Event()
        self.begun = self.cancelled = self.pieces = 0
        self.transports = []

    async def upgrade(self, request):
        self.transports.append(request.transport)
        return await self.server.upgrade(request)

    async def answer_multiplexed(self, _caller, path, headers, body, send_piece):
        model = path.split("/")[3]
        tenant = headers.get(peer_calls.TENANT_HEADER, "")
        async with self.bodies.multiplexed_body(body, tenant, clock.monotonic_s() + 30) as content:
            self.begun += 1
            try:
                for _ in range(int(headers.get("Pieces", 0))):
                    await send_piece((200, {}, content), clock.monotonic_s() + 30)
                    self.pieces += 1
                if model == "slow":
                    await self.may_end.wait()
            except asyncio.CancelledError:
                self.cancelled += 1
                raise
            assert model != "broken"
            return 200, {"Model": model}, content * int(headers.get("Copies", 1))

    def error_reply(self, error):
        return status_of(error), {}, error_body(str(error))


@asynccontextmanager
async def serving(keys):
    site = Site(keys)
    routes, context = [web.get(PATH, site.upgrade)], tls.server_context(keys)
    site.listener = await open_members_listener("127.0.0.1", 0, routes, context, site.callers, tuple, site.shutdown)
    site.remote = replace(REMOTE, site=keys.site, data_port=site.listener.port)
    try:
        yield site
    finally:
        site.server.close()
        await site.listener.close()


@pytest.fixture
async def site(keys):
    async with serving(keys) as made:
        yield made


def infer(peers, remote, model="echo", body=b"x", within_s=30.0, **options):
    path = f"/v2/models/{model}/versions/1/infer"
    return asyncio.create_task(call(peers, remote, path, body=body, within_s=within_s, **options))


async def test_requests_share_one_connection_and_large_ones_a_second(peers, site) -> None:
    contents = [bytes([number]) * (LIMIT if number % 10 == 0 else number) for number in range(1, 100)]
    answers = await asyncio.gather(*(infer(peers, site.remote, body=body) for body in contents))
    assert [answer.body for answer in answers] == contents
    assert answers[0].is_cold
    again = await infer(peers, site.remote)
    assert (again.status, again.headers["Model"], again.is_cold) == (200, "echo", False)
    assert len(site.transports) == 2
    assert (peers.under_way, site.bodies._held) == ({}, 0)


async def test_requests_with_large_answers_and_the_frames_of_other_tenants_get_further_connections(peers, site) -> None:
    for model, connections in (("mask", 1), ("mask", 2), ("echo", 2)):
        await infer(peers, site.remote, model, headers={"Copies": "100000" if model == "mask" else "1"})
        assert len(site.transports) == connections
    waiting = infer(peers, site.remote, "slow", body=bytes(60_000))
    await infer(peers, site.remote, body=bytes(60_000), headers={peer_calls.TENANT_HEADER: "camera"})
    assert len(site.transports) == 3
    site.may_end.set()
    await waiting


async def test_nothing_is_sent_before_the_caller_allows_it(peers, site) -> None:
    async def refuse(_) -> None:
        raise Busy("the disk is full")

    for connections in (0, 1):
        with pytest.raises(Busy, match="the disk is full"):
            await infer(peers, site.remote, before_sending=refuse)
        assert len(site.transports) == connections
        await infer(peers, site.remote)
    assert site.begun == 2


async def test_a_cancelled_or_late_request_is_cancelled_at_the_receiver_and_others_go_on(peers, site) -> None:
    staying, leaving = infer(peers, site.remote, "slow"), infer(peers, site.remote, "slow")
    await until(lambda: site.begun == 2)
    leaving.cancel()
    await until(lambda: site.cancelled == 1)
    with pytest.raises(DeadlineExceeded):
        await infer(peers, site.remote, "slow", within_s=0.05)
    site.may_end.set()
    assert (await staying).status == 200
    assert len(site.transports) == 1


async def test_a_slow_reader_holds_back_only_its_own_stream(peers, site) -> None:
    may_read, pieces = asyncio.Event(), []

    async def read(piece) -> None:
        await may_read.wait()
        pieces.append(piece.body)

    stream = infer(peers, site.remote, body=bytes(1000), headers={"Pieces": "2000"}, on_answer=read)
    await until(lambda: site.pieces > 0)
    assert (await infer(peers, site.remote)).status == 200
    assert site.pieces <= ANSWER_WINDOW_BYTES // 1000
    may_read.set()
    assert (await stream).is_last
    assert pieces == [bytes(1000)] * 2000


async def test_bodies_wait_for_memory_while_other_tenants_and_small_requests_go_on(peers, site) -> None:
    flood = [infer(peers, site.remote, "slow", bytes(LIMIT)) for _ in range(10)]
    await until(lambda: site.bodies._paused > 0 and site.begun > 0)
    assert (await infer(peers, site.remote)).status == 200
    site.may_end.set()
    assert {answer.status for answer in await asyncio.gather(*flood)} == {200}


async def test_errors_of_one_request_leave_the_connection_open(peers, site) -> None:
    assert (await infer(peers, site.remote, body=bytes(LIMIT + 1))).status == 413
    assert (await infer(peers, site.remote, body=bytes(LIMIT))).status == 200
    assert (await infer(peers, site.remote, "broken")).status == 500
    with pytest.raises(Unreachable, match="answer of more than"):
        await infer(peers, site.remote, headers={"Copies": str(LIMIT + 1)})
    assert (await infer(peers, site.remote)).status == 200
    assert len(site.transports) == 2


async def test_the_callers_standing_is_checked_for_each_request(keys, peers, site) -> None:
    waiting = infer(peers, site.remote, "slow", may_repeat=False)
    await until(lambda: site.begun == 1)
    site.callers.revoked = frozenset({keys.site})
    with pytest.raises(RefusedByPeer, match="is revoked"):
        await infer(peers, site.remote)
    assert site.listener.close_refused(site.callers.verify) == 1
    with pytest.raises(Unreachable):
        await waiting
    await until(lambda: site.cancelled == 1)


async def test_a_site_that_has_moved_gets_no_request_that_was_routed_to_its_former_place(keys, peers) -> None:
    abroad = replace(keys.identity, claims=replace(keys.identity.claims, jurisdiction="FR", moves=1))
    async with serving(store_chain(keys, renew_myself(keys.issuer, abroad, clock.wall()))) as site:
        await infer(peers, replace(site.remote, jurisdiction="FR"))
        with pytest.raises(NotConnected, match="has moved to FR"):
            await infer(peers, replace(site.remote, jurisdiction="DE"))
        assert site.begun == 1


async def test_after_a_renewal_new_requests_use_a_new_connection_and_old_ones_end(keys, peers, site) -> None:
    waiting = infer(peers, site.remote, "slow", may_repeat=False)
    await until(lambda: site.begun == 1)
    peers.renew(keys)
    assert (await infer(peers, site.remote)).is_cold
    site.may_end.set()
    assert (await waiting).status == 200


@pytest.mark.parametrize(("may_repeat", "pieces", "runs"), [(True, 0, 2), (False, 0, 1), (True, 1, 1)])
async def test_a_broken_request_is_repeated_only_if_it_may_run_twice(peers, site, may_repeat, pieces, runs) -> None:
    got = []

    async def read(piece) -> None:
        got.append(piece)

    waiting = infer(peers, site.remote, "slow", headers={"Pieces": str(pieces)}, may_repeat=may_repeat, on_answer=read)
    await until(lambda: site.begun == 1 and len(got) == pieces)
    site.transports[0].abort()
    await until(lambda: site.cancelled == 1)
    site.may_end.set()
    (result,) = await asyncio.gather(waiting, return_exceptions=True)
    assert type(result) is (peer_calls.PeerResponse if runs == 2 else Unreachable)
    assert site.begun == runs


async def test_a_request_that_crosses_the_receivers_close_is_sent_again_as_it_has_not_run(peers, site) -> None:
    async def close(_) -> None:
        if len(site.transports) == 1:
            site.server.close()

    await infer(peers, site.remote)
    assert (await infer(peers, site.remote, may_repeat=False, before_sending=close)).status == 200
    assert site.begun == 2


async def test_a_stopping_site_answers_its_requests_and_refuses_new_ones(peers, site) -> None:
    waiting = infer(peers, site.remote, "slow", headers={"Copies": str(LIMIT)})
    await until(lambda: site.begun == 1)
    site.shutdown.begin(30.0)
    stopping = asyncio.create_task(site.shutdown.run())
    await site.shutdown.refusing.wait()
    assert (await infer(peers, site.remote)).status == 503
    site.may_end.set()
    await stopping
    site.server.close()
    assert len((await waiting).body) == LIMIT


async def test_both_ends_limit_their_requests_and_leave_room_for_other_tenants(peers, site, monkeypatch) -> None:
    monkeypatch.setattr(peer_calls, "SHORT_PER_SITE_MAX", 16)
    monkeypatch.setattr(multiplexed_requests, "REQUESTS_MAX", 17)
    waiting = [infer(peers, site.remote, "slow") for _ in range(16)]
    await until(lambda: site.begun == 16)
    with pytest.raises(NoFreeConnection, match="the limit is 16"):
        await infer(peers, site.remote)
    waiting.append(infer(peers, site.remote, "slow", headers={peer_calls.TENANT_HEADER: "voice"}))
    await until(lambda: site.begun == 17)
    assert (await infer(peers, site.remote, is_long=True)).status == 503
    site.may_end.set()
    assert {answer.status for answer in await asyncio.gather(*waiting)} == {200}


async def test_an_older_site_gets_requests_over_http_and_is_asked_again_later(keys, peers, monkeypatch) -> None:
    asked, transports = [], set()

    async def answer(request: web.Request) -> web.Response:
        asked.append(request.method)
        transports.add(request.transport)
        return web.Response(status=404 if request.path == PATH else 200, body=await request.read())

    async with site_with(keys, web.route("*", "/{path:.*}", answer)) as remote:
        for _ in range(2):
            assert (await infer(peers, remote)).body == b"x"
        assert (asked, len(transports)) == (["GET", "POST", "POST"], 1)
        monkeypatch.setattr(multiplexed_pool, "ASK_AGAIN_S", 0.0)
        await infer(peers, remote)
        await until(lambda: asked.count("GET") == 2)


@asynccontextmanager
async def behind_balancer(keys, site):
    """Yield the site's address at a balancer, and a function after which its present connections carry nothing."""
    ends, dead = [], []

    async def copy(reader, writer) -> None:
        ends.append(writer)
        with closing(writer), suppress(OSError):
            while data := await reader.read(65536):
                if writer not in dead:
                    writer.write(data)

    async def balance(reader, writer) -> None:
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", site.remote.data_port)
        await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))

    async with raw_site(keys, balance, has_tls=False) as remote:
        yield remote, lambda: dead.extend(ends)
        for end in ends:
            end.close()
        await asyncio.gather(*(end.wait_closed() for end in ends), return_exceptions=True)


@pytest.mark.usefixtures("quick_heartbeats")
async def test_a_slow_answer_is_awaited_and_a_dead_connection_is_replaced(keys, peers, site) -> None:
    async with behind_balancer(keys, site) as (remote, cut):
        asyncio.get_running_loop().call_later(1.3, site.may_end.set)
        assert (await infer(peers, remote, "slow", may_repeat=False)).status == 200
        cut()
        assert (await infer(peers, remote)).status == 200
        assert len(site.transports) == 2


@pytest.mark.usefixtures("quick_heartbeats")
async def test_a_dead_connection_is_found_though_no_request_waits_long(keys, peers, site) -> None:
    async with behind_balancer(keys, site) as (remote, cut):
        await infer(peers, remote)
        cut()
        async with asyncio.timeout(20):
            while site.begun == 1:
                with suppress(DeadlineExceeded):
                    await infer(peers, remote, within_s=0.1)


@pytest.mark.usefixtures("quick_heartbeats")
async def test_an_idle_connection_is_closed(peers, site, monkeypatch) -> None:
    monkeypatch.setattr(multiplexed_connection, "IDLE_S", 0.05)
    await infer(peers, site.remote)
    await until(lambda: not site.server._connections)


async def test_a_body_that_stops_coming_is_refused(peers, site, monkeypatch) -> None:
    monkeypatch.setattr(bodies, "BODY_TIMEOUT_S", 0.05)
    monkeypatch.setattr("agent.logic.serving.multiplexing.REQUEST_CHUNK_BYTES", 0)
    assert (await infer(peers, site.remote, body=bytes(LIMIT))).status == 408
