"""Admission control: limits the queue by waiting time, not by length, for each application.

The expected wait follows from the admitted work: each request counts with its model's mean run time for its size
until it is answered, and ``serving.fair_queue`` decides the order. A request that could not finish before its deadline
is refused at once, with the time after which to retry. One that would only wait longer than ``queue_max_s`` is
tried at another site first, and waits here if no site takes it.

A request that has to wait also needs a safety margin before its deadline, which grows with the variation of the
run times. Without it, an overloaded site would admit requests that just fit, and every slow run would make some
of them time out after they have used a runner.

The work of one application counts against another only as far as it runs earlier. So an application that sends
more than its share is refused first, and one with no waiting requests is always admitted.
"""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from math import sqrt

from agent.foundation.errors import Busy
from agent.foundation.read_only_dataclass import read_only
from agent.logic.serving.fair_queue import (
    APPLICATIONS_MAX,
    DEFAULT_WEIGHT,
    PRIORITY_WEIGHTS,
    Priority,
    QueueTurn,
    flow_requests_max,
)
from agent.logic.serving.run_times import RunTimes
from agent.logic.serving.tenants import Tenants, has_room

SERVICE_US_UNKNOWN = 10_000
"""Run time assumed for a model that has not run yet, microseconds."""
MARGIN_DEVIATIONS = 4
"""Margin for one run, in mean deviations of its time, as in TCP's retransmission timer (RFC 6298)."""
RETRY_AFTER_S_MIN = 0.05
OTHERS = "others"
"""Common name of the applications that have no queue or metrics of their own."""


class QueueTooLong(Busy):
    """The wait exceeds ``queue_max_s`` but not the request's deadline."""


@read_only
class Ticket:
    """An admitted request; pass it to ``release`` when the request ends."""

    key: bytes
    application: str
    """The tenant whose queue it is in, or ``OTHERS``."""
    turn: QueueTurn
    is_alone: bool = False
    """True if no other request was admitted at the time."""
    size: int = 0
    """See ``run_times.size_class``."""


@dataclass(slots=True)
class _Share:
    """The admitted work of one application."""

    number: int
    weight: int
    salt: bytes
    requests: list[int] = field(default_factory=lambda: [0] * len(PRIORITY_WEIGHTS))
    """By priority."""
    work_us: list[int] = field(default_factory=lambda: [0] * len(PRIORITY_WEIGHTS))
    """By priority."""
    in_flight: int = 0
    total_us: int = 0

    def ahead_us(self, priority: Priority) -> float:
        """Return the application's own work that runs before a new request of ``priority``."""
        mine = self.work_us[priority]
        if mine == self.total_us:
            return mine
        each = mine / PRIORITY_WEIGHTS[priority]
        return sum(map(min, self.work_us, (each * part for part in PRIORITY_WEIGHTS)))


class Admission:
    """Admitted work of one site, and the measured run time of each model."""

    def __init__(self, *, queue_max_s: float, waiting_max: int, tenants: Tenants | None = None) -> None:
        """Limit the wait to ``queue_max_s`` seconds and the admitted requests to ``waiting_max``."""
        self.queue_max_s = queue_max_s
        self._waiting_max = waiting_max
        self._flow_max = flow_requests_max(waiting_max)
        self._work_us = 0
        self._in_flight = 0
        self._by_model: defaultdict[bytes, int] = defaultdict(int)
        self._tenants = tenants or Tenants(b"")
        self.keeps_runners = False
        """Whether no application may take all runners; see ``application_requests_max``."""
        self._shares: dict[str, _Share] = {}
        self._others = _Share(APPLICATIONS_MAX, DEFAULT_WEIGHT, b"")
        self._longest_us = 0
        """The cost of the longest admitted request; less once a longer one has ended."""
        self.run_times: dict[bytes, RunTimes] = {}

    def follow_tenants(self) -> None:
        """Use the present weights for further requests; requests that are already admitted keep theirs."""
        for tenant, share in self._shares.items():
            share.weight = self._tenants.find_weight(tenant)
            self._tenants.note(tenant)

    @property
    def has_shares(self) -> bool:
        """See ``Tenants.has_shares``."""
        return self._tenants.has_shares

    @property
    def in_flight(self) -> int:
        """Number of admitted requests without an answer."""
        return self._in_flight

    def take_demand(self) -> Mapping[bytes, int]:
        """Return the unanswered requests of each model that has had any since the last call."""
        found = self._by_model
        self._by_model = defaultdict(int, {key: count for key, count in found.items() if count})
        return found

    def wait_s(self, runners: int) -> float:
        """Return how long all admitted work takes, seconds, with ``runners`` in parallel."""
        if 1 < runners <= self._in_flight:  # one long request holds up only one runner
            return min(self._work_us / runners, (self._work_us - self._longest_us) / (runners - 1)) / 1e6
        return self._work_us / max(runners, 1) / 1e6

    def service_us(self, key: bytes, size: int = 0) -> int:
        """Mean run time of a model for requests of a size class, microseconds."""
        return self.run_times[key].expected_us(size)[0] if key in self.run_times else SERVICE_US_UNKNOWN

    def known_services(self, now_s: float = 0.0) -> dict[bytes, int]:
        """Return the run times to announce for the models that have run, microseconds."""
        is_idle = not self._in_flight
        return {key: times.announced_us(now_s, is_idle=is_idle) for key, times in self.run_times.items()}

    def seed(self, key: bytes, service_us: int) -> None:
        """Set the run time from the warm-up; the first real run replaces it."""
        if service_us > 0 and key not in self.run_times:
            self.run_times[key] = RunTimes(service_us)

    def forget(self, keys: set[bytes]) -> None:
        """Drop run times of all models except ``keys``."""
        self.run_times = {key: times for key, times in self.run_times.items() if key in keys}

    def admit(
        self,
        key: bytes,
        tenant: str,
        priority: Priority,
        *,
        runners: int,
        left_s: float,
        is_patient: bool = False,
        service_us: int | None = None,
        size: int = 0,
        application: str = "",
    ) -> Ticket:
        """Admit a request of the class ``size`` that has ``left_s`` seconds until its deadline.

        ``service_us``: its expected run time, if the caller estimates it. ``left_s`` must then allow for errors.

        ``application``: ``site NAME`` if that site has forwarded it.

        With ``is_patient`` it may wait until the deadline, otherwise for ``queue_max_s`` at most.

        Even the first in the queue waits for one of the ``runners`` to finish. That time counts against the
        deadline, but not against ``queue_max_s``: otherwise long runs would keep others out for ever.

        Raises:
            QueueTooLong: only a request with ``is_patient`` may wait that long.
            Busy: the wait is too long; ``retry_after_s`` says when to try again.
        """
        name = self._tenants.find_queue(application, tenant)
        share = self._shares.get(name)
        if share is None:
            name, share = self._share(name)
        deviation_us = 0.0
        if service_us is None:
            times = self.run_times.get(key)
            service_us, deviation_us = (SERVICE_US_UNKNOWN, 0.0) if times is None else times.expected_us(size)
        if self._in_flight and not self._has_ample_room(left_s, service_us):
            self._check_wait(
                name, share, priority, max(runners, 1), left_s, service_us, deviation_us, is_patient=is_patient
            )
        self._count(share, priority, 1, service_us)
        self._by_model[key] += 1
        self._longest_us = max(self._longest_us, service_us)
        salt = share.salt if name == tenant and share.salt else self._tenants.make_salt(tenant)
        turn = QueueTurn(share.number, share.weight, priority, service_us, salt, self._tenants.are_several)
        return Ticket(key, name, turn, self._in_flight == 1, size)

    def _has_ample_room(self, left_s: float, service_us: int) -> bool:
        """Whether ``_check_wait`` would pass even if all admitted work ran first, on one runner.

        No wait is longer than that work, and no margin is longer than the wait.
        """
        work_s = self._work_us / 1e6
        is_short = work_s <= self.queue_max_s and 2 * work_s + service_us / 1e6 < left_s
        return is_short and self._in_flight < self._flow_max

    def _check_wait(
        self,
        name: str,
        share: _Share,
        priority: Priority,
        runners: int,
        left_s: float,
        service_us: int,
        deviation_us: float,
        *,
        is_patient: bool,
    ) -> None:
        """Raise as ``admit`` does, for a request that finds others admitted."""
        wait_s = rest_s = 0.0
        if self._in_flight >= runners and not self._has_kept_runner(share, runners):
            wait_s = self._ahead_us(share, priority) / runners / 1e6
            if self.keeps_runners and self._tenants.are_several:  # its own requests cannot use the kept ones
                wait_s = max(wait_s, share.ahead_us(priority) / flow_requests_max(runners) / 1e6)
            rest_s = self._work_us / self._in_flight / (runners + 1) / 1e6
            if runners > 1:  # one long request holds up only one runner
                others_s = (self._work_us - self._longest_us) / (runners - 1) / 1e6
                wait_s, rest_s = min(wait_s, others_s), min(rest_s, others_s)
        spare_s = left_s - service_us / 1e6 - _margin_s(wait_s, service_us, deviation_us)
        # Each waiting request holds a connection, of which other applications need some too.
        held = share.in_flight if self._tenants.are_several else share.requests[priority]
        is_full = held >= self._flow_max
        if self._in_flight >= self._waiting_max:
            is_full = not has_room(self._in_flight, share.in_flight, self._waiting_max)
        is_late = max(wait_s, rest_s) > spare_s
        if is_full or is_late or (wait_s > self.queue_max_s and not is_patient):
            limit_s = spare_s if is_late else self.queue_max_s
            raise (Busy if is_full or is_late else QueueTooLong)(
                "the site is busy",
                why=f"{held} requests of {name} wait or run already"
                if is_full
                else f"a request would wait {max(wait_s, rest_s):.2f} s, the limit is {max(limit_s, 0.0):.2f} s",
                mend="try again later",
                retry_after_s=max(wait_s - min(self.queue_max_s, limit_s) / 2, RETRY_AFTER_S_MIN),
            )

    def release(self, ticket: Ticket, run_us: int | None = None, now_s: float = 0.0) -> None:
        """Remove a finished request; ``run_us`` is its measured run time if the model ran."""
        turn = ticket.turn
        share = self._others if ticket.application == OTHERS else self._shares[ticket.application]
        self._count(share, turn.priority, -1, -turn.cost_us)
        self._by_model[ticket.key] -= 1
        if turn.cost_us >= self._longest_us:
            self._longest_us = 0
        if run_us:
            if ticket.key not in self.run_times:
                self.run_times[ticket.key] = RunTimes(SERVICE_US_UNKNOWN)
            self.run_times[ticket.key].add(ticket.size, run_us, now_s, is_alone=ticket.is_alone)

    def _ahead_us(self, share: _Share, priority: Priority) -> float:
        """Return the work that runs before a new request.

        While the application's own work runs, each other application gets at most its share beside it.
        """
        own_us = share.ahead_us(priority)
        ahead_us = own_us
        if share.in_flight == self._in_flight:
            return ahead_us
        for other in (*self._shares.values(), self._others):
            if other is not share and other.in_flight:
                ahead_us += min(other.total_us, own_us * other.weight / share.weight)
        return ahead_us

    def _has_kept_runner(self, share: _Share, runners: int) -> bool:
        """Whether a runner is free for this application, although requests of others wait."""
        if not self.keeps_runners or share.in_flight >= flow_requests_max(runners):
            return False
        most = application_requests_max(runners, flow_requests_max(runners))
        return sum(min(other.in_flight, most) for other in (*self._shares.values(), self._others)) < runners

    def _share(self, tenant: str) -> tuple[str, _Share]:
        """Return the name and share under which a tenant without a share is counted."""
        if len(self._shares) >= APPLICATIONS_MAX:
            self._shares = {name: other for name, other in self._shares.items() if other.in_flight}
        if tenant == OTHERS or (len(self._shares) >= APPLICATIONS_MAX and self._tenants.is_unknown(tenant)):
            return OTHERS, self._others
        self._tenants.note(tenant)
        salt = self._tenants.make_salt(tenant)
        share = _Share(int.from_bytes(salt[:8]), self._tenants.find_weight(tenant), salt)
        self._shares[tenant] = share
        return tenant, share

    def _count(self, share: _Share, priority: Priority, requests: int, work_us: int) -> None:
        share.requests[priority] += requests
        share.work_us[priority] += work_us
        share.in_flight += requests
        share.total_us += work_us
        self._in_flight += requests
        self._work_us += work_us


def _margin_s(wait_s: float, service_us: int, deviation_us: float) -> float:
    """Return how much later than expected a request may end.

    The deviations of successive runs add up by the square root of their number. The margin is at most the wait itself,
    so that a model whose inputs vary widely in size still has a queue.
    """
    if not deviation_us:
        return 0.0
    runs = 1 + wait_s * 1e6 / service_us
    return min(MARGIN_DEVIATIONS * deviation_us * sqrt(runs) / 1e6, wait_s)


def application_requests_max(places: int, flow_max: int) -> int:
    """Return how many places one of several applications may hold: its other priorities get half of the reserve."""
    return flow_max + max(0, places - flow_max) // 2
