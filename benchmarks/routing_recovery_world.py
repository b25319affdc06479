"""Real gateways in virtual time, with simulated workers, network and gossip; for ``bench_routing_recovery``.

As a program, it prints the results of the seeds in its arguments as JSON. ``PYTHONPATH`` can select the gateways of
another checkout that has the same modules.
"""

import asyncio
import json
import selectors
import sys
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import product
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from agent.foundation.errors import AtollError
from agent.foundation.ids import SiteId
from agent.gateway.core.inference_dataclasses import InferenceRequest, Run
from agent.gateway.core.load_reports import LOAD_HEADER
from agent.gateway.core.peer_calls import PeerResponse
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.core.shared_state import SiteState
from agent.gateway.core.worker_link import Reply
from agent.gateway.requests.inference import InferenceHandler
from agent.gateway.rest.open_inference_http import _response
from agent.logic.routing.site_eligibility import RoutingRequest
from agent.logic.serving.shared_memory_doorbell import RunStats
from agent.wire.gateway_control_messages import KnownModel, LocalModel, RemoteSite, ViewChange, model_key
from agent.wire.gateway_settings import GatewayLimits
from agent.wire.membership_records import Served

KEY = model_key("m", "1")
MODEL = KnownModel(KEY, "m", "1", True, ())
DISTURBANCES = (
    "none",
    "long list",
    "forwarded long list",
    "drain",
    "restart",
    "cold start",
    "slow spell",
    "mixed sizes",
)
RATES = {"20 requests a second": 20.0, "one request in 5 s": 0.2}
FLEETS = ((0.02, 0.4), (0.02, 0.04, 0.1), (0.02, 0.05, 0.06, 0.08, 0.1, 0.15, 0.2, 0.4))
"""Seconds for one item at each site. The first site is disturbed."""
BEGIN_S, END_S, RECOVERED_S, LAST_S = 30.0, 60.0, 90.0, 150.0
ITEM_BYTES, RUNNERS, SLOTS, DEADLINE_S = 40, 2, 8, 60.0


class VirtualTime(selectors.DefaultSelector):
    """Moves the clock instead of waiting."""

    now_s = 0.0

    def select(self, timeout: float | None = None) -> list[Any]:
        assert timeout is not None, "all tasks wait for each other"
        self.now_s += timeout
        return []


@dataclass
class Machine:
    """The true speed and queue of a site."""

    item_s: float
    rtt_s: float
    disturbance: str
    free_at: tuple[float, ...] = (0.0,) * RUNNERS
    is_cold: bool = True

    def is_away(self, now_s: float) -> bool:
        return self.disturbance in ("drain", "restart", "cold start") and BEGIN_S <= now_s < END_S

    def run_s(self, items: float, now_s: float) -> float:
        is_slow = self.disturbance == "slow spell" and BEGIN_S <= now_s < END_S
        return items * self.item_s * (30 if is_slow else 1)

    def start(self, items: float, now_s: float) -> tuple[float, float]:
        """Queue a run, which cannot be cancelled; return its length and its end."""
        begin_s = max(now_s, self.free_at[0])
        run_s = self.run_s(items, begin_s)
        if self.disturbance == "cold start" and self.is_cold and now_s >= END_S:
            run_s, self.is_cold = run_s + 3.0, False
        self.free_at = tuple(sorted((begin_s + run_s, *self.free_at[1:])))
        return run_s, begin_s + run_s

    def answered_at(self, items: float, now_s: float) -> float:
        begin_s = max(now_s + self.rtt_s / 2, self.free_at[0])
        return begin_s + self.run_s(items, begin_s) + self.rtt_s / 2


async def _audited(*_: object) -> None:
    pass


class World:
    """One site without the model sends requests to several that serve it."""

    def __init__(self, seed: int, fleet: tuple[float, ...], disturbance: str, rate: float) -> None:
        rng = self._rng = Random(f"{seed} {fleet} {disturbance} {rate}")
        self._disturbance = disturbance
        self._machines = [
            Machine(item_s, rng.uniform(0.002, 0.012), "" if index else disturbance)
            for index, item_s in enumerate(fleet)
        ]
        self._arrivals = [(END_S - 20, 1000)] if "long list" in disturbance else []
        """When requests come, and their items."""
        now_s = 0.0
        while (now_s := now_s + rng.expovariate(rate)) < LAST_S:
            is_list = disturbance == "mixed sizes" and rng.random() < 0.1
            self._arrivals.append((now_s, round(50 ** rng.random()) if is_list else 1))
        self._arrivals.sort()
        self._work = [items * rng.uniform(0.85, 1.15) for _, items in self._arrivals]
        self.under_way, self._calls = Counter[SiteId](), 0

    def _is_local(self, number: int) -> bool:
        return self._disturbance == "long list" and self._arrivals[number][1] > 1

    def _best_choices(self) -> list[float]:
        """Return the latencies if each request goes where it ends first, by the true speeds and queues."""
        machines, latencies = [replace(machine, is_cold=False) for machine in self._machines], []
        for number, ((now_s, _), work) in enumerate(zip(self._arrivals, self._work, strict=True)):
            open_ = machines[:1] if self._is_local(number) else [site for site in machines if not site.is_away(now_s)]
            best = min(open_, key=lambda site: site.answered_at(work, now_s))
            latencies.append(best.start(work, now_s + best.rtt_s / 2)[1] + best.rtt_s / 2 - now_s)
        return [min(latency_s, DEADLINE_S) for latency_s in latencies]

    def _gateway(self, machine: Machine | None) -> Any:
        state: Any = SiteState(GatewayLimits(), Random(self._rng.random()))
        view = ViewChange(SiteId(b"\xff" * 32), "site", "DE", False, known=(MODEL,))
        parts: Any = self, SimpleNamespace(forward=_audited, outcome=lambda *_: None)
        handler: Any = InferenceHandler(state, *parts)
        if machine is not None:

            async def answer(run: Run, *_: object) -> Reply:
                run_s, end_s = machine.start(self._work[int(run.request.id)], time.monotonic())
                await asyncio.sleep(end_s - time.monotonic())
                return Reply(200, None, b"", RunStats(run_us=round(run_s * 1e6)))

            view = replace(view, local=(LocalModel(KEY, "m", "1", True, "", (), "{}", round(machine.item_s * 1e6)),))
            state.workers[0] = SimpleNamespace(is_up=True, runners=RUNNERS, models={KEY})
            handler.runs._ask_worker = answer  # noqa: SLF001 - the simulated workers
        state.apply(view)
        return SimpleNamespace(state=state, answer=lambda asked: handler.answer(asked, RequestOutcome()), view=view)

    async def _gossip(self) -> None:
        """Publish run times as a small cluster does: every 2 s, if they have changed by a quarter."""
        told_us, was_away = [0] * len(self._machines), False
        while True:
            is_away, sites = self._machines[0].is_away(time.monotonic()), []
            if was_away and not is_away and self._disturbance != "drain":
                self._servers[0] = self._gateway(self._machines[0])
            was_away = is_away
            for index, (machine, server) in enumerate(zip(self._machines, self._servers, strict=True)):
                if abs(server.state.answer_us[KEY] - told_us[index]) > told_us[index] / 4:
                    told_us[index] = server.state.answer_us[KEY]
                site = SiteId(bytes([index]) * 32), "site", "", "edge", "DE", "host", 1
                load, served = server.state.admission.in_flight / SLOTS, (Served(KEY, told_us[index]),)
                sites.append(RemoteSite(*site, "alive", is_away and not index, machine.rtt_s * 1000, load, served))
            self._sender.state.apply(replace(self._sender.view, sites=tuple(sites)))
            await asyncio.sleep(2.0)

    def _request(self, number: int, hops: int = 0) -> InferenceRequest:
        begun_s, items = self._arrivals[number]
        body = bytes(items * ITEM_BYTES)
        return InferenceRequest(str(number), RoutingRequest(MODEL, hops=hops), None, body, begun_s + DEADLINE_S)

    async def call(
        self, remote: RemoteSite, *_: object, headers: dict[str, str], before_sending: Callable[..., Any], **__: object
    ) -> PeerResponse:
        """Stands in for ``PeerClient.call``."""
        server, half_s = self._servers[remote.site[0]], self._machines[remote.site[0]].rtt_s / 2
        self.under_way[remote.site] += 1
        self._calls += 1
        try:
            await before_sending(None)
            await asyncio.sleep(half_s)
            answer = await server.answer(self._request(int(headers["Atoll-Request-Id"]), hops=1))
            told = {**_response(answer).headers, LOAD_HEADER: str(server.state.admission.in_flight / SLOTS)}
            await asyncio.sleep(half_s)
            return PeerResponse(200, told, b"", begun_at=time.monotonic())
        except AtollError:
            return PeerResponse(503, {"Retry-After": "1"}, b"", begun_at=time.monotonic())
        finally:
            self.under_way[remote.site] -= 1

    async def _ask(self, number: int) -> float:
        begun_s = self._arrivals[number][0]
        await asyncio.sleep(begun_s)
        try:
            await (self._servers[0] if self._is_local(number) else self._sender).answer(self._request(number))
        except AtollError:
            return DEADLINE_S
        return time.monotonic() - begun_s

    async def _run(self) -> list[float]:
        self._sender, self._servers = self._gateway(None), list(map(self._gateway, self._machines))
        gossip = asyncio.create_task(self._gossip())
        latencies = await asyncio.gather(*map(self._ask, range(len(self._arrivals))))
        gossip.cancel()
        return latencies

    def measure(self) -> dict[str, float]:
        """Return the time lost in the whole run and after the recovery, and the extra copies of requests, in %."""
        best, clock = self._best_choices(), VirtualTime()
        with (
            patch("time.monotonic", lambda: clock.now_s),
            asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(clock)) as runner,
        ):
            took = runner.run(self._run())

        def lost(since_s: float) -> float:
            # The one long list is left out: its time would hide that of all other requests.
            counted = [at for at, (now_s, items) in enumerate(self._arrivals) if now_s >= since_s and items < 1000]
            return 100 * (sum(took[at] for at in counted) / sum(best[at] for at in counted) - 1)

        forwarded = len(took) - (self._disturbance == "long list")
        return {"whole": lost(0.0), "recovered": lost(RECOVERED_S), "copies": 100 * (self._calls / forwarded - 1)}


def measure_all(seeds: list[int]) -> dict[str, list[dict[str, float]]]:
    """Return the runs of each situation. A run at the low rate has few requests, so it is made ten times."""
    return {
        f"{disturbance}, {name}": [
            World(10 * seed + again, fleet, disturbance, rate).measure()
            for fleet, seed, again in product(FLEETS, seeds, range(1 if rate > 1 else 10))
        ]
        for (name, rate), disturbance in product(RATES.items(), DISTURBANCES)
    }


if __name__ == "__main__":
    print(json.dumps(measure_all([int(seed) for seed in sys.argv[1:]])))
