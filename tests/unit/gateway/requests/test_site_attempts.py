"""Other sites are asked in turn or in parallel, within budgets, and only where the label allows it."""

import asyncio
import time
from collections.abc import Callable
from dataclasses import replace
from random import Random
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from agent.drivers.mesh.unreachable_reason import NotConnected
from agent.foundation.errors import AtollError, Refused, Unreachable
from agent.gateway.core.dead_peer_cancellation import PeerGone
from agent.gateway.core.inference_dataclasses import InferenceRequest
from agent.gateway.core.peer_calls import PeerResponse
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.core.shared_state import SiteState
from agent.gateway.requests.inference import InferenceHandler
from agent.logic.routing.decisions import site_rules
from agent.logic.routing.decisions.attempt_log import AttemptLog, Forward, RunHere
from agent.logic.routing.decisions.choose import choose
from agent.logic.routing.decisions.first_site import is_faster_elsewhere
from agent.logic.routing.retry_budget import HEDGES_SAVED_MAX, RETRIES_SAVED_MAX
from agent.logic.routing.site_eligibility import RoutingRequest, evaluate_local
from agent.logic.routing.text_length import TextLength
from agent.wire.gateway_control_messages import RemoteSite
from agent.wire.gateway_settings import GatewayLimits
from tests.unit.gateway.forwarding.test_forwarding import IN_DE, KEY, MODEL, VIEW, remote
from tests.views import show


def said(status: int, body: bytes = b"") -> PeerResponse:
    return PeerResponse(status, {}, body)


class World:
    """A site whose workers are down. It sends requests to sites that behave as ``acts`` says."""

    def __init__(self) -> None:
        self.state = SiteState(GatewayLimits(), Random(1))
        show(self.state, VIEW)
        self.inference = InferenceHandler(self.state, Mock(under_way={}, call=self._call), Mock(forward=AsyncMock()))
        self.asked: list[str] = []
        self.hosts: list[str] = []
        self.cancelled: list[str] = []
        self.acts: dict[str, Callable[[], Any]] = {}

    async def _call(self, site: RemoteSite, *_, before_sending, **__) -> PeerResponse:
        await before_sending(None)
        self.asked.append(site.name)
        self.hosts.append(site.host)
        act = self.acts.get(site.name)
        if act is None:
            return PeerResponse(200, {}, site.name.encode(), is_cold=True)  # so that its speed changes no ranking
        try:
            return await act()
        except asyncio.CancelledError:
            self.cancelled.append(site.name)
            raise

    def request(self, routing: RoutingRequest = IN_DE, **more) -> InferenceRequest:
        return InferenceRequest("r", routing, None, b"12345678", time.monotonic() + 5, **more)

    async def ask(self, routing: RoutingRequest = IN_DE, **more) -> PeerResponse | AtollError:
        try:
            response = await self.inference._ask_sites(self.request(routing, **more), RequestOutcome())
        except AtollError as error:
            return error
        return said(response.status, response.body)

    def forget_failures(self) -> None:
        """Keep the first site the best one, as it is for senders that have not met its failure yet."""
        self.state.health.detection.troubled.clear()
        self.state.checks.reached(VIEW.sites[0], time.monotonic())


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> World:
    monkeypatch.setattr("agent.logic.routing.site_selection.HEDGE_UNKNOWN_MS", 20.0)
    return World()


async def never() -> PeerResponse:
    await asyncio.Event().wait()
    raise AssertionError


async def gone() -> PeerResponse:
    raise Unreachable("it is gone")


async def full() -> PeerResponse:
    return said(503, b"full")


@pytest.mark.parametrize("act", [gone, full])
async def test_after_a_failure_the_next_is_asked(world: World, act: Any) -> None:
    world.acts["s1"] = act
    assert await world.ask() == said(200, b"s2")
    assert world.asked == ["s1", "s2"]
    assert +world.state.metrics.routing == {"retried": 1}


async def test_the_reason_of_the_last_site_is_told_as_text(world: World) -> None:
    world.acts = dict.fromkeys(("s1", "s2"), AsyncMock(return_value=said(503, b'{"error":"it is full"}')))
    answer = await world.ask()
    assert isinstance(answer, AtollError)
    assert answer.why == "it is full"


async def test_retries_end_with_their_budget(world: World) -> None:
    world.acts["s1"] = full
    for _ in range(100):
        await world.ask()
    retries = len(world.asked) - 100
    assert retries <= 0.2 * 100 + RETRIES_SAVED_MAX
    assert world.state.metrics.routing["retry refused"] == 100 - retries


async def unconnected() -> PeerResponse:
    raise NotConnected("no route")


async def dead() -> PeerResponse:
    raise PeerGone("it has died")


async def refused() -> PeerResponse:
    return said(403, b"not here")


@pytest.mark.parametrize("act", [unconnected, dead, refused])
async def test_no_budget_keeps_a_request_at_a_site_that_does_not_work(world: World, act: Any) -> None:
    world.acts["s1"] = act
    for _ in range(100):
        assert await world.ask() == said(200, b"s2")
        world.forget_failures()
    assert world.asked.count("s1") == 100
    assert world.state.metrics.routing["retry refused"] == 0


async def test_a_silent_site_is_left_by_all_its_requests_as_soon_as_that_is_known(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agent.logic.routing.site_selection.HEDGE_UNKNOWN_MS", 60_000.0)
    world.acts["s1"] = never
    asking = [asyncio.create_task(world.ask()) for _ in range(50)]
    await asyncio.sleep(0.01)
    assert set(world.asked) == {"s1"}
    suspect = replace(VIEW.sites[0], status="suspect")
    show(world.state, replace(VIEW, sites=(suspect, *VIEW.sites[1:])))
    assert await asyncio.gather(*asking) == [said(200, b"s2")] * 50
    assert world.state.metrics.routing["left silent"] == 50


async def test_a_request_follows_a_site_to_its_new_address(world: World) -> None:
    async def move() -> PeerResponse:
        del world.acts["s1"]
        show(world.state, replace(VIEW, sites=(replace(VIEW.sites[0], host="10.0.0.9"),)))
        await never()

    world.acts["s1"] = move
    assert await world.ask() == said(200, b"s1")
    assert world.hosts == ["127.0.0.1", "10.0.0.9"]


async def test_nobody_waits_for_a_site_that_cannot_be_called(world: World) -> None:
    checks, now_s = world.state.checks, time.monotonic()
    checks.connect_failed(VIEW.sites[0], now_s)
    assert checks.due(now_s) == [VIEW.sites[0]]
    checks.failed(VIEW.sites[0], "no answer at its port", now_s)
    await world.ask()
    assert world.asked == ["s2"]


async def test_a_text_is_not_written_twice_because_it_takes_long(world: World) -> None:
    async def late() -> PeerResponse:
        await asyncio.sleep(0.1)
        return said(200)

    world.acts["s1"] = late
    assert await world.ask(replace(IN_DE, text=TextLength())) == said(200)
    assert world.asked == ["s1"]


async def test_a_late_site_is_outrun_by_the_next_and_cancelled(world: World) -> None:
    world.acts["s1"] = never
    assert await world.ask() == said(200, b"s2")
    assert (world.asked, world.cancelled) == (["s1", "s2"], ["s1"])
    assert +world.state.metrics.routing == {"hedged": 1, "hedge won": 1}


async def test_hedges_end_with_their_budget(world: World) -> None:
    async def late() -> PeerResponse:
        await asyncio.sleep(0.03)
        return said(200, b"s1")

    world.acts = {"s1": late, "s2": never}
    await asyncio.gather(*(world.ask() for _ in range(40)))
    hedged = world.asked.count("s2")
    assert 0 < hedged <= 0.05 * 40 + HEDGES_SAVED_MAX
    assert world.state.metrics.routing["hedge refused"] == 40 - hedged


async def test_neither_a_retry_nor_a_hedge_crosses_a_label(world: World) -> None:
    world.acts = {"s1": gone, "s2": never}
    asking = asyncio.create_task(world.ask())
    done, _ = await asyncio.wait([asking], timeout=0.3)
    assert not done
    asking.cancel()
    await asyncio.gather(asking, return_exceptions=True)
    assert set(world.asked) == {"s1", "s2"}
    assert world.cancelled == ["s2"]


async def test_with_nobody_to_ask_there_is_no_answer(world: World) -> None:
    assert isinstance(await world.ask(RoutingRequest(MODEL, ("FR",))), Refused)
    assert world.asked == []


async def test_a_request_leaves_home_only_for_a_clear_gain(world: World) -> None:
    home = evaluate_local(world.state.view, IN_DE, is_worker_up=True)
    assert not is_faster_elsewhere(world.request(IN_DE), home, world.state, time.monotonic())
    world.state.admission.wait_s = Mock(return_value=0.005)  # type: ignore[method-assign]
    assert not is_faster_elsewhere(world.request(IN_DE), home, world.state, time.monotonic())
    world.state.admission.wait_s = Mock(return_value=0.5)  # type: ignore[method-assign]
    assert is_faster_elsewhere(world.request(IN_DE), home, world.state, time.monotonic())
    world.state.is_up = lambda _: True
    for hops, target in ((0, Forward), (1, RunHere)):
        step = choose(world.request(replace(IN_DE, hops=hops)), AttemptLog(), world.state, time.monotonic())
        assert isinstance(step.target, target), "a request of another site is not passed on for speed"
    assert not is_faster_elsewhere(
        world.request(RoutingRequest(MODEL, ("FR",))), home, world.state, time.monotonic()
    ), "the label forbids it"


def stop_only_server(world, server, *, is_restart=True, local=()) -> None:
    show(world.state, replace(VIEW, local=local, sites=(server,)))
    gone = (server.site,)
    world.state.apply(replace(VIEW, local=(), sites=(), sites_gone=gone, sites_restarting=gone * is_restart))


async def test_a_request_waits_for_its_only_server_to_restart(world: World) -> None:
    stop_only_server(world, remote(1))
    asking = asyncio.create_task(world.ask())
    await asyncio.sleep(0)
    assert not asking.done()
    show(world.state, replace(VIEW, local=(), sites=(remote(1),)))
    assert await asking == said(200, b"s1")


@pytest.mark.parametrize("case", ["stopped", "abroad", "drained", "overdue", "too many", "served here"])
async def test_a_request_does_not_wait_in_vain(world: World, monkeypatch, case) -> None:
    if case == "overdue":
        monkeypatch.setattr("agent.logic.routing.router.RESTART_S", 0.0)
    if case == "too many":
        monkeypatch.setattr(site_rules, "HELD_MAX", 0)
    monkeypatch.setattr(world.state, "is_up", lambda _: True)
    server = replace(remote(1, "US" if case == "abroad" else "DE"), is_draining=case == "drained")
    stop_only_server(world, server, is_restart=case != "stopped", local=VIEW.local * (case == "served here"))
    asking = asyncio.create_task(world.ask())
    await asyncio.sleep(0)
    assert isinstance(asking.result(), AtollError)


def restart_home(world) -> RemoteSite:
    hub = replace(remote(2), serving=())
    guest = replace(remote(1), homes=(hub.site,))
    show(world.state, replace(VIEW, local=(), sites=(hub, guest)))
    world.state.apply(replace(VIEW, local=(), sites=(), sites_gone=(hub.site,), sites_restarting=(hub.site,)))
    return guest


@pytest.mark.parametrize("failure", [NotConnected("no relay reaches it"), Unreachable("the connection broke off")])
async def test_a_request_waits_while_the_home_of_its_server_restarts(world: World, failure) -> None:
    async def fail_once() -> PeerResponse:
        del world.acts["s1"]
        raise failure

    restart_home(world)
    world.acts["s1"] = fail_once
    assert await world.ask() == said(200, b"s1")


async def test_checks_of_a_site_slow_down_only_when_requests_no_longer_wait_for_it(world: World) -> None:
    guest, checks, began = restart_home(world), world.state.checks, time.monotonic()
    checked = []
    for second in range(60):
        if checks.due(began + second):
            checks.failed(guest, "no relay reaches it", began + second)
            checked.append(second)
    assert checked[:20] == list(range(20))
    assert len(checked) < 40


@pytest.mark.parametrize(("law", "outcome"), [("DE", PeerResponse), ("US", AtollError)])
async def test_a_stopping_site_sends_its_requests_to_a_server_that_is_about_to_restart(world, law, outcome) -> None:
    server = remote(1, law)
    show(world.state, replace(VIEW, local=(), sites=(server,)))
    stopping = replace(server, is_draining=True)
    world.state.apply(replace(VIEW, local=(), sites=(stopping,), sites_restarting=(server.site,)))
    world.state.shutdown.begin(60, is_followed=True)
    assert isinstance(await world.ask(), outcome)


async def test_a_restarted_site_waits_for_a_server_unless_a_label_forbids_the_request(world: World) -> None:
    show(world.state, replace(VIEW, local=(), sites=()))
    world.state.rejoins_until = time.monotonic() + 60
    allowed, forbidden = (
        asyncio.create_task(world.ask(request)) for request in (IN_DE, RoutingRequest(MODEL, ("FR",)))
    )
    await asyncio.sleep(0)
    assert (allowed.done(), forbidden.done()) == (False, True)
    show(world.state, replace(VIEW, local=(), sites=(remote(1),)))
    assert await allowed == said(200, b"s1")


@pytest.mark.parametrize(("is_guest", "has_answered"), [(True, True), (True, False), (False, True)])
async def test_only_a_guest_that_has_answered_before_gets_time_to_connect_again(world, is_guest, has_answered) -> None:
    server, router = replace(remote(1), homes=(remote(2).site,) * is_guest), world.state.router
    show(world.state, replace(VIEW, local=(), sites=(server,)))
    if has_answered:
        router.checks.reached(server, 0.0)
    for now_s in (0.0, 4.0):
        router.connection_failed(server, now_s)
    assert [router.expects_server(IN_DE, now_s) for now_s in (4.0, 6.0)] == [is_guest and has_answered, False]


MOBILE = replace(remote(1), is_metered=True, pays_for_traffic=True)


async def slowly() -> PeerResponse:
    await asyncio.sleep(1.0)
    return said(200, b"late")


async def test_a_metered_site_gets_no_request_or_hedge_until_the_other_fails(world: World) -> None:
    show(world.state, replace(VIEW, sites=(MOBILE, remote(2, rtt_ms=300.0))))
    world.acts["s2"] = slowly
    await world.ask()
    assert world.asked == ["s2"]
    world.acts["s2"] = gone
    assert await world.ask() == said(200, b"s1")


async def test_a_busy_site_keeps_its_requests_rather_than_use_a_metered_one(world: World) -> None:
    show(world.state, replace(VIEW, sites=(MOBILE,)))
    world.state.admission.wait_s = Mock(return_value=5.0)
    assert not is_faster_elsewhere(
        world.request(IN_DE), evaluate_local(world.state.view, IN_DE, is_worker_up=True), world.state, time.monotonic()
    )
    assert isinstance(await world.ask(replace(IN_DE, spares_metered=True)), AtollError)


@pytest.mark.parametrize(
    ("is_metered", "may_repeat", "asked"), [(False, True, {"s1", "s2"}), (True, True, {"s2"}), (False, False, {"s2"})]
)
async def test_a_trial_copy_respects_labels_metered_links_and_idempotency(world, is_metered, may_repeat, asked):
    sites = replace(remote(1), is_metered=is_metered), remote(2), remote(3, "US")
    show(world.state, replace(VIEW, sites=sites))
    for site, report in zip(sites, ("4=900000", "4=100000", "4=990000"), strict=True):
        world.state.router.run_times_reported(site.site, KEY, report, 1, time.monotonic() - 11)
    answer = await world.ask(idempotency_key=None if may_repeat else "once")
    await asyncio.sleep(0.1)
    assert (answer, set(world.asked)) == (said(200, b"s2"), asked)
