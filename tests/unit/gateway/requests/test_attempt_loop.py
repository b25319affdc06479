"""Seeded storms of requests through the real loop, with sites and workers that fail and clients that leave."""

import asyncio
import gc
import weakref
from contextlib import suppress
from dataclasses import replace
from random import Random
from unittest.mock import AsyncMock, Mock

import pytest

from agent.drivers.mesh.unreachable_reason import NotConnected
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, Busy, Unreachable
from agent.gateway.core.inference_dataclasses import InferenceRequest
from agent.gateway.core.peer_calls import PeerResponse
from agent.gateway.core.shared_state import SiteState
from agent.gateway.core.worker_link import Reply, WorkerGone
from agent.gateway.requests.inference import InferenceHandler
from agent.gateway.requests.model_choice import ModelChoice
from agent.logic.routing.site_eligibility import RoutingRequest
from agent.logic.serving.error_responses import deadline_exceeded
from agent.wire.gateway_control_messages import KnownModel, LocalModel, ViewChange, model_key
from agent.wire.gateway_settings import GatewayLimits
from agent.wire.membership_records import Served
from tests.effort import portion
from tests.unit.gateway.forwarding.test_forwarding import remote
from tests.views import show

MAIN = KnownModel(model_key("main", "1"), "main", "1", True, (), fallback="spare", fallback_after_s=2.0)
SPARE = KnownModel(model_key("spare", "1"), "spare", "1", True, ())
SERVED = tuple(sorted((Served(model.key, 1000) for model in (MAIN, SPARE)), key=lambda served: served.key))
PLACES = ("DE", "FR", "US")


class Storm:
    def __init__(self, seed):
        self.rng = rng = Random(seed)
        self.state = SiteState(GatewayLimits(), Random(seed))
        sites = tuple(replace(remote(number, rng.choice(PLACES)), serving=SERVED) for number in range(1, 6))
        local = (LocalModel(MAIN.key, "main", "1", True, "", (), "{}", 1000),) * rng.randrange(2)
        self.view = ViewChange(bytes(32), "home", "DE", False, known=(MAIN, SPARE), local=local, sites=sites)
        show(self.state, self.view)
        self.state.is_up = lambda _: True
        control = Mock(forward=AsyncMock(), claim=AsyncMock(return_value=True))
        self.inference = InferenceHandler(self.state, Mock(under_way={}, call=self._other_site), control)
        self.inference.runs._ask_worker = self._worker
        self.choice = ModelChoice(self.state, self.inference.recorder, Mock())
        self.choice.fallbacks._find_misfit = AsyncMock(return_value="")
        self.reached = []
        """The residency label of each request that a site has got, and the site's jurisdiction."""
        self.residency = {}

    async def _take_time(self, deadline):
        took_s = self.rng.choice((0, 0.01, 0.01, 1, 20, 600))
        await asyncio.sleep(min(took_s, max(deadline - monotonic_s(), 0)))
        if monotonic_s() >= deadline:
            raise deadline_exceeded()

    async def _worker(self, run, target, *_):
        self.reached.append((self.residency[run.request.id], "DE"))
        await self._take_time(run.request.deadline)
        fate = self.rng.choice((200, 200, 200, 400, 500, Busy("full"), WorkerGone()))
        if isinstance(fate, int):
            return Reply(fate, None, b"{}")
        raise AtollError("a second worker") if target.is_last_worker else fate

    async def _other_site(self, site, _method, path, *, headers, deadline, before_sending=None, on_answer=None, **_):
        if before_sending is None:  # it asks for the usage of a stopped request
            return PeerResponse(200, {}, b"")
        if self.rng.random() < 0.1:
            raise NotConnected("no route")
        await before_sending(None)
        self.reached.append((self.residency[headers["Atoll-Request-Id"]], site.jurisdiction))
        origin = {"Atoll-Served-By": f"{site.name} {path} {self.rng.random()}"}
        for _ in range(self.rng.randrange(3) if on_answer else 0):
            await self._take_time(deadline)
            await on_answer(PeerResponse(200, origin, b"piece", is_last=False))
        await self._take_time(deadline)
        if self.rng.random() < 0.1:
            raise Unreachable("it broke off")
        return PeerResponse(self.rng.choice((200, 200, 200, 200, 400, 403, 404, 500, 503)), origin, b"{}")

    async def ask(self, number):
        rng, origins = self.rng, set()
        await asyncio.sleep(rng.uniform(0, 60))
        routing = RoutingRequest(MAIN, tuple(rng.sample(PLACES, rng.randrange(3))))
        self.residency[str(number)] = routing.residency
        is_stream = rng.random() < 0.4
        key = str(number) if not is_stream and rng.random() < 0.2 else None
        deadline = monotonic_s() + rng.choice((1, 30))
        request = InferenceRequest(str(number), routing, None, b"{}", deadline, is_default=True, idempotency_key=key)

        async def take(piece):
            origins.add(piece.served_by)

        async def respond(asked, outcome):
            last = await (
                self.inference.stream(asked, outcome, take) if is_stream else self.inference.answer(asked, outcome)
            )
            outcome.answered(last)
            if origins:
                origins.add(last.served_by)

        with suppress(AtollError, TimeoutError):
            async with asyncio.timeout(rng.choice((None, None, None, 0, 0.5, 10))):
                with self.inference.recorder.request(request.id, "local") as outcome:
                    self.inference.recorder.admit(routing, outcome)
                    outcome.take(request)
                    await self.choice.respond(request, outcome, respond)
        assert monotonic_s() <= deadline + 0.1
        assert len(origins) <= 1, "the caller has got pieces of two attempts"
        assert not asyncio.current_task().cancelling()

    async def change_views(self):
        for _ in range(30):
            await asyncio.sleep(2)
            statuses = ("alive", "alive", "alive", "suspect", None)
            sites = (replace(site, status=self.rng.choice(statuses)) for site in self.view.sites)
            show(self.state, replace(self.view, sites=tuple(site for site in sites if site.status)))


@pytest.mark.parametrize("seed", range(portion(200, 50)))
async def test_every_request_ends_is_counted_once_and_reaches_no_forbidden_site(seed):
    storm, count = Storm(seed), 100
    await asyncio.gather(storm.change_views(), *map(storm.ask, range(count)))
    await asyncio.sleep(700)  # for trial copies, and the usage of stopped requests

    state, messages = storm.state, []
    state.usage.hand_over(messages.append)
    assert sum(figures[0] for message in messages for _, _, figures in message.rows) == count
    assert len(storm.reached) > count / 2
    assert [pair for pair in storm.reached if pair[0] and pair[1] not in pair[0]] == []
    assert (state.admission.in_flight, state.usage.under_way, +state.held, state.waiting_requests) == (0, 0, {}, set())
    assert asyncio.all_tasks() == {asyncio.current_task()}


class Headers(dict):
    """Unlike a request, it can have a weak reference."""


@pytest.mark.parametrize("error", [None, Busy])
async def test_a_request_that_ends_at_once_needs_no_task_and_leaves_no_garbage(error, monkeypatch):
    storm = Storm(0)
    show(storm.state, replace(storm.view, sites=(), local=(LocalModel(MAIN.key, "main", "1", True, "", (), "{}", 1),)))

    async def worker(*_):
        if error:
            raise error("full")
        return Reply(200, None, b"{}")

    storm.inference.runs._ask_worker = worker
    monkeypatch.setattr(asyncio, "create_task", None)
    headers = Headers()
    is_kept = weakref.ref(headers)
    gc.disable()
    try:
        with suppress(Busy), storm.inference.recorder.request("r", "local") as outcome:
            await storm.inference.answer(
                InferenceRequest("r", RoutingRequest(MAIN), None, b"{}", monotonic_s() + 9, headers=headers), outcome
            )
        del headers
        assert is_kept() is None, "a cycle keeps the request, with its body, until the next garbage collection"
    finally:
        gc.enable()
