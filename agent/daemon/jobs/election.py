"""Says since when and why a job has no aggregator, from what the members of its committee report."""

import asyncio
from collections import Counter
from collections.abc import Mapping, Sequence

from agent.daemon.api.many_sites import ask_fleet
from agent.daemon.core.site_names import name_of
from agent.daemon.jobs.participants import OFFLINE
from agent.drivers.mesh.client import MeshClient
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.foundation.errors import AtollError
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.logic.election.unique_ballots import quorum_of
from agent.logic.federation.end_announcement import end_in
from agent.logic.federation.job_state_machine import JobMachine
from agent.logic.federation.rounds.aggregator_takeover import NOT_ALLOWED, NOT_APPROVED, STILL_FETCHING, STILL_READING
from agent.logic.site.site import Site
from agent.wire.answers.jobs import CommitteeMember, ElectionObstacle, Vacancy, VacantTime
from agent.wire.mesh_calls import (
    Call,
    Declined,
    JobProgressReply,
    JobProgressRequest,
    JobTombstone,
    Read,
    ReadReply,
    Reply,
)

ASK_TIMEOUT_MAX_S = 5.0
"""A person is waiting."""
REASONS_SHOWN_MAX = 3
GONE = "it was revoked or retired"


class MemberReport(Struct):
    """What one member of a committee says."""

    name: str
    standing: JobProgressReply | None = None
    """None if it says nothing, or is of an older version."""
    silent_because: str = ""
    """Why it does not vote; empty if it does."""

    @property
    def row(self) -> CommitteeMember:
        """Return the member's name, state and reason."""
        state, reason = "able", ""
        if self.silent_because:
            state, reason = "silent", self.silent_because
        elif self.standing is None:
            state, reason = "unknown", "it votes; its version says no more"
        elif self.standing.cannot_aggregate:
            state, reason = "unable", self.standing.cannot_aggregate
        return CommitteeMember(name=self.name, state=state, reason=reason)


async def election(site: Site, mesh: MeshClient, machine: JobMachine) -> Vacancy | None:
    """Why the job has no aggregator; None if it has one, or needs none."""
    own_s = machine.vacant_s(monotonic_s())
    if _needs_none(machine) or (own_s is None and not machine.is_passive):
        return None
    reports = await asyncio.gather(*(_ask(site, mesh, machine, member) for member in machine.committee))
    own_s = machine.vacant_s(monotonic_s())
    told = [report.standing.vacant_s for report in reports if report.standing is not None]
    found = explained(machine.job.id, reports)
    has_one = None in told or (not told and own_s is None)
    if _needs_none(machine) or (has_one and found.cause != "no_majority"):
        return None
    for_s = max(vacant_s or 0.0 for vacant_s in (own_s, *told))
    return Vacancy.merge(VacantTime(since=wall_s() - for_s, for_s=for_s), found)


async def barred_members(site: Site, mesh: MeshClient, machine: JobMachine) -> set[SiteId]:
    """The holders of the register that say that they cannot vote."""
    members = machine.holders
    reports = await asyncio.gather(*(_ask(site, mesh, machine, member) for member in members))
    return {member for member, told in zip(members, reports, strict=True) if told.standing and told.silent_because}


async def sites_that_know_end(site: Site, mesh: MeshClient, machine: JobMachine) -> list[str]:
    """The names of the living sites which say that the job has finished or failed."""
    members = {name_of(site, member.site): member for member in site.swim.members().values() if member.state == "alive"}

    async def knows_end(name: str) -> bool:
        member, call = members[name], JobProgressRequest(machine.job.id)
        _, reply = await mesh.call(member.site, member.record.endpoint, call, ASK_TIMEOUT_MAX_S)
        return isinstance(reply, JobTombstone) or end_in(reply) is not None

    found = await ask_fleet(members, knows_end, wait_s=ASK_TIMEOUT_MAX_S, sites_max=None)
    return sorted(name for name, has_ended in found.answers.items() if has_ended)


def _needs_none(machine: JobMachine) -> bool:
    return machine.is_over or machine.job.is_paused


def explained(job: str, reports: Sequence[MemberReport]) -> ElectionObstacle:
    """What keeps a committee from electing an aggregator."""
    cause, why, mend = _cause(job, reports)
    return ElectionObstacle(cause=cause, why=why, mend=mend, committee=[report.row for report in reports])


def _cause(job: str, reports: Sequence[MemberReport]) -> tuple[str, str, str]:
    silent = [report.name for report in reports if report.silent_because]
    if len(reports) - len(silent) < quorum_of(len(reports)):
        gone = {report.name for report in reports if report.silent_because == GONE}
        return "no_majority", *_no_majority(job, len(reports), silent, gone)
    standings = {report.name: report.standing for report in reports if report.standing is not None}
    able = {name: standing for name, standing in standings.items() if not standing.cannot_aggregate}
    if not able and all(report.standing or report.silent_because for report in reports):
        return _no_candidate(standings, silent)
    if collisions := sum(standing.collisions for standing in able.values()):
        return (
            "collisions",
            f"the claims of several sites collide ({collisions} so far)",
            (
                "they wait longer each time; if it lasts, look for overloaded machines and sites of an"
                " older version with atoll members"
            ),
        )
    if able and not any(standing.has_majority for standing in able.values()):
        return (
            "out_of_reach",
            f"no majority of the committee responds to {', '.join(able)} in time",
            ("timeouts grow by themselves; run atoll doctor there, for blocked ports and full or slow disks"),
        )
    if not able:
        return (
            "under_way",
            "the members that could elect one are of an older version, which gives no reason",
            "if this lasts, no site may be able to aggregate: see the participants",
        )
    return "under_way", "the committee is electing one", ""


def _no_majority(job: str, members: int, silent: Sequence[str], gone: set[str]) -> tuple[str, str]:
    if members == 1 and gone:
        return f"the committee's only member, {silent[0]}, does not vote", (
            f"wait until another site has taken the job over, or has learned its end; atoll job recover {job} SITE"
            " ends the wait for sites that are offline"
        )
    if members == 1:
        return f"the committee's only member, {silent[0]}, does not vote", (
            "start it, restore it from a backup, or revoke it if it is lost permanently; the job then goes on by"
            f" itself, and atoll job recover {job} ends its wait for sites that are offline"
        )
    why = f"{quorum_of(members)} of the committee's {members} members must vote, and"
    why = f"{why} {', '.join(silent)} {'does' if len(silent) == 1 else 'do'} not"
    if not (startable := [name for name in silent if name not in gone]):
        return why, f"they cannot come back; use atoll job recover {job}"
    return why, (
        f"start {', '.join(startable) if gone else 'them'}, or see atoll doctor if they run; if they are lost"
        f" permanently, revoke them and use atoll job recover {job}"
    )


def _no_candidate(standings: Mapping[str, JobProgressReply], away: Sequence[str]) -> tuple[str, str, str]:
    reasons = Counter[str]()
    for standing in standings.values():  # they nominate the same sites
        reasons |= Counter(dict(standing.declined))
    reasons.update(standing.cannot_aggregate for standing in standings.values())
    told = "; ".join(f'{n} say{"s" * (n == 1)} "{why}"' for why, n in reasons.most_common(REASONS_SHOWN_MAX))
    mend = "change that at one site, or start one that can train; the job then goes on by itself"
    if STILL_READING in reasons:
        mend = "wait; the job goes on by itself"
    elif STILL_FETCHING in reasons:
        mend = "wait, and keep the site running at which the job was submitted"
    elif NOT_APPROVED in reasons:
        mend = (
            "approve the job's code at one site at least: see atoll code list there. If atoll job show says"
            " that a dataset refuses the job, correct that first"
        )
    elif NOT_ALLOWED in reasons:
        mend = "atoll code list at those sites says whether the code is approved, and what else keeps it from running"
    if away and NOT_APPROVED in reasons:
        mend = (
            f"if the code is approved at {', '.join(away)}, the job goes on when one of them is back. Otherwise {mend}"
        )
    return "no_candidate", f"none of the {reasons.total()} sites asked can aggregate: {told}", mend


async def _ask(site: Site, mesh: MeshClient, machine: JobMachine, who: SiteId) -> MemberReport:
    name, member = name_of(site, who), site.swim.members().get(who)
    if who == site.me:
        own = machine.standing(monotonic_s())
        return MemberReport(name, own, own.cannot_vote)
    if site.identities.is_gone(who):
        return MemberReport(name, silent_because=GONE)
    if member is None or member.state in OFFLINE:
        return MemberReport(name, silent_because=OFFLINE[member.state if member else "dead"])
    endpoint = member.record.endpoint

    async def call(message: Call) -> Reply | None:
        timeout_s = min(machine.register.timeout_s(), ASK_TIMEOUT_MAX_S)
        try:
            return (await mesh.call(who, endpoint, message, timeout_s))[1]
        except AtollError:
            return None

    # An older version knows only the second call.
    told, read = await asyncio.gather(call(JobProgressRequest(machine.job.id)), call(Read(machine.job.id)))
    if isinstance(told, JobProgressReply):
        return MemberReport(name, told, told.cannot_vote)
    if isinstance(read, ReadReply):
        return MemberReport(name)
    return MemberReport(name, silent_because=read.reason if isinstance(read, Declined) else OFFLINE["dead"])
