"""Lets the operator change a job's committee."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from aiohttp import web

from agent.daemon.api.interim_responses import keeping_client_waiting
from agent.daemon.api.json_bodies import answer, read_object
from agent.daemon.core.output_filtering import is_outside
from agent.daemon.core.site_names import name_of
from agent.daemon.core.state_machine_driver import Driver
from agent.daemon.jobs.observation import observe
from agent.drivers.database.audit_log import AuditLog
from agent.drivers.system.clock import wall_s
from agent.drivers.system.link_timeouts import link_timeout
from agent.foundation.errors import Busy, NotFound, Refused, UsageError
from agent.foundation.ids import SiteId
from agent.logic.audit.hash_chain import Decision
from agent.logic.election.unique_ballots import quorum_of
from agent.logic.federation.job_state_machine import JobMachine
from agent.logic.federation.state.events import Observed, RecoverRegister, ReplaceMember
from agent.logic.site.site_events_and_effects import JobEventReceived
from agent.wire.answers.jobs import Committee, RecoveredJob

MEMBERS_MAX = 5
NAME_CHARS_MAX = 64

CHANGE_TIMEOUT_S = 20.0
"""A change needs six round trips and the transfer of the parameters; after that the operator may
retry."""
ANEW = "no site had the job's parameters, so its training begins anew"
SECOND_SUM = (
    "if the job has gone back to parameters for which its sites were in a secure aggregation, it fails, because a"
    " second sum could be subtracted from the first; then submit it again"
)


class AdminCommittees:
    """Changes which sites hold the registers of jobs."""

    def __init__(
        self,
        driver: Driver,
        audit: AuditLog,
        barred: Callable[[JobMachine], Awaitable[set[SiteId]]],
        ended_at: Callable[[JobMachine], Awaitable[list[str]]],
    ) -> None:
        """``barred`` finds the members that run but cannot vote, such as restored ones.

        ``ended_at`` names the sites at which the job is over.
        """
        self._driver, self._audit, self._barred, self._ended_at = driver, audit, barred, ended_at

    async def replace(self, job: str, gone: str, by: str) -> Committee:
        """Replace ``gone`` in the job's committee with ``by`` (empty: the best living site).

        Raises:
            NotFound: no such job, or no such site.
            Refused: the job is over, unclaimed or without a majority, ``gone`` is no member, ``by`` is or may hold
                nothing.
            Busy: it is not done yet; it goes on.
        """
        machine = await self._running(job)
        old = self._member(machine, gone)
        if old is None and gone and by and self._member(machine, by) is not None:
            return self._committee(machine)  # a repeated command
        if old is None:
            raise Refused(f"{gone} is not in the committee of {job}", why=f"which is {', '.join(self._names(machine))}")
        if not machine.register.voters().have(await self._voting(machine)):
            raise Refused("most of the committee can no longer vote", mend=f"use atoll job recover {job}")
        new = self._substitute(machine, old, by)
        self._driver.feed(JobEventReceived(machine.job.id, ReplaceMember(old, new)))
        await self._until(
            machine, lambda: old not in machine.committee, f"{gone} is not replaced yet; this agent goes on trying"
        )
        return self._committee(machine)

    async def _voting(self, machine: JobMachine) -> list[SiteId]:
        """The holders that vote or may come back. With a majority of them ``replace`` applies, else ``recover``."""
        barred, identities = await self._barred(machine), self._driver.site.identities
        return [member for member in machine.holders if member not in barred and not identities.is_gone(member)]

    def _substitute(self, machine: JobMachine, old: SiteId, by: str) -> SiteId:
        site_jobs = self._driver.site.site_jobs
        if not by:
            found = site_jobs.substitute(machine.job, machine.committee, old)
            if found is None:
                raise Refused("no living site may take the place", mend="start or admit one")
            return found
        new = self._site(by)
        if new in machine.committee:
            raise Refused(f"{by} is in the committee already", mend="name another site")
        self._require_allowed(machine, new, by)
        return new

    async def recover(self, job: str, members: tuple[str, ...]) -> RecoveredJob:
        """Move the job's register to ``members`` after most of its committee was lost for good.

        Raises:
            NotFound: no such job, or no such site.
            Refused: the job is over at some site, a majority is left, or a member that is left out is not revoked.
            Busy: it is not done yet.
        """
        machine = await self._running(job, is_claimed=False)
        site, new = self._driver.site, tuple(self._site(name) for name in members)
        if len(set(new)) != len(new):
            raise Refused("a site is named twice", mend="each member has one vote")
        for site_id, name in zip(new, members, strict=True):
            self._require_allowed(machine, site_id, name)
        left, present = await self._voting(machine), machine.holders
        if spared := [name_of(site, site_id) for site_id in left if site_id not in new]:
            raise Refused(
                f"{', '.join(spared)} of the committee could come back and decide otherwise",
                why="committee members that are left out must be revoked first, so that nobody listens to them",
                mend="revoke it with atoll site revoke, or name it too",
            )
        if machine.register.voters().have(left):
            raise Refused("a majority of the committee is left", mend="use atoll job replace for one that is gone")
        self._check_barred(machine, {member for member in present if member not in left}, new)
        if ended_at := await self._ended_at(machine):
            raise Refused(
                f"{job} is over",
                why=f"{ended_at[0]} knows its end, and a takeover would train it a second time",
                mend=f"keep {ended_at[0]} running until atoll job list shows the end here too",
            )
        names = ", ".join(members)
        lost = ", ".join(name_of(site, site_id) for site_id in present if site_id not in left)
        text = f"register taken over by the operator; committee: {names}; lost: {lost}"
        before = 0 if machine.value is None else machine.value.recoveries
        had_rounds = machine.value is not None and machine.value.round > 0
        decision = Decision("other", job, site.me, (), 0, text[:200])
        await self._audit.write(decision, int(wall_s() * 1000))
        self._driver.feed(JobEventReceived(machine.job.id, RecoverRegister(tuple(left), new)))
        await self._until(
            machine,
            lambda: machine.is_over or (machine.value is not None and machine.value.recoveries > before),
            "the job is not taken over yet",
        )
        value = machine.value
        if value is None or value.recoveries <= before:
            raise Refused(f"{job} is over", why="this site has just learned its end", mend=f"see atoll job show {job}")
        found = RecoveredJob(committee=self._names(machine), epoch=value.epoch, round=value.round)
        warnings = [ANEW] * (had_rounds and not value.round) + [SECOND_SUM] * machine.job.privacy.secure_sum
        if warnings:
            found.warning = "; ".join(warnings)
        return found

    def _check_barred(self, machine: JobMachine, lost: set[SiteId], new: tuple[SiteId, ...]) -> None:
        """Refuse a recovery that needs the votes of ``lost`` members, or competes with a restored member's own."""
        site = self._driver.site
        barred = {member for member in lost if not site.identities.is_gone(member)}
        barred -= {site.me} if machine.register.may_rejoin else set()
        is_only_member = len(machine.committee) == 1 and machine.committee[0] in barred
        if is_only_member or len(set(new) - barred) < quorum_of(len(new)):
            raise Refused(
                f"{', '.join(sorted(name_of(site, member) for member in barred))} cannot vote",
                mend=(
                    "run this command at a restored site, and name no other site that cannot vote. Revoke a site"
                    " that has a duplicate identity, and upgrade one that runs an older Atoll"
                ),
            )

    async def _until(self, machine: JobMachine, is_done: Callable[[], bool], what: str) -> None:
        changed = asyncio.Event()
        unwatch = self._driver.watch(changed.set)
        was_transferring = False
        try:
            while not is_done():
                try:
                    async with link_timeout(CHANGE_TIMEOUT_S, self._driver.site.swim.slowest_link_s()):
                        while not is_done():
                            changed.clear()
                            await changed.wait()
                except TimeoutError:
                    change = machine.committee_change
                    # After a transfer, the vote gets its full time.
                    if not (change.is_transferring or was_transferring):
                        raise Busy(what, why=change.trouble or "no majority has responded") from None
                    was_transferring = change.is_transferring
        finally:
            unwatch()

    # --- names -----------------------------------------------------------------------------------
    async def _running(self, job: str, *, is_claimed: bool = True) -> JobMachine:
        machine = self._driver.site.site_jobs.find(job)
        await observe(self._driver, [machine], Observed(is_watching=True))
        if machine.is_over:
            raise Refused(f"{job} is over", why="the committee of a finished job does not change")
        if is_outside(self._driver.site, machine.job) and self._driver.site.me not in machine.holders:
            raise Refused(
                f"this site cannot change the committee of {job}",
                why="the replicated job state holds its metrics, which stay within its residency",
                mend=f"run the command at a site in {' or '.join(machine.job.residency)}",
            )
        if is_claimed and machine.value is None:
            raise Refused(f"no site runs {job} yet", mend="wait, or see atoll job show")
        return machine

    def _committee(self, machine: JobMachine) -> Committee:
        return Committee(committee=self._names(machine))

    def _names(self, machine: JobMachine) -> list[str]:
        return [name_of(self._driver.site, site) for site in machine.committee]

    def _member(self, machine: JobMachine, name: str) -> SiteId | None:
        found = (site for site in machine.committee if name in (name_of(self._driver.site, site), site.hex()))
        return next(found, None)

    def _site(self, name: str) -> SiteId:
        site = self._driver.site
        if name in (site.identity.claims.name, site.me.hex()):
            return site.me
        for site_id in site.identities:
            if name == site_id.hex():
                return site_id
        known = site.identities.named(name)
        if not known:
            raise NotFound(f"no site {name!r}", mend="see atoll members")
        return known[0]

    def _require_allowed(self, machine: JobMachine, member: SiteId, name: str) -> None:
        site_jobs = self._driver.site.site_jobs
        if site_jobs.may_hold(machine.job, member):
            return
        if site_jobs.is_outside(machine.job, member):
            raise Refused(f"the job's residency, or its region, does not allow its parameters at {name}")
        raise Refused(f"the Atoll at {name} is too old for the job", mend="upgrade it, or name another site")

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def replace(request: web.Request) -> web.Response:
            body = await read_object(request, ("gone", "by"))
            gone, by = _name(body, "gone"), _name(body, "by")
            async with keeping_client_waiting(request):
                return answer(await self.replace(request.match_info["job"], gone, by))

        async def recover(request: web.Request) -> web.Response:
            members = (await read_object(request, ("members",))).get("members")
            if not isinstance(members, list) or len(members) not in (1, 3, MEMBERS_MAX):
                raise UsageError("members: expected a list of 1, 3 or 5 names")
            names = tuple(_name({"members": member}, "members") for member in members)
            async with keeping_client_waiting(request):
                return answer(await self.recover(request.match_info["job"], names))

        return [web.post("/1/jobs/{job}/replace", replace), web.post("/1/jobs/{job}/recover", recover)]


def _name(body: Mapping[str, Any], key: str) -> str:
    found = body.get(key, "")
    if not isinstance(found, str) or len(found) > NAME_CHARS_MAX:
        raise UsageError(f"{key}: expected the name of a site")
    return found
