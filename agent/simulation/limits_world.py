"""Sites with the real allowances and coordinators, which exchange their packed messages in virtual time.

Membership and the store of usage are modelled: sites notice a cut or its end after ``NOTICE_S``, and a recount reads
what the reachable sites have billed.
"""

import heapq
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC
from functools import partial
from itertools import count
from random import Random
from typing import Final

from agent.features.applications.logic.limits.allowance import WIRED, Allowance, Refusal, confirm
from agent.features.applications.logic.limits.coordinator import Coordinator, StoredUsage
from agent.features.applications.logic.limits.slots import WAIT_S_MAX, Waiter
from agent.features.applications.logic.limits.terms import DAILY, DAY_S, MONTHLY, find_period
from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.membership.coordinator_choice import Candidate, CoordinatorChoice
from agent.wire.limit_messages import Grants, Limit, LimitReport, LimitReports, ReportsRequest
from agent.wire.mesh_calls import CALLS, REPLIES, Done

START_S: Final = 1_801_353_600.0
"""2027-01-31 00:00 UTC, so that the month ends with the first day."""
NOTICE_S: Final = 15.0
RECOUNT_S: Final = 2.0
DELAY_S: Final = (0.005, 0.05)


@dataclass(slots=True)
class SimulatedRequest:
    """A request, and what has become of it."""

    application: str
    tokens: int
    held: int
    takes_s: float
    asked_at: float
    decided_at: float = NEVER
    """When it was admitted or refused."""
    refusal: Refusal | None = None

    @property
    def is_admitted(self) -> bool:
        """False also while it waits for a slot."""
        return self.decided_at < NEVER and self.refusal is None


class SimulatedSite:
    """What the gateway and the control process of one site keep."""

    def __init__(self, site: SiteId) -> None:
        self.id = site
        self.pace = WIRED
        self.clock_error_s = 0.0
        self.side = 0
        """Sites reach each other if this is equal."""
        self.noticed_side = 0
        self.allowances: dict[str, Allowance] = {}
        self.waiting: dict[Waiter, SimulatedRequest] = {}
        self.due_at: dict[str, float] = {}
        self.last: dict[str, LimitReport] = {}
        self.coordinator = Coordinator()
        self.billed: dict[tuple[str, int], tuple[int, int]] = {}
        """Requests and tokens by application and day."""
        self.sent_bytes = 0


class LimitsWorld:
    """A fleet whose first ``hubs`` sites are the best coordinators."""

    def __init__(
        self, limits: Mapping[str, Mapping[Limit, int]], sites: int, hubs: int = 1, loss: float = 0.0, seed: int = 0
    ) -> None:
        self.rng = Random(seed)  # noqa: S311 - a simulation
        self.now = 0.0
        self.limits = limits
        self.sites = [SimulatedSite(SiteId(self.rng.randbytes(32))) for _ in range(sites)]
        self.hubs = self.sites[:hubs]
        self.requests: Counter[str] = Counter()
        self.tokens: Counter[str] = Counter()
        """What was billed, and is thus the truth."""
        self.running: Counter[str] = Counter()
        self.most_running: Counter[str] = Counter()
        self.reports = 0
        self._loss = loss
        self._by_id = {site.id: site for site in self.sites}
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._order = count()
        self._coordinators: dict[int, dict[str, SimulatedSite]] = {}
        self._notice()

    def at(self, moment: float, action: Callable[[], object]) -> None:
        """Plan an action."""
        heapq.heappush(self._events, (max(moment, self.now), next(self._order), action))

    def run(self, for_s: float) -> None:
        """Let time pass."""
        until = self.now + for_s
        while self._events and self._events[0][0] <= until:
            self.now, _, action = heapq.heappop(self._events)
            action()
        self.now = until

    def ask(
        self, site: SimulatedSite, application: str, tokens: int = 0, held: int = 0, takes_s: float = 0.01
    ) -> SimulatedRequest:
        """Send a request, for which ``held`` tokens are held, and ``tokens`` are billed at its end."""
        request = SimulatedRequest(application, tokens, held, takes_s, self.now)
        verdict = self._open(site, application).admit(held, self.now)
        if isinstance(verdict, Waiter):
            site.waiting[verdict] = request
            self.at(self.now + WAIT_S_MAX, partial(self._time_out, site, verdict))
        else:
            self._decide(site, request, verdict)
        self._schedule(site, application)
        return request

    def _time_out(self, site: SimulatedSite, waiter: Waiter) -> None:
        if (request := site.waiting.get(waiter)) is not None:
            self._end_wait(site, waiter)
            self._schedule(site, request.application)

    def _end_wait(self, site: SimulatedSite, waiter: Waiter) -> None:
        request = site.waiting.pop(waiter)
        self._decide(site, request, site.allowances[request.application].end_wait(waiter, self.now))

    def _decide(self, site: SimulatedSite, request: SimulatedRequest, refusal: Refusal | None) -> None:
        request.decided_at = self.now
        request.refusal = refusal
        application, tokens = request.application, request.tokens
        allowance = site.allowances[application]

        def finish() -> None:
            self.running[application] -= 1
            if site.allowances.get(application) is not allowance:
                return  # the site has restarted
            allowance.finish(request.held, 1, tokens, self.now)
            self._schedule(site, application)
            self.requests[application] += 1
            self.tokens[application] += tokens
            key = (application, int(self._read_clock(site) // DAY_S))
            requests_before, tokens_before = site.billed.get(key, (0, 0))
            site.billed[key] = (requests_before + 1, tokens_before + tokens)

        if refusal is None:
            self.running[application] += 1
            self.most_running[application] = max(self.most_running[application], self.running[application])
            self.at(self.now + request.takes_s, finish)

    def set_limits(self, limits: Mapping[str, Mapping[Limit, int]]) -> None:
        """Change the catalog at all sites."""
        self.limits = limits
        for site in self.sites:
            for application, allowance in site.allowances.items():
                allowance.set_limits(limits[application], UTC, self.now)
                self._hurry(site, application)
        self._notice()

    def cut(self, sites: Iterable[SimulatedSite], side: int = 1) -> None:
        """Move sites to one side of a partition; side 0 ends it."""
        for site in sites:
            site.side = side
        self.at(self.now + NOTICE_S, self._notice)

    def restart(self, site: SimulatedSite) -> None:
        """Kill a site and start it again. It keeps its last reports and its usage."""
        site.allowances = {}
        site.waiting = {}
        site.coordinator = Coordinator()
        self._configure(site)
        for application, report in site.last.items():
            self._open(site, application).resume(report, self.now)
            self._schedule(site, application)

    def _notice(self) -> None:
        former = self._coordinators
        self._coordinators = {}
        for side, size in Counter(site.side for site in self.sites).items():
            candidates = [Candidate((site not in self.hubs,), site.id, site.side == side) for site in self.sites]
            choice = CoordinatorChoice(candidates, sees_half=2 * size >= len(self.sites))
            self._coordinators[side] = {name: self._by_id[choice.choose(name)] for name in self.limits}
        for site in self.sites:
            for application in site.last:
                if former[site.noticed_side][application] is not self._coordinators[site.side][application]:
                    self._hurry(site, application)
            site.noticed_side = site.side
            self._configure(site)

    def _configure(self, site: SimulatedSite) -> None:
        own = [name for name, coordinator in self._coordinators[site.noticed_side].items() if coordinator is site]
        site.coordinator.configure(self.limits, dict.fromkeys(self.limits, UTC), own)
        self._follow_coordinator(site)

    def _read_clock(self, site: SimulatedSite) -> float:
        return START_S + self.now + site.clock_error_s

    def _open(self, site: SimulatedSite, application: str) -> Allowance:
        if application not in site.allowances:
            allowance = Allowance(
                application, self.limits[application], UTC, self.now, self._read_clock(site), self.rng
            )
            allowance.pace = site.pace
            site.allowances[application] = allowance
        return site.allowances[application]

    def _hurry(self, site: SimulatedSite, application: str) -> None:
        self._open(site, application).hurry()
        self._schedule(site, application)

    def _schedule(self, site: SimulatedSite, application: str) -> None:
        allowance = self._open(site, application)
        while (waiter := allowance.next_waiter(self.now)) is not None:
            self._end_wait(site, waiter)
        due_at = max(self.now, allowance.wake_at())
        if due_at < site.due_at.get(application, NEVER):
            site.due_at[application] = due_at
            self.at(due_at, partial(self._wake, site, application))

    def _wake(self, site: SimulatedSite, application: str) -> None:
        if site.due_at.get(application) != self.now:
            return
        del site.due_at[application]
        allowance = self._open(site, application)
        if allowance.wake_at() <= self.now:
            site.last[application] = allowance.report(self.now)
            self.reports += 1
            coordinator = self._coordinators[site.noticed_side][application]
            self._send(site, coordinator, CALLS.pack(LimitReports((site.last[application],))), self._take_call)
        self._schedule(site, application)

    def _send(
        self,
        sender: SimulatedSite,
        receiver: SimulatedSite,
        data: bytes,
        take: Callable[[SimulatedSite, SimulatedSite, bytes], None],
    ) -> None:
        sender.sent_bytes += len(data)
        if sender.side == receiver.side and self.rng.random() >= self._loss:
            self.at(self.now + self.rng.uniform(*DELAY_S), partial(take, sender, receiver, data))

    def _take_call(self, sender: SimulatedSite, site: SimulatedSite, data: bytes) -> None:
        message = CALLS.unpack(data)
        if isinstance(message, ReportsRequest):
            site.sent_bytes += len(REPLIES.pack(Done()))
            for application in message.applications:
                self._open(site, application).recall_slots()
                self._hurry(site, application)
            return
        grants = site.coordinator.answer(sender.id, message, self.now, self._read_clock(site))
        self._send(site, sender, REPLIES.pack(grants), self._take_grants)
        self._follow_coordinator(site)

    def _take_grants(self, _: SimulatedSite, site: SimulatedSite, data: bytes) -> None:
        message: Grants = REPLIES.unpack(data)
        for grant in message.grants:
            report = site.last.get(grant.application)
            if report is not None and (report.run, report.number) == (grant.run, grant.number):
                site.last[grant.application] = confirm(report, grant)
            self._open(site, grant.application).take_grant(grant, self.now)
            self._schedule(site, grant.application)

    def _follow_coordinator(self, site: SimulatedSite) -> None:
        coordinator = site.coordinator
        for other, applications in sorted(coordinator.take_outdated().items()):
            for application in sorted(applications):
                self._send(site, self._by_id[other], CALLS.pack(ReportsRequest((application,))), self._take_call)
        asked = [self._by_id[other] for other in sorted(coordinator.sites_to_recount)]
        if coordinator.needs_full_recount:
            asked = self.sites
        coordinator.needs_full_recount = False
        coordinator.sites_to_recount = set()
        if asked:
            self.at(self.now + RECOUNT_S, partial(self._recount, site, asked))

    def _recount(self, site: SimulatedSite, asked: list[SimulatedSite]) -> None:
        wall_s = self._read_clock(site)
        for quotas in (DAILY, MONTHLY):
            if not any(limit in quotas for _, limit, _ in site.coordinator.own_quotas):
                continue
            period_of = partial(find_period, min(quotas), zone=UTC)
            stored = [
                StoredUsage(application, other.id, *figures)
                for other in asked
                if other.side == site.side
                for (application, day), figures in other.billed.items()
                if period_of(day * DAY_S) == period_of(wall_s)
            ]
            site.coordinator.take_recount(quotas, UTC, stored, self.now, wall_s)
        self._follow_coordinator(site)
        missing = [other for other in asked if other.side != site.side]
        if missing:
            self.at(self.now + NOTICE_S, partial(self._recount, site, missing))
