"""What the gateway holds for a request, and what it tells the application."""

import asyncio
from types import SimpleNamespace

import pytest

from agent.gateway.core.application_limits import ApplicationLimits
from agent.gateway.core.call_limits import CallLimits
from agent.logic.routing.text_length import TextOutline
from agent.logic.serving.error_responses import OverLimit, QuotaUsedUp
from agent.wire.documents.application import ApplicationEntry

WRITER = SimpleNamespace(name="writer", kind=SimpleNamespace(takes_text=True))
CODE = SimpleNamespace(name="code", kind=SimpleNamespace(takes_text=False, calls_models=True))


def make_entries(**sizes):
    return {"shop": ApplicationEntry("application", "shop", **sizes)}


@pytest.fixture
def limits():
    limits = ApplicationLimits()
    limits.set_entries(make_entries(tokens_per_month=10_000))
    yield limits
    limits.close()


def read_left(permit):
    return int(permit.write_headers()["x-ratelimit-remaining-tokens"])


async def test_a_request_holds_the_prompts_and_answers_of_all_its_parts_until_it_ends(limits):
    permit = limits.admit("shop", WRITER)
    permit.expect(TextOutline(b"a" * 400, 1000, answers=2))
    permit.expect(TextOutline(b"a" * 400, 50))
    assert read_left(permit) == 10_000 - 2100 - 150
    limits.finish(permit, 200, 30, is_billed=True)
    permit.expect(TextOutline(b"a copy that outlives the request", 1000))
    assert read_left(permit) == 10_000 - 230


async def test_an_answer_without_a_maximum_is_expected_to_be_as_long_as_recent_ones(limits):
    limits.finish(limits.admit("shop", WRITER), 0, 3000, is_billed=True)
    assert read_left(limits.admit("shop", WRITER)) == 4000


async def test_a_failed_request_costs_no_quota(limits):
    permit = limits.admit("shop", WRITER)
    limits.finish(permit, 500, 500, is_billed=False)
    assert read_left(permit) == 10_000


async def test_only_a_quota_that_is_really_used_up_forbids_retries(limits):
    permit = limits.admit("shop", WRITER)
    permit.expect(TextOutline(b"", 10_000))
    with pytest.raises(OverLimit, match="held for running requests") as held:
        limits.admit("shop", WRITER)
    assert "x-should-retry" not in held.value.headers
    limits.finish(permit, 0, 10_000, is_billed=True)
    with pytest.raises(QuotaUsedUp) as ended:
        limits.admit("shop", WRITER)
    assert ended.value.headers["x-should-retry"] == "false"


async def test_a_new_limit_counts_the_requests_that_already_run(limits):
    permit = limits.admit("shop", WRITER)
    limits.set_entries(make_entries(requests_at_once=1))
    with pytest.raises(OverLimit):
        limits.admit("shop", WRITER)
    limits.finish(permit, 1, 1, is_billed=True)
    assert limits.admit("shop", WRITER)


async def test_nothing_is_reported_once_the_limits_are_withdrawn(limits):
    sent = []
    limits.post = sent.append
    permit = limits.admit("shop", WRITER)
    limits.set_entries({})
    limits.finish(permit, 1, 1, is_billed=True)
    limits.close()
    assert sent == []


def begin_run(limits, permit=None):
    return CallLimits(limits, limits.find_token_allowance("shop"), permit)


@pytest.mark.parametrize(("limit", "error"), [("tokens_per_month", QuotaUsedUp), ("tokens_per_minute", OverLimit)])
async def test_the_calls_of_a_run_end_at_the_limit_and_hold_their_tokens_until_the_run_ends(limits, limit, error):
    limits.set_entries(make_entries(**{limit: 10_000}))
    run = begin_run(limits)
    for _ in range(3):
        run.finish(await run.admit(WRITER), 4000)
    with pytest.raises(OverLimit) as refused:
        await run.admit(WRITER)
    assert type(refused.value) is error
    assert error.code.encode() in run.refusal.body
    with pytest.raises(OverLimit):
        limits.admit("shop", WRITER)
    run.close()
    assert limits.admit("shop", WRITER)


async def test_the_open_calls_of_all_runs_share_what_is_left(limits):
    first = begin_run(limits)
    call = await first.admit(WRITER)
    call.expect(TextOutline(b"", 10_000))
    second = begin_run(limits)
    with pytest.raises(OverLimit, match="held for running requests"):
        await second.admit(WRITER)
    first.close()
    first.finish(call, 300)  # it was cancelled with its run
    assert read_left(await second.admit(WRITER)) == 10_000 - 512
    assert second.refusal is None


async def test_the_estimate_for_a_request_neither_refuses_its_own_calls_nor_is_held_beside_them(limits):
    limits.finish(limits.admit("shop", CODE), 6000, 0, is_billed=True)
    request = limits.admit("shop", CODE)
    run = begin_run(limits, request)
    run.finish(await run.admit(WRITER), 1000)
    assert request.tokens == 5000
    run.close()
    limits.finish(request, 1000, 0, is_billed=True)
    assert read_left(request) == 3000


async def test_a_call_waits_for_the_room_that_calls_of_the_same_run_hold(limits):
    async def call():
        permit = await run.admit(WRITER)
        permit.expect(TextOutline(b"", 4000))
        await asyncio.sleep(1)
        run.finish(permit, 20)

    run = begin_run(limits)
    await asyncio.gather(*(call() for _ in range(8)))
    stream = await run.admit(WRITER, is_stream=True)
    stream.expect(TextOutline(b"", 10_000))
    with pytest.raises(OverLimit):
        await run.admit(WRITER)


async def test_calls_are_no_requests(limits):
    limits.set_entries(make_entries(requests_at_once=1, requests_per_minute=1, tokens_per_day=10_000))
    assert await begin_run(limits, limits.admit("shop", CODE)).admit(WRITER)
    limits.set_entries(make_entries(requests_at_once=1))
    assert limits.find_token_allowance("shop") is None


async def test_a_limit_that_is_withdrawn_and_set_again_counts_the_requests_that_still_run(limits):
    permit = limits.admit("shop", WRITER)
    limits.set_entries({})
    limits.set_entries(make_entries(requests_at_once=1))
    with pytest.raises(OverLimit):
        limits.admit("shop", WRITER)
    limits.finish(permit, 1, 1, is_billed=True)
    limits.admit("shop", WRITER)
    with pytest.raises(OverLimit):
        limits.admit("shop", WRITER)
