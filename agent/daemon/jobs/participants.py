"""The participants of a job, as its aggregator and this site know them."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence

from agent.daemon.api.many_sites import ask_fleet
from agent.daemon.core.reachability import own_reasons
from agent.daemon.core.site_names import name_of, name_some
from agent.drivers.mesh.client import MeshClient
from agent.foundation.errors import AtollError, Unreachable
from agent.foundation.fleet_answers import FleetAnswers, Unanswered
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import JobId, SiteId
from agent.logic.bundles.error_summary import PASSING
from agent.logic.federation.job_state_machine import JobMachine
from agent.logic.federation.rounds.update_collection import NO_ANSWER
from agent.logic.membership.member import Member
from agent.logic.site.site import Site
from agent.wire.answers.jobs import CountedUpdate, JobDetails, JobRow, OpenUpdates, ParticipantRow, RoundRow, WatchedJob
from agent.wire.membership_records import Feature
from agent.wire.mesh_calls import (
    COHORT_TOLD_MAX,
    CohortReport,
    CohortReportEntry,
    CohortRequest,
    Notice,
    NoticeReply,
    Reply,
)

ASKED_MAX = 64
"""Sites asked one by one, all at once: a screen has no room for more."""
OFFLINE = {"left": "its agent was stopped", "dead": "it does not respond"}
DRAINED = "it takes no work until atoll undrain is run there"
ASK_TIMEOUT_S = 2.0
"""A person is waiting; without a reply only this site's own state is shown."""


class Participants(Struct):
    """The sites of a job's open round."""

    rows: list[ParticipantRow]
    waiting_for: str
    """What the aggregator is waiting for."""
    unanswered: list[Unanswered]
    """Sites that have no row because of a limit, or that may wait for hosts although their row says ``training``."""
    updates: OpenUpdates | None = None
    stalled_because: str = ""
    """See ``JobCohorts.explain_stall``."""


class JobCohorts:
    """Lists the participants of a job's open round."""

    def __init__(self, site: Site, mesh: MeshClient, obstacles: Callable[[], Mapping[SiteId, str]]) -> None:
        """``obstacles`` returns why living members cannot be called from here."""
        self._site, self._mesh, self._obstacles = site, mesh, obstacles

    async def participants(self, machine: JobMachine) -> Participants:
        """Return a row for each participant and each site that is offline or drained."""
        missing = FleetAnswers[Reply]()
        report = await self.report(machine)
        rows, waiting_for = await self._reported(machine, report, missing)
        await self._mark_queued(machine, rows, missing)
        offline = self._rows(self._absent(machine), {})
        # The aggregator's list still has a site that stopped during the round; an update that has arrived counts.
        fetched = {participant.name for participant in rows if participant.state == "fetched"}
        offline = [participant for participant in offline if participant.name not in fetched]
        gone = {participant.site for participant in offline}
        able = sum(
            participant.state not in ("out", "withdrawn") and participant.site not in gone for participant in rows
        )
        is_short = bool(waiting_for) and len(rows) < COHORT_TOLD_MAX and able < machine.job.sites_min
        # A round lacks sites outside its sample only if too few others are left to draw from.
        if machine.job.sites_per_round and not is_short:
            needed = {participant.site for participant in rows} | {site.hex() for site in machine.committee}
            offline = [participant for participant in offline if participant.site in needed]
        names = {participant.name for participant in offline}
        for row in offline[ASKED_MAX:]:
            missing.add(row.name, Unreachable(row.reason))
        rows = [row for row in rows if row.name not in names] + offline[:ASKED_MAX]
        stall = self.explain_stall(machine, report)
        return Participants(rows, waiting_for, missing.list_unanswered(), count_updates(machine, report), stall)

    def explain_stall(self, machine: JobMachine, report: CohortReport | None) -> str:
        """Return what a running job waits for, and which sites are the cause, if no site works on its open round."""
        if report is None or not report.waiting_for or machine.value is None or machine.value.state != "running":
            return ""
        absent = {entry.site: entry.state for entry in self._absent(machine)}
        is_any_at_work = any(
            member.state in ("invited", "training", "offered") and (member.region or member.site not in absent)
            for member in report.members
        )
        if is_any_at_work or sum(member.state == "fetched" for member in report.members) >= machine.job.sites_min:
            return ""
        causes = defaultdict[str, list[SiteId]](list)
        for member in report.members:
            if member.state == "withdrawn" and member.reason in PASSING and member.site not in absent:
                causes[member.reason].append(member.site)
        for site, state in absent.items():
            causes[state].append(site)
        parts = (f"{name_some(self._site, sites)}: {cause}" for cause, sites in causes.items())
        return "; ".join((f"waiting for {report.waiting_for}", *parts))

    async def report(self, machine: JobMachine) -> CohortReport | None:
        """Return what the aggregator knows of the open round; None if it does not tell."""
        return await self._from_aggregator(machine) if machine.aggregation is None else machine.aggregation.report()

    async def with_wait(self, row: JobRow) -> JobRow:
        """Add to a resting or stalled job's row of the list what it waits for, which only its aggregator knows."""
        machine = self._site.site_jobs.machines.get(JobId(row.id))
        if row.state == "running" and machine is not None:
            note_stall(explained := JobRow.merge(row), self.explain_stall(machine, await self.report(machine)))
            return explained
        if row.state != "resting" or row.withheld or machine is None or machine.aggregation is not None:
            return row
        explained = JobRow.merge(row)
        if (report := await self._from_aggregator(machine)) is None:
            explained.reason = row.reason or "its aggregator does not respond"
        else:
            reasons = row.reason, report.waiting_for and f"waiting for {report.waiting_for}"
            explained.reason = "; ".join(filter(None, reasons))
        return explained

    async def _mark_queued(self, machine: JobMachine, rows: list[ParticipantRow], missing: FleetAnswers[Reply]) -> None:
        """Ask the training sites with a launcher whether they wait for hosts, which the aggregator does not know."""
        me, members = self._site.me, self._site.swim.members()
        training = {SiteId(bytes.fromhex(row.site)): row for row in rows if row.state == "training"}
        if (own := training.pop(me, None)) and machine.participant.activity == "queued":
            own.state = "queued"
        racks = [
            members[site] for site in training if site in members and members[site].record.features & Feature.LAUNCHER
        ]
        found = await self._ask_sites(machine, racks)
        for row in training.values():
            reply = found.answers.get(row.name)
            if isinstance(reply, NoticeReply) and reply.is_queued:
                row.state = "queued"
        missing.failures |= found.failures
        missing.not_asked += found.not_asked

    async def _ask_sites(self, machine: JobMachine, members: list[Member]) -> FleetAnswers[Reply]:
        by_name = {name_of(self._site, member.site): member for member in members}
        notice = Notice(machine.job.id, 0, 0, self._site.me)

        async def ask(name: str) -> Reply:
            member = by_name[name]
            _, reply = await self._mesh.call(member.site, member.record.endpoint, notice, ASK_TIMEOUT_S)
            return reply

        return await ask_fleet(by_name, ask, sites_max=ASKED_MAX, at_once=ASKED_MAX)

    def _list_allowed(self, machine: JobMachine) -> list[Member]:
        """Return the living members that may hold the job."""
        alive = [member for member in self._site.swim.members().values() if member.state == "alive"]
        return [member for member in alive if self._site.site_jobs.may_hold(machine.job, member.site)]

    def _absent(self, machine: JobMachine) -> list[CohortReportEntry]:
        """Return the offline and drained members, as seen from here; the aggregator may be among them."""
        if machine.is_over or machine.job.is_paused:
            return []
        site, last = (self._site, machine.history.content(machine.value.round if machine.value else 0))
        needed = {*machine.committee, *(contribution.site for contribution in (last.entries if last else ()))}
        found = [
            CohortReportEntry(member.site, "drained", DRAINED)
            if member.is_drained
            else CohortReportEntry(member.site, "offline", OFFLINE[member.state])
            for member in site.swim.members().values()
            if (member.state in OFFLINE or member.is_drained)
            and not site.identities.is_gone(member.site)
            and site.site_jobs.may_hold(machine.job, member.site)
        ]
        if site.is_draining and site.site_jobs.may_hold(machine.job, site.me):
            found.append(CohortReportEntry(site.me, "drained", DRAINED))
        return sorted(found, key=lambda entry: entry.site not in needed)

    async def _reported(
        self, machine: JobMachine, known: CohortReport | None, missing: FleetAnswers[Reply]
    ) -> tuple[list[ParticipantRow], str]:
        aggregation, own = machine.aggregation, self._own(machine)
        if known is None or not known.members:
            others = await self._from_sites(machine, missing)
            return [own, *others], "" if known is None else known.waiting_for
        if len(known.members) == COHORT_TOLD_MAX:
            unlisted = {member.site for member in self._list_allowed(machine)} - {entry.site for entry in known.members}
            missing.not_asked += [name_of(self._site, site) for site in unlisted]
        if aggregation is not None:
            return self._rows(known.members, self._obstacles()), known.waiting_for
        others = self._rows((member for member in known.members if member.site != self._site.me), {})
        for member in known.members:  # only the aggregator knows why it does not count an update
            if member.site == self._site.me and member.state == "withdrawn" and not own.reason:
                own = self._rows([member], {})[0]
        return [own, *others], known.waiting_for

    async def _from_aggregator(self, machine: JobMachine) -> CohortReport | None:
        value = machine.value
        if machine.is_over or machine.job.is_paused or value is None:
            return None
        member = self._site.swim.members().get(value.aggregator)
        if member is None or member.state not in ("alive", "suspect"):
            return None
        try:
            _, reply = await self._mesh.call(
                member.site, member.record.endpoint, CohortRequest(machine.job.id), ASK_TIMEOUT_S
            )
        except AtollError:  # an older version, or out of reach from here
            return None
        return reply if isinstance(reply, CohortReport) else None

    async def _from_sites(self, machine: JobMachine, missing: FleetAnswers[Reply]) -> list[ParticipantRow]:
        """Ask the sites themselves whether they take part, until an aggregator invites them to the first round."""
        value = machine.value
        has_begun = value is not None and value.parameters is not None
        if machine.is_over or machine.job.is_paused or has_begun:
            return []
        allowed = self._list_allowed(machine)
        found = await self._ask_sites(machine, allowed)
        missing.not_asked += found.not_asked
        entries = []
        for member in allowed:
            name = name_of(self._site, member.site)
            reply = found.answers.get(name)
            if name in found.failures:
                entries.append(CohortReportEntry(member.site, "out", NO_ANSWER))
            elif isinstance(reply, NoticeReply) and reply.participates:
                entries.append(CohortReportEntry(member.site, "waiting", ""))
            elif reply is not None:
                entries.append(CohortReportEntry(member.site, "out", getattr(reply, "reason", "")))
        return self._rows(entries, {})

    def _rows(self, members: Iterable[CohortReportEntry], obstacles: Mapping[SiteId, str]) -> list[ParticipantRow]:
        return [
            ParticipantRow(
                site=member.site.hex(),
                state=member.state,
                reason=member.reason or _cannot_be_called(obstacles.get(member.site, "")),
                name=f"region {member.region}" if member.region else name_of(self._site, member.site),
            )
            for member in members
        ]

    def _own(self, machine: JobMachine) -> ParticipantRow:
        """Return this site's own row.

        Its ``reason`` has details; other sites see only ``summary``, with an error's type.
        """
        me, part = self._site.me, machine.participant
        refusal = "" if machine.is_over else self._site.site_jobs.refusal(machine.job)
        reasons = [refusal] if refusal else [*own_reasons(self._site), part.trouble]
        summaries = reasons if refusal or not part.trouble else [*reasons[:-1], part.trouble_summary]
        return ParticipantRow(
            site=me.hex(),
            name=name_of(self._site, me),
            state="out" if refusal else part.activity,
            reason="; ".join(filter(None, reasons)),
            summary="; ".join(filter(None, summaries)),
        )


def with_former_participants(
    rows: list[ParticipantRow], rounds: Sequence[RoundRow], name: Callable[[CountedUpdate], str]
) -> list[ParticipantRow]:
    """Add to the rows of an ended job the sites that its rounds name: it has no aggregator that could list them."""
    sites = {name(update): update.site for round_ in rounds for update in round_.counted}
    sites |= {update.name: update.site for round_ in rounds for update in round_.left_out}
    former = sorted(sites.keys() - {row.name for row in rows})
    return [*rows, *(ParticipantRow(site=sites[party], state="over", reason="", name=party) for party in former)]


def note_stall(job: JobRow | JobDetails | WatchedJob, stalled_because: str) -> None:
    """Let a job that cannot go on say why, and give it no time left."""
    if stalled_because:
        job.reason, job.left_s = job.withheld or stalled_because, None


def count_updates(machine: JobMachine, report: CohortReport | None) -> OpenUpdates | None:
    """Return how many updates the open round has; None if its aggregator does not tell."""
    if report is None or not 0 < len(report.members) < COHORT_TOLD_MAX:
        return None
    if machine.value is None or machine.value.state != "running":  # the report is of the round before
        return None
    states = [member.state for member in report.members if member.state not in ("out", "withdrawn")]
    return OpenUpdates(arrived=states.count("fetched"), expected=len(states))


def _cannot_be_called(why: str) -> str:
    return f"cannot be called from the aggregator: {why}" if why else ""
