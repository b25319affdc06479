"""Compares the gateway's routing with an ideal router, for a hundred sites with skewed load.

The gateway's own ``choose`` picks the first site of each request. The oracle joins the site with the least
true completion (round trip, queue at this moment, service). Both see the same arrivals.
"""

import heapq
from argparse import ArgumentParser, Namespace
from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.routing.decisions.attempt_log import AttemptLog, Forward, Start
from agent.logic.routing.decisions.choose import choose
from agent.logic.routing.score import QUEUE_AT_FULL
from agent.logic.routing.site_eligibility import RoutingRequest
from agent.logic.routing.site_selection import ExpectedLatency
from agent.simulation.simulated_site import SimulatedRequest, SimulatedSite
from agent.wire.gateway_control_messages import KnownModel, LocalModel, RemoteSite, ViewChange
from agent.wire.membership_records import Served

KEY = bytes(8)
REQUEST = SimulatedRequest(RoutingRequest(KnownModel(KEY, "m", "1", is_default=True, residency=())), NEVER)
SERVICE_S = 0.02
HOT_SHARE = 0.5
"""Share of requests that arrive at one tenth of the sites: five times their capacity."""


@dataclass(frozen=True, slots=True)
class RoutingScenario:
    """Settings of a simulation."""

    seed: int
    sites: int = 100
    requests: int = 20_000
    utilisation: float = 0.7


@dataclass(slots=True)
class Request:
    """A request on its way."""

    home: int
    begun_s: float
    service_s: float
    site: int
    """The site that answers."""
    own_before: int = 0
    """Requests from ``home`` that were in flight to ``site`` when this one was sent."""
    wait_s: float = 0.0
    """The site's queue when the answer left."""


Event = Callable[[float, Request], None]


class RoutingWorld:
    """Event-driven simulation of sites with one runner each."""

    served = Served(KEY, round(SERVICE_S * 1e6))
    """What every site says of the model."""

    def __init__(self, plan: RoutingScenario, *, is_oracle: bool) -> None:
        self._plan, self._is_oracle = plan, is_oracle
        rng = self._rng = Random(plan.seed)  # noqa: S311 - reproducible on purpose
        count = plan.sites
        places = [(rng.random() * 0.05, rng.random() * 0.05) for _ in range(count)]
        self._names = [SiteId(at.to_bytes(32, "big")) for at in range(count)]
        self._number = {name: at for at, name in enumerate(self._names)}
        self._trips_s = [
            [0.001 + abs(a[0] - b[0]) + abs(a[1] - b[1]) if a is not b else 0.0 for b in places] for a in places
        ]
        self._sites = [self._site(at, Random(rng.getrandbits(64))) for at in range(count)]  # noqa: S311
        self._under_way = [site.under_way for site in self._sites]
        self._free_at = [0.0] * count
        """Time at which the site's queue is empty."""
        self._events: list[tuple[float, int, Event, Request]] = []
        self._pushed = 0
        self._done_s: list[float] = []

    def _site(self, home: int, rng: Random) -> SimulatedSite:
        trips_s = zip(self._names, self._trips_s[home], strict=True)
        others = tuple(_remote(site, trip_s, self.served) for site, trip_s in trips_s if trip_s)
        local = (LocalModel(KEY, "m", "1", True, "", (), "{}", round(SERVICE_S * 1e6)),)
        return SimulatedSite(ViewChange(self._names[home], "", "", is_draining=False, local=local, sites=others), rng)

    def run(self) -> list[float]:
        """Completion times of all requests, seconds, sorted."""
        plan, rng = self._plan, self._rng
        hot, now_s = max(plan.sites // 10, 1), 0.0
        arrivals_per_s = plan.utilisation * plan.sites / SERVICE_S
        for _ in range(plan.requests):
            now_s += rng.expovariate(arrivals_per_s)
            home = rng.randrange(hot) if rng.random() < HOT_SHARE else rng.randrange(plan.sites)
            self._advance(now_s)
            service_s = SERVICE_S * rng.uniform(0.8, 1.2)
            if self._is_oracle:
                self._place(now_s, home, service_s)
            else:
                self._send(Request(home, now_s, service_s, self._choose(now_s, home)))
        self._advance(float("inf"))
        return sorted(self._done_s)

    def _advance(self, until_s: float) -> None:
        while self._events and self._events[0][0] <= until_s:
            at_s, _, happen, request = heapq.heappop(self._events)
            happen(at_s, request)

    def _push(self, at_s: float, request: Request, happen: Event) -> None:
        self._pushed += 1
        heapq.heappush(self._events, (at_s, self._pushed, happen, request))

    def _wait_s(self, site: int, now_s: float) -> float:
        return max(self._free_at[site] - now_s, 0.0)

    def _send(self, request: Request) -> None:
        if request.site == request.home:
            self._arrive(request.begun_s, request)
            return
        name, under_way = self._names[request.site], self._under_way[request.home]
        request.own_before = under_way.get(name, 0)
        under_way[name] = request.own_before + 1
        half_s = self._trips_s[request.home][request.site] / 2
        self._push(request.begun_s + half_s, request, self._arrive)

    def _arrive(self, now_s: float, request: Request) -> None:
        """Queue the request at its site."""
        site = request.site
        self._free_at[site] = max(self._free_at[site], now_s) + request.service_s
        self._push(self._free_at[site], request, self._finish)

    def _finish(self, now_s: float, request: Request) -> None:
        request.wait_s = self._wait_s(request.site, now_s)
        self._push(now_s + self._trips_s[request.home][request.site] / 2, request, self._answered)

    def _place(self, now_s: float, home: int, service_s: float) -> None:
        """Give the request to the site that completes it first, knowing all queues and messages."""
        half_s, free_at = [trip_s / 2 for trip_s in self._trips_s[home]], self._free_at
        to = min(range(len(free_at)), key=lambda at: max(free_at[at], now_s + half_s[at]) + half_s[at])
        free_at[to] = max(free_at[to], now_s + half_s[to]) + service_s
        self._done_s.append(free_at[to] + half_s[to] - now_s)

    def _choose(self, now_s: float, home: int) -> int:
        site = self._sites[home]
        site.wait_s = self._wait_s(home, now_s)
        step = choose(REQUEST, AttemptLog(), site, now_s)
        assert isinstance(step, Start)
        return self._number[step.target.site.site] if isinstance(step.target, Forward) else home

    def _answered(self, now_s: float, request: Request) -> None:
        self._done_s.append(now_s - request.begun_s)
        if request.site != request.home:
            self._under_way[request.home][self._names[request.site]] -= 1
            self._learn(now_s, request)

    def _learn(self, now_s: float, request: Request) -> None:
        """Have the sender take note of how long the answer took."""
        home, site, service_ms = request.home, request.site, SERVICE_S * 1000
        idle_ms = self._trips_s[home][site] * 1000 + service_ms
        sent = ExpectedLatency(idle_ms, service_ms, request.own_before)
        took_ms = (now_s - request.begun_s) * 1000
        latency, name = self._sites[home].router.latency, self._names[site]
        latency.answered(name, KEY, sent, took_ms, now_s)
        load = request.wait_s / SERVICE_S / QUEUE_AT_FULL
        latency.load_reported(name, load, self._under_way[home][name], now_s)


def run_world(plan: RoutingScenario, *, is_oracle: bool) -> list[float]:
    """Completion times of all requests, seconds, sorted."""
    return RoutingWorld(plan, is_oracle=is_oracle).run()


def p99_s(times_s: list[float]) -> float:
    """Return the 99th percentile of sorted times."""
    return times_s[min(len(times_s) * 99 // 100, len(times_s) - 1)]


def _remote(site: SiteId, trip_s: float, served: Served) -> RemoteSite:
    return RemoteSite(site, "", "", "edge", "", "h", 1, "alive", False, trip_s * 1000, 0.0, (served,))


def add_arguments(parser: ArgumentParser) -> None:
    """Add the options of ``python -m agent.simulation routing``."""
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--sites", type=int, default=100)
    parser.add_argument("--requests", type=int, default=20_000)


def run(args: Namespace) -> int:
    """Print the p99 of both routers and their ratio."""
    plan = RoutingScenario(args.seed, args.sites, args.requests)
    oracle, ours = (p99_s(run_world(plan, is_oracle=which)) for which in (True, False))
    print(f"p99: {ours * 1000:.1f} ms, oracle {oracle * 1000:.1f} ms, ratio {ours / oracle:.2f}")
    return 0
