"""Lets the committee of a long job follow the fleet; the aggregator does this whenever it has read the register.

Who seems alive only decides which change is proposed. The change itself needs a majority of the old and of the new
committee (``committee_repair``).
"""

from functools import partial

from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.election.committee_selection import next_committee
from agent.logic.federation.committee_repair import READ_TIMEOUT_S, CommitteeChange
from agent.logic.federation.state.effect_queue import JobEnv, seats_of
from agent.logic.federation.state.job_register import Register
from agent.logic.federation.state.job_register_transitions import JobValue
from agent.wire.mesh_calls import Read, ReadReply, Reply

LONG_JOB_S = 600.0
"""A shorter job is over before a better committee pays for copying its parameters. Standing jobs are always long."""
LOST_S = 3 * 86_400.0
"""A member that is offline for longer than a weekend is replaced."""
STEADY_S = 10.0
"""A change must be due for this long: a site that has just started sees only a part of the fleet."""
UNFIT_S = 90.0
"""For this long a site is passed over after it has not answered, or could not vote: longer than between two looks."""


class CommitteeUpkeep:
    """The changes that one aggregator makes to its committee unasked."""

    def __init__(self, env: JobEnv, register: Register, change: CommitteeChange, now: float) -> None:
        self._job, self._me, self._outbox, self._context = env
        self._register = register
        self._change = change
        self._long_at = now if self._job.repeat else now + LONG_JOB_S
        self._absent_since: dict[SiteId, float] = {}
        self._unfit_until: dict[SiteId, float] = {}
        self._planned: tuple[SiteId, ...] = ()
        self._can_vote: set[SiteId] = set()
        self._due_at = self._look_at = NEVER

    def look_soon(self, now: float) -> None:
        """The register or the fleet may have changed. A look goes through all sites, so events share one."""
        if now >= self._long_at:
            self._look_at = min(self._look_at, now + 1.0)

    def wake_at(self) -> float:
        """When the next look is due."""
        return self._look_at

    def woke(self, value: JobValue | None, now: float, *, is_aggregator: bool) -> None:
        """Plan a change, or make the one that was planned."""
        if now < self._look_at:
            return
        self._look_at = NEVER
        members = self._register.members
        alive = self._context.alive()
        self._absent_since = {site: self._absent_since.get(site, now) for site in members if site not in alive}
        if value is None or not is_aggregator or (wanted := self._wanted(value, now)) == members:
            self._planned = ()
            return
        newcomers = set(wanted) - set(members)
        if wanted != self._planned:
            self._planned = wanted
            self._due_at = now + STEADY_S
            self._can_vote = {self._me}
            for site in sorted(newcomers - {self._me}):
                self._outbox.ask(site, Read(self._job.id), READ_TIMEOUT_S, partial(self._answered, site))
        if now < self._due_at:
            self._look_at = self._due_at
            return
        self._planned = ()
        if newcomers <= self._can_vote:
            self._change.move_to(wanted, value, now)

    def _answered(self, site: SiteId, reply: Reply | None, now: float) -> None:
        if isinstance(reply, ReadReply):
            self._can_vote.add(site)
        else:
            self._unfit_until[site] = now + UNFIT_S

    def _wanted(self, value: JobValue, now: float) -> tuple[SiteId, ...]:
        members = self._register.members
        context = self._context
        self._unfit_until = {site: until for site, until in self._unfit_until.items() if until > now}
        unfit = {*self._unfit_until, *([self._me] if self._register.barred_because else [])}
        staying = {site for site in members if now - self._absent_since.get(site, now) < LOST_S}
        usable = staying | (set(context.alive()) - unfit)
        seats = [seat for seat in seats_of(self._job, context) if seat.site in usable]
        may_resize = not any(seat.is_outdated for seat in context.seats())
        return next_committee(self._job.id, members, seats, may_resize=may_resize, is_recovered=value.recoveries > 0)
