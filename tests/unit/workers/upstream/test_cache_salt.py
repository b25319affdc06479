"""A model server gets a salt for each tenant, unless it refuses that."""

from dataclasses import replace

import pytest

from tests.unit.drivers.small_model_server import SmallModelServer
from tests.unit.workers.fake_gateway import TURN
from tests.unit.workers.upstream.test_model_server_requests import QUESTION, answering

ACME = replace(TURN, cache_salt=b"a" * 16)
BOLT = replace(TURN, cache_salt=b"b" * 16)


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
