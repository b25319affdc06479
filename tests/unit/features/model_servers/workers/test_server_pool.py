"""The worker of an upstream with several small servers."""

import socket
import ssl
import threading
from contextlib import asynccontextmanager

import pytest

from agent.features.model_servers.drivers import model_server_client
from agent.features.model_servers.drivers.model_server_client import ModelServer
from agent.features.model_servers.workers import server_pool
from agent.foundation.errors import Unreachable
from agent.logic.serving.outlier_detection import (
    COPY_WAIT_S,
    FAILURES_IN_A_ROW,
    HANGS,
    PATIENCE_S_UNKNOWN,
    PAUSE_S,
    PAUSE_S_MAX,
)
from tests.process.certificates import certificate
from tests.unit.drivers.small_model_server import Handler, SmallModelServer
from tests.unit.features.model_servers.workers.test_model_server_requests import QUESTION, TOKEN, answering

MODEL = "llama3.2:3b"


@pytest.fixture
def two(monkeypatch):
    for name in ("SEVERAL_EVERY_S", "RETRY_EVERY_S", "CHECK_EVERY_S"):
        monkeypatch.setattr(server_pool, name, 0.05)
    with SmallModelServer(MODEL) as one, SmallModelServer(MODEL, host="127.0.0.2", port=one.port) as other:
        yield one, other


@pytest.fixture
def addresses(monkeypatch):
    """Those of the names rack.test and localhost."""
    found, real = ["127.0.0.1", "127.0.0.2"], socket.getaddrinfo

    def look_up(host, *more, **options):
        return [
            row
            for address in (found if host in ("rack.test", "localhost") else [host])
            for row in real(address, *more, **options)
        ]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    return found


def let_failed_checks_take(pool, virtual_clock, *seconds):
    """Advance the clock during the first checks that fail."""
    check, durations = pool._check, iter(seconds)

    def slow_check(*arguments):
        if fault := check(*arguments):
            virtual_clock.advance(next(durations, 0))
        return fault

    pool._check = slow_check


async def told(worker, is_awaited):
    while not is_awaited(found := await worker.told()):
        pass
    return found


@asynccontextmanager
async def with_both(*urls):
    async with answering(None, urls=urls) as (worker, first):
        if first.requests != 2:
            await told(worker, lambda message: message.requests == 2)
        yield worker


async def statuses(worker, count=2, **more):
    return {status for _ in range(count) for status, _ in await worker.answer(left_s=60, **QUESTION, **more)}


@pytest.mark.parametrize("is_stream", [True, False])
@pytest.mark.parametrize("status", [502, 503])
async def test_a_server_that_answers_with_a_fault_is_named_and_fails_no_request(two, status, is_stream) -> None:
    two[0].refusal = status, b"secret"
    async with with_both(two[0].url, two[1].url) as worker:
        assert await statuses(worker, stream=is_stream) == {200}
        found = await told(worker, lambda message: message.servers_down)
        why = f"the model server at {two[0].url} answers with status {status}"
        assert (found.requests, found.servers_down) == (1, ((two[0].url, why),))
        two[1].refusal = two[0].refusal
        assert await statuses(worker) == {status}


@pytest.mark.parametrize("is_stream", [True, False])
async def test_a_server_that_answers_500_is_set_aside_until_it_answers_a_copy(two, is_stream, virtual_clock) -> None:
    two[0].refusal = 500, b"secret"
    async with with_both(two[0].url, two[1].url) as worker:
        assert await statuses(worker, 8, stream=is_stream) == {200}
        found = await told(worker, lambda report: report.servers_down)
        assert found.servers_down == ((two[0].url, f"the model server at {two[0].url} answers with status 500"),)
        two[0].refusal = None
        virtual_clock.advance(PAUSE_S)
        assert await statuses(worker, 1, stream=is_stream) == {200}
        await told(worker, lambda report: not report.servers_down)


@pytest.mark.parametrize("is_stream", [True, False])
async def test_a_server_that_rejects_all_that_another_answers_is_set_aside(two, is_stream, virtual_clock) -> None:
    two[0].refusal = 400, b"no chat template"
    async with with_both(two[0].url, two[1].url) as worker:
        assert await statuses(worker, stream=is_stream) == {400, 200}
        for _ in range(4):
            two[0].asked.clear()
            assert await statuses(worker, 8, stream=is_stream) == {200}
            assert len(two[0].asked) <= FAILURES_IN_A_ROW
            virtual_clock.advance(PAUSE_S_MAX + COPY_WAIT_S)
        found = await told(worker, lambda report: report.servers_down)
        assert found.servers_down == ((two[0].url, f"the model server at {two[0].url} answers with status 400"),)
        two[0].refusal = None
        assert await statuses(worker, stream=is_stream) == {200}
        await told(worker, lambda report: not report.servers_down)


async def test_bad_requests_do_not_use_up_the_trial_of_a_repaired_server(two, virtual_clock) -> None:
    two[0].refusal = 400, b"no chat template"
    async with with_both(two[0].url, two[1].url) as worker:
        await statuses(worker, 10)
        await told(worker, lambda report: report.servers_down)
        virtual_clock.advance(PAUSE_S_MAX + COPY_WAIT_S)
        two[0].refusal = two[1].refusal = 400, b"the temperature is too high"
        assert await statuses(worker, 4) == {400}
        for server in two:
            server.refusal = None
            server.asked.clear()
        assert await statuses(worker) == {200}
        assert two[0].asked


async def test_requests_that_all_servers_reject_set_none_aside(two) -> None:
    async with with_both(two[0].url, two[1].url) as worker:
        two[0].refusal = two[1].refusal = 400, b"the temperature is too high"
        assert await statuses(worker, 12) == {400}
        for server in two:
            server.refusal = None
            server.asked.clear()
        assert await statuses(worker, 4) == {200}
        assert [len(server.asked) for server in two] == [2, 2]


@pytest.mark.parametrize("is_stream", [True, False])
async def test_a_request_leaves_a_server_that_hangs_but_lists_its_model(two, is_stream, virtual_clock) -> None:
    over = threading.Event()
    waits_s = iter([PATIENCE_S_UNKNOWN])
    two[0].routes["/v1/chat/completions"] = lambda _: (virtual_clock.advance(next(waits_s, 0)), over.wait())
    try:
        async with with_both(two[0].url, two[1].url) as worker:
            assert await statuses(worker, 1, stream=is_stream) == {200}
            assert (await told(worker, lambda report: report.servers_down)).servers_down == ((two[0].url, HANGS),)
    finally:
        over.set()


async def test_a_stream_moves_on_only_before_its_first_token(two) -> None:
    events = ['{"choices": [{"delta": {"role": "assistant", "content": ""}}]}']

    def cut_off(handler):
        handler.send_response(200)
        handler.send_header("Transfer-Encoding", "chunked")
        handler.end_headers()
        for event in events:
            handler.event(event)

    two[0].routes["/v1/chat/completions"] = cut_off
    async with with_both(two[0].url, two[1].url) as worker:
        assert await statuses(worker, 1, stream=True) == {200}
    events.append(TOKEN)
    async with with_both(two[0].url, two[1].url) as worker:
        assert await statuses(worker, 1, stream=True) == {200, 503}
    assert [len(server.asked) for server in two] == [2, 1]


@pytest.mark.slow
async def test_the_request_of_a_server_that_hangs_goes_to_another(two, monkeypatch, virtual_clock) -> None:
    over, listing = threading.Event(), Handler.do_GET

    def list_or_hang(handler):
        return over.wait() if handler.server.small is two[0] and two[0].asked else listing(handler)

    monkeypatch.setattr(Handler, "do_GET", list_or_hang)
    two[0].routes["/v1/chat/completions"] = lambda _: over.wait()
    monkeypatch.setattr(server_pool, "SILENT_S", 4.0)  # also a socket's timeout, in real time
    try:
        async with with_both(two[0].url, two[1].url) as worker:
            let_failed_checks_take(worker.pool, virtual_clock, server_pool.SILENT_S)
            assert await statuses(worker) == {200}
            assert two[0].asked
    finally:
        over.set()


@pytest.mark.slow
async def test_a_server_that_stops_listening_does_not_keep_its_request(two, virtual_clock) -> None:
    over = threading.Event()
    two[0].routes["/v1/chat/completions"] = lambda _: (two[0].stop(), over.wait())
    try:
        async with with_both(two[0].url, two[1].url) as worker:
            let_failed_checks_take(worker.pool, virtual_clock, server_pool.SILENT_S / 2, server_pool.SILENT_S / 2)
            assert await statuses(worker) == {200}
            assert two[0].asked
    finally:
        over.set()


async def test_a_server_with_other_models_gets_no_request_and_is_not_down(two) -> None:
    async with with_both(two[0].url, two[1].url) as worker:
        two[0].models = ("qwen",)
        assert (await told(worker, lambda message: message.requests == 1)).servers_down == ()
        assert (await statuses(worker), two[0].asked) == ({200}, [])


async def test_each_address_of_a_name_is_a_server_for_as_long_as_the_name_has_it(two, addresses) -> None:
    host = f"rack.test:{two[0].port}"
    async with with_both(f"http://{host}/v1") as worker:
        assert await statuses(worker) == {200}
        assert [headers["Host"] for server in two for _, headers, _ in server.asked] == [host, host]
        del addresses[0]
        await told(worker, lambda message: message.requests == 1)
        assert await statuses(worker) == {200}
        assert [len(server.asked) for server in two] == [1, 3]


def test_only_private_addresses_of_one_ip_version_are_separate_servers(addresses) -> None:
    addresses.append("192.0.2.1")  # only looked at, never connected to
    assert [server.address for server in ModelServer("http://rack.test").servers()] == addresses[:2]
    assert [server.address for server in ModelServer("http://rack.test", is_public=True).servers()] == [""]
    addresses[:] = "127.0.0.1", "::1"
    assert [server.address for server in ModelServer("http://rack.test").servers()] == [""]


@pytest.mark.usefixtures("addresses")
def test_the_certificate_of_each_address_must_have_the_name(two, tmp_path, monkeypatch) -> None:
    chain, key = certificate(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(chain, key)
    for server in two:
        server.stop()
        server.start(context)
    monkeypatch.setattr(model_server_client, "_tls", lambda: ssl.create_default_context(cafile=chain))
    servers = ModelServer(f"https://localhost:{two[0].port}").servers()
    assert [server.models() for server in servers] == [(MODEL,)] * 2
    with pytest.raises(Unreachable, match="mismatch"):
        ModelServer(f"https://rack.test:{two[0].port}").servers()[0].models()


@pytest.mark.parametrize(("open_files", "places"), [(65536, 4096), (1024, 256)])
async def test_one_large_server_gets_as_many_requests_as_the_open_files_allow(two, open_files, places, monkeypatch):
    async with answering(two[0]) as (worker, loaded):
        monkeypatch.setattr("resource.getrlimit", lambda _: (open_files, open_files))
        assert worker.pool.next_report(loaded, 4096, None).requests == places


async def test_the_reason_why_a_server_is_down_does_not_repeat_its_answer(two) -> None:
    two[0].routes["/v1/chat/completions"] = lambda handler: handler.wfile.write(b"cannot read Meier\r\n")
    async with with_both(two[0].url, two[1].url) as worker:
        await statuses(worker)
        assert "Meier" not in str(await told(worker, lambda report: report.servers_down))
