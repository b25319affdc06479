"""Sends requests through sites that fail in every way, and has the gateway's ``choose`` decide each step.

Sites have jurisdictions, and requests have residency labels, deadlines, idempotency keys and perhaps a fallback. The
world only records what happens; ``find_violations`` judges it.
"""

import heapq
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from random import Random

from agent.foundation.errors import AtollError, Unreachable
from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.routing.decisions.attempt_log import (
    Attempt,
    AttemptLog,
    Deliver,
    Fail,
    Forward,
    GiveUp,
    ModelPlan,
    RunHere,
    Start,
    TryModel,
    Verdict,
)
from agent.logic.routing.decisions.bookkeeping import record
from agent.logic.routing.decisions.choose import choose
from agent.logic.routing.site_eligibility import RoutingRequest
from agent.logic.serving.error_responses import OK, SERVER_ERROR, UNAVAILABLE, deadline_exceeded, status_of
from agent.logic.serving.request_endings import Ending, ending_of
from agent.simulation.simulated_site import SimulatedRequest, SimulatedSite
from agent.wire.gateway_control_messages import KnownModel, LocalModel, RemoteSite, ViewChange, model_key
from agent.wire.membership_records import Served

PLACES = ("DE", "FR", "US")
MODELS = tuple(KnownModel(model_key(name, "1"), name, "1", is_default=True, residency=()) for name in ("main", "spare"))
SERVICE_S = 0.02
FAULTS = ("hang", "error", "full", "unreachable", "broken", "slow", "worker lost")
"""What a site does with the requests that it gets while it is faulty."""


@dataclass(frozen=True, slots=True)
class RequestScenario:
    """Settings of a simulation."""

    seed: int
    sites: int = 8
    requests: int = 300
    faulty_share: float = 0.4


@dataclass(slots=True)
class RequestTrace:
    """What has happened to one request."""

    request: SimulatedRequest
    reached: list[str] = field(default_factory=list)
    """The jurisdiction of each site that has got it."""
    runs: int = 0
    """How often a model has begun with it."""
    endings: list[tuple[float, int]] = field(default_factory=list)
    """When its caller has got a result, and the status."""


@dataclass(slots=True, eq=False)
class _Loop:
    """What ``gateway.requests.attempt_loop`` keeps."""

    home: int
    request: SimulatedRequest
    log: AttemptLog
    journey: RequestTrace
    on_end: Callable[[int, object], None]
    """Takes the status and the result."""
    is_over: bool = False
    inner: dict[Attempt, "_Loop"] = field(default_factory=dict)
    looks: int = 0
    """Numbers the timers, so that only the latest one counts."""


class RequestWorld:
    """Event-driven simulation of the attempts at requests."""

    def __init__(self, plan: RequestScenario) -> None:
        self._plan = plan
        rng = self._rng = Random(plan.seed)  # noqa: S311 - reproducible on purpose
        self._places = [rng.choice(PLACES) for _ in range(plan.sites)]
        self._models = [[model for model in MODELS if rng.random() < 0.6] for _ in range(plan.sites)]  # noqa: PLR2004
        self._faults = [""] * plan.sites
        remotes = [self._remote(index) for index in range(plan.sites)]
        self._sites = [SimulatedSite(self._view(index, remotes), Random(rng.random())) for index in range(plan.sites)]  # noqa: S311
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._pushed = 0
        self._now = 0.0

    def _remote(self, index: int) -> RemoteSite:
        served = tuple(sorted((Served(model.key, round(SERVICE_S * 1e6)) for model in self._models[index]), key=_key))
        site = SiteId(bytes([index]) * 32), f"s{index}", "", "edge", self._places[index], "host", 1
        return RemoteSite(*site, "alive", False, self._rng.uniform(1, 40), 0.0, served)

    def _view(self, index: int, remotes: list[RemoteSite]) -> ViewChange:
        own = remotes[index]
        local = tuple(
            LocalModel(model.key, model.name, "1", True, "", (), "{}", round(SERVICE_S * 1e6))
            for model in self._models[index]
        )
        others = tuple(remote for remote in remotes if remote is not own)
        return ViewChange(own.site, own.name, own.jurisdiction, False, local=local, known=MODELS, sites=others)

    def run(self) -> list[RequestTrace]:
        """Return what has happened to each request, when nothing is left to happen."""
        rng, journeys, at = self._rng, [], 0.0
        for number in range(self._plan.requests):
            at += rng.expovariate(5)
            if number % 20 == 0:
                self._push(at, self._change_faults)
            residency = tuple(rng.sample(PLACES, rng.randrange(3)))
            key = str(number) if rng.random() < 0.2 else None  # noqa: PLR2004
            request = SimulatedRequest(RoutingRequest(MODELS[0], residency), at + rng.choice((0.5, 5, 60)), key)
            journeys.append(RequestTrace(request))
            self._push(at, partial(self._arrive, rng.randrange(self._plan.sites), journeys[-1]))
        while self._events:
            self._now, _, happen = heapq.heappop(self._events)
            happen()
        return journeys

    def _push(self, at: float, happen: Callable[[], None]) -> None:
        self._pushed += 1
        heapq.heappush(self._events, (at, self._pushed, happen))

    def _change_faults(self) -> None:
        rng = self._rng
        self._faults = [rng.choice(FAULTS) if rng.random() < self._plan.faulty_share else "" for _ in self._faults]

    def _arrive(self, home: int, journey: RequestTrace) -> None:
        request = journey.request
        fallbacks = (replace(request.routing, model=MODELS[1]),) * self._rng.randrange(2)
        log = AttemptLog(ModelPlan(fallbacks))
        self._advance(_Loop(home, request, log, journey, lambda status, _: journey.endings.append((self._now, status))))

    # --- the loop ----------------------------------------------------------------------------------
    def _advance(self, loop: _Loop, look: int | None = None) -> None:
        if loop.is_over or look not in (None, loop.looks):
            return
        site = self._sites[loop.home]
        step = choose(loop.request, loop.log, site, self._now)
        loop.log.chosen_at = self._now
        loop.looks += 1
        if isinstance(step, Deliver | Fail):
            self._cancel(loop)
            if isinstance(step, Fail):
                loop.on_end(status_of(step.error), step.error)
            else:
                loop.on_end(step.winner.status, step.winner.result)
            return
        if step.stops is not None:
            self._stop(loop, step.stops)
        if step.look_at < NEVER:
            self._push(max(step.look_at, self._now + 0.001), partial(self._advance, loop, loop.looks))
        if isinstance(step, Start):
            self._push(self._now, partial(self._perform, loop, record(loop.request, loop.log, site, step, self._now)))

    def _cancel(self, loop: _Loop) -> None:
        loop.is_over = True
        for attempt in loop.log.attempts:
            self._stop(loop, attempt)

    def _stop(self, loop: _Loop, attempt: Attempt) -> None:
        if attempt.verdict is None:
            self._note_end(loop, attempt, Verdict.CANCELLED, Ending.STOPPED)
            if attempt in loop.inner:
                self._cancel(loop.inner[attempt])

    def _end(self, loop: _Loop, attempt: Attempt, verdict: Verdict, status: int, result: object = None) -> None:
        if attempt.verdict is None:
            attempt.status, attempt.result = status, result
            self._note_end(loop, attempt, verdict, ending_of(status))
            self._advance(loop)

    def _note_end(self, loop: _Loop, attempt: Attempt, verdict: Verdict, ending: Ending) -> None:
        attempt.verdict = verdict
        if attempt.health is not None:
            self._sites[loop.home].router.latency.health.end(attempt.health, ending, self._now)

    # --- the attempts ------------------------------------------------------------------------------
    def _perform(self, loop: _Loop, attempt: Attempt) -> None:
        target = attempt.target
        if attempt.verdict is not None:
            return
        if isinstance(target, TryModel):
            request = replace(loop.request, routing=target.routing, deadline=target.deadline)
            inner = _Loop(loop.home, request, AttemptLog(), loop.journey, partial(self._end_model, loop, attempt))
            loop.inner[attempt] = inner
            self._advance(inner)
        elif isinstance(target, GiveUp):
            self._end_model(loop, attempt, UNAVAILABLE, target.result)
        elif isinstance(target, RunHere | Forward):
            self._ask_site(loop, attempt, loop.home if isinstance(target, RunHere) else target.site.site[0])

    def _end_model(self, loop: _Loop, attempt: Attempt, status: int, result: object) -> None:
        self._end(loop, attempt, Verdict.ANSWERED if status == OK else Verdict.FAILED, status, result)

    def _ask_site(self, loop: _Loop, attempt: Attempt, index: int) -> None:
        request, fault = loop.request, self._faults[index]
        host = SiteId(bytes([index]) * 32), request.routing.model.key
        health = self._sites[loop.home].router.latency.health
        attempt.health = health.begin(host, request.application, self._now, attempt.earlier)
        took_s, verdict, status, error = self._react(fault, is_here=index == loop.home)
        if verdict is not Verdict.UNREACHED:
            loop.journey.reached.append(self._places[index])
        has_run = verdict not in (Verdict.UNREACHED, Verdict.DECLINED, Verdict.BUSY)
        loop.journey.runs += has_run
        if has_run and error is not None and request.idempotency_key is not None:  # as the gateway's senders do
            verdict, error = Verdict.FATAL, AtollError("it may have run")
        elif verdict is Verdict.WORKER_LOST and isinstance(attempt.target, RunHere) and attempt.target.is_last_worker:
            verdict, error = Verdict.FATAL, AtollError("a second worker has stopped")
        if self._now + took_s > request.deadline:
            error = deadline_exceeded()
            took_s, verdict, status = max(request.deadline - self._now, 0.0), Verdict.FATAL, status_of(error)
        self._push(self._now + took_s, partial(self._end, loop, attempt, verdict, status, error))

    def _react(self, fault: str, *, is_here: bool) -> tuple[float, Verdict, int, AtollError | None]:
        """Return how long a site takes, and how its attempt ends."""
        took_s = SERVICE_S * self._rng.uniform(0.5, 2)
        gone = Unreachable(f"the site's fault is {fault!r}")
        if fault == "error":
            return took_s, Verdict.FAILED, SERVER_ERROR, None
        if fault == "full":
            return 0.001, Verdict.BUSY if is_here else Verdict.DECLINED, UNAVAILABLE, gone
        if fault in ("unreachable", "broken") and not is_here:
            return took_s, Verdict.UNREACHED if fault == "unreachable" else Verdict.BROKEN, UNAVAILABLE, gone
        if fault == "worker lost" and is_here:
            return took_s, Verdict.WORKER_LOST, UNAVAILABLE, gone
        return {"hang": NEVER, "slow": 100 * took_s}.get(fault, took_s), Verdict.ANSWERED, OK, None


def _key(served: Served) -> bytes:
    return served.key


def find_violations(journeys: list[RequestTrace]) -> Iterator[str]:
    """Yield each way in which a request has broken a promise."""
    for number, journey in enumerate(journeys):
        request = journey.request
        if len(journey.endings) != 1:
            yield f"request {number} has ended {len(journey.endings)} times"
        elif journey.endings[0][0] > request.deadline + 0.01:
            yield f"request {number} has outlived its deadline"
        if request.routing.residency and not set(journey.reached) <= set(request.routing.residency):
            yield f"request {number} for {request.routing.residency} has reached {journey.reached}"
        if request.idempotency_key is not None and journey.runs > 1:
            yield f"request {number} has run {journey.runs} times despite its idempotency key"


def add_arguments(parser: ArgumentParser) -> None:
    """Add the options of ``python -m agent.simulation requests``."""
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--sites", type=int, default=8, choices=range(2, 257), metavar="2..256")
    parser.add_argument("--requests", type=int, default=2000)


def run(args: Namespace) -> int:
    """Print how many requests were answered, and each violation; return 1 if there is one."""
    journeys = RequestWorld(RequestScenario(args.seed, args.sites, args.requests)).run()
    answered = sum(status == OK for journey in journeys for _, status in journey.endings)
    violations = list(find_violations(journeys))
    print(f"{answered} of {len(journeys)} requests were answered; {len(violations)} violations", *violations, sep="\n")
    return int(bool(violations))
