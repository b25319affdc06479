"""What the gateway holds for a request, and what it tells the application."""

import asyncio
from types import SimpleNamespace

import pytest

from agent.drivers.system.clock import monotonic_s
from agent.features.applications.gateway.application_limits import ApplicationLimits
from agent.features.applications.gateway.call_limits import CallLimits
from agent.foundation.state_machine_interface import NEVER
from agent.logic.routing.text_length import TextOutline
from agent.logic.serving.error_responses import OverLimit, QuotaUsedUp
from agent.wire.documents.application import ApplicationEntry
from agent.wire.limit_messages import CoordinatorUnreachable
from tests.unit.gateway.local_coordinator import admit, connect_coordinator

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
    connect_coordinator(limits)
    assert await admit(limits, "shop", WRITER)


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
    connect_coordinator(limits)
    assert await begin_run(limits, await admit(limits, "shop", CODE)).admit(WRITER)
    limits.set_entries(make_entries(requests_at_once=1))
    assert limits.find_token_allowance("shop") is None


async def test_a_limit_that_is_withdrawn_and_set_again_counts_the_requests_that_still_run(limits):
    permit = limits.admit("shop", WRITER)
    limits.set_entries({})
    limits.set_entries(make_entries(requests_at_once=1))
    with pytest.raises(OverLimit):
        limits.admit("shop", WRITER)
    limits.finish(permit, 1, 1, is_billed=True)
    connect_coordinator(limits)
    await admit(limits, "shop", WRITER)
    with pytest.raises(OverLimit):
        limits.admit("shop", WRITER)


async def test_only_the_first_request_waits_for_a_slot(limits):
    limits.set_entries(make_entries(requests_at_once=1))
    connect_coordinator(limits)
    first = limits.admit("shop", WRITER)
    assert first.wait is not None
    await limits.wait_for_slot(first, NEVER)
    limits.finish(first, 1, 1, is_billed=True)
    assert limits.admit("shop", WRITER).wait is None


async def test_a_request_that_gets_no_slot_uses_no_other_limit(limits):
    other_site = ApplicationLimits()
    for site in (limits, other_site):
        site.set_entries(make_entries(requests_at_once=1, requests_per_minute=10, tokens_per_day=10_000))
    connect_coordinator(limits, other_site)
    await admit(other_site, "shop", WRITER)
    refused = limits.admit("shop", WRITER)
    with pytest.raises(OverLimit, match="1 requests at once"):
        await limits.wait_for_slot(refused, NEVER)
    other_site.close()
    assert all(meter.held == meter.report().total == 0 for meter in refused.allowance.meters.values())


@pytest.mark.parametrize("is_granted", [False, True])
async def test_a_request_whose_client_leaves_during_its_wait_holds_nothing(limits, is_granted):
    limits.set_entries(make_entries(requests_at_once=1, tokens_per_day=10_000))
    connect_coordinator(limits)
    permit = limits.admit("shop", WRITER)
    if is_granted:
        await permit.wait.ended
    limits.finish(permit, 0, 0, is_billed=False)
    assert read_left(await admit(limits, "shop", WRITER)) == 10_000 - 512


async def test_a_request_waits_for_a_slot_only_until_its_deadline(limits):
    limits.set_entries(make_entries(requests_at_once=1))
    permit = limits.admit("shop", WRITER)
    with pytest.raises(OverLimit):
        await limits.wait_for_slot(permit, monotonic_s() + 0.01)
    assert not permit.allowance.waiters


@pytest.mark.parametrize("event", ["the limit is withdrawn", "the coordinator is unheard", "no answer comes"])
async def test_a_waiting_request_is_admitted_without_a_grant(limits, event):
    limits.set_entries(make_entries(requests_at_once=1))
    reported = asyncio.Event()
    limits.post = lambda _: reported.set()
    permit = limits.admit("shop", WRITER)
    await reported.wait()
    if event == "the limit is withdrawn":
        limits.set_entries({})
    elif event == "the coordinator is unheard":
        limits.receive(CoordinatorUnreachable(("shop",)))
    assert (permit.wait is None) == (event != "no answer comes")
    await limits.wait_for_slot(permit, NEVER)
    limits.set_entries(make_entries(requests_at_once=1))
    with pytest.raises(OverLimit):
        limits.admit("shop", WRITER)
