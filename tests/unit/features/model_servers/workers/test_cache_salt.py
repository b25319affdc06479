"""A model server gets a salt for each tenant, unless it refuses that."""

from dataclasses import replace

import pytest

from agent.features.language.logic.translation.routes import ROUTES, upstream_request
from agent.logic.serving.tenants import Tenants
from tests.unit.drivers.small_model_server import SmallModelServer
from tests.unit.features.model_servers.workers.test_model_server_requests import QUESTION, answering, translated
from tests.unit.workers.fake_gateway import TURN


def turn_of(tenant, gateway=b"secret"):
    return replace(TURN, cache_salt=Tenants(gateway).make_salt(tenant))


ACME, BOLT = turn_of("acme"), turn_of("bolt")


@pytest.fixture
def server():
    with SmallModelServer("llama3.2:3b") as found:
        yield found


def list_salts(server):
    return [body.get("cache_salt") for _, _, body in server.asked]


def refuse_salts(server, status, text):
    def answer(handler):
        body = server.asked[-1][2]
        if "cache_salt" in body:
            handler.answer(status, {"error": {"message": text}})
        else:
            handler.whole(body, ["yes"])

    server.routes["/v1/chat/completions"] = answer


async def test_no_client_can_choose_the_salt_of_another(server):
    async with answering(server) as (worker, _):
        worker.pool.cache_owner.is_shared = True
        for turn in (ACME, ACME, BOLT):
            await worker.answer(turn=turn, **QUESTION)
        for turn in (BOLT, TURN):
            await worker.answer(turn=turn, cache_salt=list_salts(server)[0], **QUESTION)
    first, again, *others = list_salts(server)
    assert first == again
    assert len({None, first, *others}) == 5


@pytest.mark.parametrize(("status", "text"), [(400, "bad request"), (422, "extra field"), (500, "unknown: cache_salt")])
async def test_a_server_that_refuses_unknown_fields_gets_the_salt_only_once(server, status, text):
    refuse_salts(server, status, text)
    async with answering(server) as (worker, _):
        for _ in range(2):
            assert (await worker.answer(turn=ACME, **QUESTION))[0][0] == 200
    assert [bool(salt) for salt in list_salts(server)] == [True, False, False]


async def test_a_bad_request_does_not_switch_the_salt_off(server):
    async with answering(server) as (worker, _):
        worker.pool.cache_owner.is_shared = True
        server.refusal = 400, {"error": {"message": "no such role: cache_salt"}}
        assert (await worker.answer(turn=BOLT, **QUESTION))[0][0] == 400
        server.refusal = None
        await worker.answer(turn=ACME, **QUESTION)
        server.refusal = 400, {"error": {"message": "no such role"}}
        assert "no such role" in (await worker.answer(turn=BOLT, **QUESTION))[0][1]["error"]
    assert [bool(salt) for salt in list_salts(server)] == [True, False, True, True]


async def test_a_server_that_is_replaced_by_a_strict_one_still_answers(server):
    async with answering(server) as (worker, _):
        await worker.answer(turn=ACME, **QUESTION)
        refuse_salts(server, 400, "Unrecognized request argument supplied: cache_salt")
        assert (await worker.answer(turn=ACME, **QUESTION))[0][0] == 200


def serve_as_vllm(server, path, *, reads_salt):
    def answer(handler):
        is_chat = handler.path == "/v1/chat/completions"
        if (reads_salt or is_chat) and not isinstance(handler.body.get("cache_salt", ""), str):
            handler.answer(400, {"error": {"message": "body.cache_salt: Input should be a valid string"}})
        elif is_chat:
            handler.whole(handler.body, ["yes"])
        else:
            handler.answer(200, {"type": "message", "content": [{"type": "text", "text": "yes"}]})

    server.owner = "vllm"
    server.routes[f"/v1{path}"] = server.routes["/v1/chat/completions"] = answer


@pytest.mark.parametrize("reads_salt", [True, False])
@pytest.mark.parametrize("path", ["/messages", "/responses"])
async def test_a_tenants_prompt_goes_only_to_a_route_that_reads_the_salt(server, path, reads_salt):
    serve_as_vllm(server, path, reads_salt=reads_salt)
    request = translated(path)
    if path == "/responses":
        request = upstream_request(ROUTES[path], {"model": "llama", "input": "one two"}, 1 << 20, is_stream=False)
    async with answering(server) as (worker, _):
        for turn in (ACME, BOLT):
            assert (await worker.answer(turn=turn, **request))[0][0] == 200
    real = [asked for asked in server.asked if "one two" in str(asked)]
    assert [asked for asked, _, _ in real] == [f"/v1{path}" if reads_salt else "/v1/chat/completions"] * 2
    assert len({None, *(body["cache_salt"] for _, _, body in real)}) == 3


async def test_a_request_without_translation_is_refused_if_its_route_ignores_the_salt(server):
    serve_as_vllm(server, "/messages", reads_salt=False)
    async with answering(server) as (worker, _):
        ((status, found),) = await worker.answer(turn=ACME, **translated(container="c"))
        assert (status, "ignores cache_salt" in found["error"]) == (400, True)
        assert (await worker.answer(**translated(container="c")))[0][0] == 200, "without tenants, nothing is shared"


@pytest.mark.parametrize("owner", ["library", "vllm"])
@pytest.mark.parametrize("asked", [QUESTION, {"task": "embedding", "input": "one two"}])
async def test_a_server_that_ignores_the_salt_serves_no_second_application(server, owner, asked, capsys):
    server.owner = owner
    async with answering(server) as (worker, _):
        for tenant in ("local", "page", "acme", "~bolt", "site paris", "+stream.door", "page@paris"):
            assert (await worker.answer(turn=turn_of(tenant), **asked))[0][0] == 200
        assert (await worker.answer(turn=turn_of("acme", b"the next gateway"), **asked))[0][0] == 200
        server.asked.clear()
        for own in ({}, {"cache_salt": "mine"}):
            ((status, found),) = await worker.answer(turn=BOLT, **asked, **own)
            assert (status, "shared_cache = true" in found["error"]) == (400, True)
        assert "one two" not in str(server.asked)
        assert "serves no second application" in capsys.readouterr().err
        assert (await worker.answer(turn=ACME, **asked))[0][0] == 200
        worker.pool.cache_owner.is_shared = True
        assert (await worker.answer(turn=BOLT, **asked))[0][0] == 200


async def test_the_first_application_keeps_its_cache_after_a_restart_until_the_operator_frees_it(server, tmp_path):
    for turn, status in ((ACME, 200), (BOLT, 400), (ACME, 200)):
        async with answering(server) as (worker, _):
            worker.pool.cache_owner.folder = tmp_path / "owners"
            assert (await worker.answer(turn=turn, **QUESTION))[0][0] == status
    (record,) = (tmp_path / "owners").iterdir()
    async with answering(server) as (worker, _):
        worker.pool.cache_owner.folder = tmp_path / "owners"
        record.write_bytes(b"")
        assert (await worker.answer(turn=BOLT, **QUESTION))[0][0] == 400, "a damaged record names nobody"
        record.unlink()
        assert [(await worker.answer(turn=turn, **QUESTION))[0][0] for turn in (BOLT, ACME)] == [200, 400]


async def test_no_application_gets_a_cache_whose_owner_cannot_be_recorded(server, tmp_path):
    (tmp_path / "file").touch()
    async with answering(server) as (worker, _):
        worker.pool.cache_owner.folder = tmp_path / "file/owners"
        ((status, found),) = await worker.answer(turn=ACME, **QUESTION)
    assert (status, "cannot record" in found["error"]) == (503, True)
