"""Lists, shows, watches and drafts training jobs for the operator."""

import asyncio
import base64
import hashlib
import json
import os
import re
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

from aiohttp import web

from agent.daemon.api.data_provenance import RECIPIENT, itemized
from agent.daemon.api.http_server import stream_json
from agent.daemon.api.json_bodies import Json, answer, read_object
from agent.daemon.api.logins import LOGIN, Login, require_own_job, this_site
from agent.daemon.api.roles import LoginRoute, PageRoute
from agent.daemon.core.output_filtering import is_outside
from agent.daemon.core.site_names import name_of, name_some
from agent.daemon.core.site_questions import SiteQuestions
from agent.daemon.core.state_machine_driver import Driver
from agent.daemon.core.store_queries import read_rows
from agent.daemon.jobs.election import election
from agent.daemon.jobs.error_texts import without_error_texts
from agent.daemon.jobs.job_privacy import JobPrivacy
from agent.daemon.jobs.metrics import (
    by_site,
    final_sites,
    find_better_round,
    mean_over_sites,
    newest,
    newest_unreliable,
    of_round,
    outcome,
    underway,
)
from agent.daemon.jobs.observation import observe
from agent.daemon.jobs.participants import JobCohorts, count_updates, note_stall, with_former_participants
from agent.daemon.jobs.results import AdminJobResults
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.database.store import Store
from agent.drivers.mesh.client import MeshClient
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.foundation.errors import Busy, NotFound, Refused, UsageError
from agent.foundation.fleet_answers import merge_unanswered
from agent.foundation.ids import JobId, SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.foundation.valid_name_patterns import JOB_ID
from agent.logic.bundles.code_bundle import RECIPE
from agent.logic.election.committee_selection import SIZES, CommitteeCandidate, choose_committee, choose_regions
from agent.logic.federation.job_state_machine import JobMachine
from agent.logic.federation.state.events import Observed
from agent.logic.federation.state.history import OUTLIER, split_pooled
from agent.logic.federation.state.job_register_transitions import JobValue, length_of
from agent.logic.federation.state.tombstone import Tombstone
from agent.logic.membership.member_addresses import is_reachable
from agent.logic.site.jobs import seat_of, without_data
from agent.logic.site.site import Site
from agent.logic.training.minimum_privacy import floor_refusal
from agent.logic.training.origin_policy import job_origins
from agent.wire.answers.jobs import (
    CountedUpdate,
    JobColumn,
    JobColumns,
    JobDetails,
    JobDraft,
    JobList,
    JobRow,
    JobSites,
    JobState,
    ListedMetrics,
    MovedStart,
    OmittedUpdate,
    OpenUpdates,
    RegionJob,
    RoundOmissions,
    RoundRow,
    RowsVerdict,
    Vacancy,
    WatchedJob,
)
from agent.wire.capability_levels import Capability, supports
from agent.wire.catalog_documents import ROUNDS_MAX, Job
from agent.wire.documents.kinds import BODIES, capability_for_job
from agent.wire.residency_matching import is_within

if TYPE_CHECKING:
    from agent.daemon.jobs.training_figures import TrainingFigures
    from agent.logic.federation.job_spec import JobSpec

PROGRESS_EVERY_S = 10.0
"""Interval at which watchers of a job get this site's training progress."""
LIST_AGE_S = 0.5
VACANT_S = 5.0
"""A job is reported to lack an aggregator only after this time, because an election normally takes less."""
SETTLE_S = 1.0
"""In a quick round the awaited site changes all the time, so watchers are told only of waits that last this long."""

PAGE_ROUNDS_MIN = 3
"""Pages of rounds overlap, because a round's metrics come with the next one."""

_LAST_ROUNDS = "SELECT * FROM rounds WHERE job = ? AND round <= ? ORDER BY round DESC LIMIT ?"
"""A negative limit is none."""


class AdminJobs:
    """The training jobs that one site knows."""

    def __init__(
        self,
        site: Site,
        driver: Driver,
        store: Store,
        blobs: BlobStore,
        mesh: MeshClient,
        results: AdminJobResults,
        obstacles: Callable[[], Mapping[SiteId, str]],
        questions: SiteQuestions,
    ) -> None:
        """``obstacles`` returns why living members cannot be called from here."""
        self._site, self._driver, self._mesh = site, driver, mesh
        self._store, self._blobs, self._results = store, blobs, results
        self._name = partial(name_of, site)
        self._questions = questions
        self.privacy = JobPrivacy()
        self.describe_rows: Callable[[Job], RowsVerdict | None] = lambda _: None
        """These two are set by the feature ``privacy``."""
        self._cohorts = JobCohorts(site, mesh, obstacles)

    @cached_property
    def figures(self) -> "TrainingFigures":
        """How fast the jobs train."""
        from agent.daemon.jobs.training_figures import TrainingFigures  # noqa: PLC0415 - only for a site with a job

        return TrainingFigures(self._blobs, self._name, self._site.planner.record)

    async def jobs(self, age_s: float = LIST_AGE_S) -> list[JobRow]:
        """Every training job of the catalog, as it was at most ``age_s`` ago."""
        site_jobs = self._site.site_jobs
        outdated = [
            machine
            for job, machine in site_jobs.machines.items()
            if (not machine.is_over or _lacks_metrics(machine)) and site_jobs.is_whole(job)
        ]
        await observe(self._driver, outdated, Observed(age_s))
        now = monotonic_s()
        return [
            JobRow.merge(self._brief(machine), self._listed_metrics(machine), underway(machine, site_jobs, now))
            for job, machine in site_jobs.machines.items()
            if site_jobs.is_whole(job)
        ] + [
            _tombstone_row(job, stone)
            for job in self._site.catalog.of_kind(Job)
            if (stone := site_jobs.tombstone(job.id)) is not None
        ]

    async def with_wait(self, row: JobRow) -> JobRow:
        """See ``JobCohorts.with_wait``."""
        return await self._cohorts.with_wait(row)

    def _listed_metrics(self, machine: JobMachine) -> ListedMetrics:
        is_withheld = bool(self._withheld(machine.job))
        return ListedMetrics(
            metrics={} if is_withheld else newest(machine).metrics,
            mean_over_sites=mean_over_sites(machine),
            unreliable_metrics=[] if is_withheld else newest_unreliable(machine),
        )

    def _withheld(self, job: Job) -> str:
        """Where to find the job's metrics if this site or the present recipient does not get them; else empty."""
        if RECIPIENT.get().may_get(job_origins(job)) and not is_outside(self._site, job):
            return ""
        places = " or ".join(job.residency)
        return f"metrics are withheld outside the job's residency; run atoll job show {job.id} at a site in {places}"

    def _brief(self, machine: JobMachine) -> JobState:
        job, value = machine.job, machine.value
        state = _shown_phase(machine)
        region = self._site.site_jobs.region(job.id)
        above = None if region is None or region.value is None else region.value.above
        round_ = max(value.round if value else 0, above.round if above else 0)
        reason = self._brief_reason(machine)
        if reason and not RECIPIENT.get().may_get(job_origins(job)):  # it may count rows or name a metric
            reason = self._withheld(job)
        return JobState(
            id=job.id,
            recipe=RECIPE if job.is_causal_lm else job.recipe,
            code_recipe=job.recipe if job.is_causal_lm else "",
            code=job.code.hex(),
            dataset=job.dataset,
            state="running" if state == "exporting" else state,
            phase=state,
            epoch=value.epoch if value else 0,
            round=round_,
            rounds=machine.cycle.after + length_of(job, value).rounds,
            reason=reason,
            withheld=self._withheld(job),
            aggregator=self._name(value.aggregator) if value else None,
            activity=machine.participant.activity,
        )

    def _brief_reason(self, machine: JobMachine) -> str:
        """Return why the job has ended or does not advance; empty if there is nothing to say."""
        job, value = machine.job, machine.value
        reason = "no site runs it yet" if value is None else value.reason
        if value is None and job.code:
            reason += f"; atoll job show {job.id} says which may run its code"
        if machine.aggregation is not None and machine.aggregation.waiting_for:
            return "; ".join(filter(None, (reason, f"waiting for {machine.aggregation.waiting_for}")))
        if job.is_cancelled:
            return "" if value is None else value.reason
        if job.is_paused and not machine.is_over:
            return "atoll job resume lets it go on"
        if value is not None and (machine.vacant_s(monotonic_s()) or 0.0) >= VACANT_S:
            return f"no aggregator is at work; atoll job show {job.id} says why"
        if reason or machine.is_over:
            return reason
        refusal = self._site.site_jobs.refusal(job)
        return f"{this_site()} takes no part: {refusal}" if refusal else ""

    async def job(self, job: str, rounds_max: int = -1, *, updates_max: int = 0, until: int = ROUNDS_MAX) -> JobDetails:
        """One job in full.

        Args:
            job: its id.
            rounds_max: only so many of its last rounds, and ``curves`` instead of each round's training figures.
            updates_max: only as many of its last rounds as hold about so many updates.
            until: no rounds after this one.

        Raises:
            NotFound: no such job in the catalog.
        """
        from agent.daemon.jobs.job_warnings import job_warnings  # noqa: PLC0415

        machine = self._site.site_jobs.find(job)
        results = self._results
        await observe(self._driver, [machine], Observed(wants_rounds=True))
        has_round_figures = rounds_max < 0
        if updates_max:
            rounds_max = _rounds_with(machine, updates_max, until)
        participants, vacancy, region, privacy = await asyncio.gather(
            self._cohorts.participants(machine),
            self._election(machine),
            self._region(machine, rounds_max),
            self.privacy.of_job(machine, self._store),
        )
        rows = (await read_rows(self._store, _LAST_ROUNDS, job, until, rounds_max))[::-1]
        value = machine.value
        rounds = self._rounds(machine.job, rows, value)
        sites = (
            with_former_participants(participants.rows, rounds, self._party) if machine.is_over else participants.rows
        )
        brief = self._brief(machine)
        unanswered = [participants.unanswered, *(part.unanswered for part in (privacy, region) if part is not None)]
        who = JobSites(
            committee=[self._name(site) for site in machine.committee],
            standbys=[self._name(site) for site in machine.standby.sites],
            committee_trouble=machine.committee_change.trouble,
            election=vacancy,
            region=region,
            privacy=privacy,
            rows_here=self.describe_rows(machine.job),
            barred_deploy_sites=self._list_barred_deploy_sites(machine.job),
            changes_took_s=list(machine.register.took_s),
            recoveries=0 if value is None else value.recoveries,
            sites_per_round=machine.job.sites_per_round or None,
            begin_by=machine.job.begin_by_s or None,
            end_by=machine.job.end_by_s or None,
            value=None if value is None else _plain(asdict(value)),
            participants=sites,
            participants_unanswered=participants.unanswered,
            unanswered=merge_unanswered(unanswered),
        )
        details = JobDetails.merge(brief, who, await job_warnings(machine, self._blobs, self._name))
        if machine.job.shared_name and not machine.is_over:
            from agent.daemon.datasets.versions import warn_of_lost_holders  # noqa: PLC0415

            details.warnings = [*warn_of_lost_holders(self._site, machine.job), *details.warnings]
        details.waiting_for = participants.waiting_for
        details.rounds_done = rounds
        details = JobDetails.merge(details, outcome(machine), underway(machine, self._site.site_jobs, monotonic_s()))
        details.mean_over_sites = mean_over_sites(machine, (name for row in rounds for name in row.metrics))
        details.better_round = find_better_round(machine.job, value.best if value else None, rounds)
        details.final_sites = final_sites(machine.job, await results.by_site(machine), self._name)
        details.training = await self.figures.of_job(machine, self._site.site_jobs.region(machine.job.id))
        details.updates = participants.updates
        note_stall(details, participants.stalled_because)
        if has_round_figures:
            await self.figures.add_to_rounds(machine, rounds)
        else:
            details.curves = await self.figures.curves(machine)
        return details

    def _list_barred_deploy_sites(self, job: Job) -> list[str]:
        """Name those of its ``deploy_sites`` that are outside its residency, and so never get its model."""
        site = self._site
        identities = filter(None, (site.identity, *map(site.identities.get, site.swim.members())))
        return [
            identity.claims.name
            for identity in identities
            if identity.claims.name in job.deploy_sites
            and not is_within(identity.claims.jurisdiction, job.residency, site.identities.groups)
        ]

    async def _election(self, machine: JobMachine) -> Vacancy | None:
        return await election(self._site, self._mesh, machine)

    async def _region(self, machine: JobMachine, rounds_max: int) -> RegionJob | None:
        """What this site's region does for the job; None if the site takes part on its own."""
        region = self._site.site_jobs.region(machine.job.id)
        if region is None:
            return None
        value, work = region.value, region.aggregation
        above = None if value is None else value.above
        rows = (await read_rows(self._store, _LAST_ROUNDS, region.job.id, ROUNDS_MAX, rounds_max))[::-1]
        participants = await self._cohorts.participants(region)
        return RegionJob(
            id=region.job.id,
            name=self._site.identity.claims.region,
            aggregator=self._name(value.aggregator) if value else None,
            committee=[self._name(site) for site in region.committee],
            epoch=value.epoch if value else 0,
            round=value.round if value else 0,
            started_from=above.round if above else None,
            alone=value.alone if value else 0,
            activity=region.participant.activity,
            waiting_for=work.waiting_for if work is not None else "",
            participants=participants.rows,
            unanswered=participants.unanswered,
            election=await self._election(region),
            rounds_done=[
                RoundOmissions(round=round_row.round, left_out=round_row.left_out, outliers=round_row.outliers)
                for round_row in self._rounds(region.job, rows, value)
            ],
        )

    def _party(self, one: Json) -> str:
        """Name the site or region of an entry of a stored round."""
        if one.get("region"):
            return f"region {one['region']}"
        return self._name(SiteId(bytes.fromhex(one["site"])))

    def _rounds(self, job: Job, rows: list[dict[str, Any]], value: JobValue | None) -> list[RoundRow]:
        final = None if value is None else value.final
        known, pooled = {}, {}
        for row in rows:
            known[row["round"]], pooled[row["round"]] = split_pooled(json.loads(row["counted"]))
        outliers = {
            n: [self._party(update) for update in updates if update.pop(OUTLIER, False)] for n, updates in known.items()
        }
        counted = {n: [update for update in updates if "left_out" not in update] for n, updates in known.items()}
        rounds = [
            RoundRow(
                round=row["round"],
                epoch=row["epoch"],
                aggregator=self._name(SiteId(row["aggregator"])),
                parameters=row["parameters"].hex(),
                contributions=row["contributions"].hex(),
                committed_at=row["committed_at"],
                counted=[self._counted(update) for update in counted[row["round"]]],
                left_out=[
                    OmittedUpdate(site=update["site"], name=self._party(update), reason=update["left_out"])
                    for update in known[row["round"]]
                    if "left_out" in update
                ],
                outliers=outliers[row["round"]],
            )
            for row in rows
            if counted[row["round"]] or not job.repeat  # a failed cycle ends with an empty round
        ]
        return [
            RoundRow.merge(
                done, of_round(job, final, done.round, counted.get(done.round + 1, []), pooled.get(done.round + 1, ()))
            )
            for done in rounds
        ]

    def _counted(self, stored: Json) -> CountedUpdate:
        update = CountedUpdate.read(stored)
        update.name = _counted_name(update, self._name(SiteId(bytes.fromhex(update.site))))
        return update

    async def watch_job(self, job: str) -> AsyncGenerator[WatchedJob]:
        """The job's state now and after each change; ends when the job has ended.

        Raises:
            NotFound: no such job; raised by the first step.
        """
        machine = self._site.site_jobs.find(job)
        changed = asyncio.Event()
        unwatch = self._driver.watch(changed.set)
        last: WatchedJob | None = None
        sent_at = 0.0
        looked_at, vacancy, stall = -NEVER, None, ""
        updates, updates_round = None, 0
        sent_round: tuple[OpenUpdates | None, str] = None, ""
        try:
            while True:
                changed.clear()
                if monotonic_s() - looked_at >= VACANT_S:
                    looked_at = monotonic_s()
                    await observe(self._driver, [machine], Observed(is_watching=True))
                    is_long = (machine.vacant_s(monotonic_s()) or 0.0) >= VACANT_S
                    vacancy = await self._election(machine) if is_long else None
                    updates_round, report = _committed(machine), await self._cohorts.report(machine)
                    updates, stall = count_updates(machine, report), self._cohorts.explain_stall(machine, report)
                if machine.is_over:
                    await observe(self._driver, [machine], Observed())
                update = self._watched_state(machine, vacancy)
                if last and update != last and _without_waiting(update) == _without_waiting(last):
                    await asyncio.sleep(SETTLE_S)
                    update = self._watched_state(machine, vacancy)
                now = monotonic_s()
                is_over = machine.is_over  # it may end while the reader takes this update
                if is_over or machine.job.is_paused or updates_round != _committed(machine):
                    updates, stall = None, ""
                has_news = _is_training(machine, self._site) or (updates, stall) != sent_round
                if update != last or (has_news and now - sent_at >= PROGRESS_EVERY_S):
                    last, sent_at, sent_round = update, now, (updates, stall)
                    yield await self._with_progress(machine, update, updates, stall)
                if is_over:
                    return
                with suppress(TimeoutError):
                    await asyncio.wait_for(changed.wait(), VACANT_S)
        finally:
            unwatch()

    async def _with_progress(
        self, machine: JobMachine, state: WatchedJob, updates: OpenUpdates | None, stalled_because: str
    ) -> WatchedJob:
        """Add what costs too much to compute at each event, or changes all the time."""
        site_jobs = self._site.site_jobs
        told = WatchedJob.merge(state, underway(machine, site_jobs, monotonic_s()))
        region = site_jobs.region(machine.job.id)
        if machine.is_over:
            told.training = await self.figures.of_job(machine, region)
        else:
            told.training = self.figures.of_running_job(machine, region)
        told.updates = updates
        note_stall(told, stalled_because)
        return told

    def _watched_state(self, machine: JobMachine, vacancy: Vacancy | None) -> WatchedJob:
        brief = self._brief(machine)
        if vacancy is not None and machine.vacant_s(monotonic_s()) is not None:
            told = "; ".join(filter(None, (vacancy.why, vacancy.mend)))
            brief.reason = f"no aggregator: {told}"
        state = WatchedJob.merge(brief, newest(machine), outcome(machine))
        state.sites = by_site(machine, self._name)
        return state

    async def choose_protection(self, raw: Json, spec: "JobSpec") -> tuple["JobSpec", str]:
        """Return the job to draft and a warning; see ``agent.daemon.jobs.default_protection``."""
        from agent.daemon.jobs.default_protection import choose_protection  # noqa: PLC0415 - loaded on first use

        return await choose_protection(self._site, self._questions, raw, spec)

    async def draft_job(self, spec: "JobSpec", start_job: str = "", needs: Capability = Capability.BASE) -> Job:
        """The job for an admin to sign: a fresh id, and a committee chosen and pinned.

        ``start_job``: the job whose result ``spec.start`` is. ``needs``: what a site needs to check the signature.

        Raises:
            Busy: no committee can be formed now.
            Refused: see ``agent.daemon.jobs.draft_checks``.
        """
        from agent.daemon.datasets.job_drafts import resolve_shared_data  # noqa: PLC0415
        from agent.daemon.jobs.draft_checks import (  # noqa: PLC0415
            check_earlier_residency,
            check_publish_base,
            check_recipe_is_understood,
        )
        from agent.daemon.jobs.tied_weights import digest_in_rounds  # noqa: PLC0415

        base = spec.base and await asyncio.to_thread(digest_in_rounds, self._blobs, spec.base)
        check_earlier_residency(self._site, replace(spec, base=base), start_job)
        check_recipe_is_understood(self._site, spec)
        check_publish_base(self._site, spec)
        shared_data = await resolve_shared_data(self._site, self._questions, spec)
        nonce = os.urandom(8)
        mark = hashlib.sha256(nonce + repr(spec).encode()).hexdigest()[:8]
        identifier = JobId(f"{spec.name}-{mark}")
        allowed = self._seats(spec, needs)
        if not allowed:
            raise Busy(
                "no site may be in this job's committee",
                why=f"none that is alive is in {', '.join(spec.residency) or 'the cluster'}",
            )
        if spec.sites_per_round or spec.controls_rounds:  # the committee is first to aggregate
            older = set(self._without(Capability.JOBS, spec.residency))
            newer = [seat for seat in allowed if seat.site not in older]
            allowed = newer if len(newer) >= min(SIZES) else allowed
        committee = choose_committee(identifier, allowed)
        job = spec.job(
            identifier=identifier, committee=committee, regions=choose_regions(identifier, spec.regions, allowed)
        )
        if job.trees and (coarse := self._with_older_trees(job)):
            if job.trees.class_weights:
                raise Refused(
                    "not all sites know trees.class_weights",
                    why=f"an older Atoll runs at {name_some(self._site, coarse)}",
                    mend="upgrade it, or remove that key",
                )
            job = replace(job, trees=replace(job.trees, has_fine_bins=False))
        if job.code or job.base or job.start:
            job = replace(job, origin=self._site.me, start_job=start_job, ties_once=job.may_tie_once)
        return spec.dated(replace(job, shared_data=shared_data), wall_s())

    def _with_older_trees(self, job: Job) -> list[SiteId]:
        """Living sites that can take part in a job with trees only if it has coarse bins."""
        too_old = set(self._without(Capability.PRIVACY, job.residency))
        return [site for site in self._without(Capability.FINE_TREES, job.residency) if site not in too_old]

    def _without(self, capability: Capability, residency: tuple[str, ...]) -> list[SiteId]:
        """Living sites within ``residency`` whose version lacks ``feature``."""
        site = self._site
        return [
            member.site
            for member in site.swim.members().values()
            if member.state == "alive"
            and not supports(member.record, capability)
            and (one := site.identities.get(member.site)) is not None
            and is_within(one.claims.jurisdiction, residency, site.identities.groups)
        ]

    async def job_warning(self, job: Job) -> str:
        """What the author of a new job should know; empty if nothing.

        Raises:
            UsageError: its epochs need more rounds than a job can have.
        """
        from agent.daemon.datasets.job_drafts import check_length, has_shared_namesake  # noqa: PLC0415
        from agent.daemon.jobs.draft_checks import unserved_result, warn_of_launchers  # noqa: PLC0415

        missing = "" if job.shared_name else without_data(job.dataset, self._site.settings.datasets, this_site())
        found = [missing, unserved_result(self._site, job), check_length(self._site, job)]
        found.append(warn_of_launchers(self._site, job))
        if has_shared_namesake(self._site, job.dataset):
            found.append(f'for the shared dataset of that name, write dataset = "shared:{job.dataset}"')
        if not missing and not self._site.settings.can_train:
            found.append(f"{this_site()} takes no part: {self._site.settings.why_not}")
        found.append(await self.privacy.warning(job))
        bound = self._site.settings.dataset_floors.get(job.dataset)
        person = self._site.settings.dataset_persons.get(job.dataset, "")
        if bound is not None and (why := floor_refusal(job, bound, person)):
            found.append(f"{this_site()} takes no part: {why}")
        if job.trees and (older := self._with_older_trees(job)):
            found.append(
                f"an older Atoll runs at {name_some(self._site, older)}, so the bins tell apart only the first"
                " four digits of a feature, which is too few for periods such as 202401, identifiers and times;"
                " upgrade it"
            )
        if job.repeat and job.privacy.epsilon:
            found.append("each cycle costs the job's epsilon anew, until cycles_max or a dataset's epsilon_total")
        if job.is_protected or job.repeat or job.travels_as_split:
            if older := self._without(capability_for_job(job), job.residency):
                found.append(
                    f"an older Atoll, which cannot read this job, runs at {name_some(self._site, older)}:"
                    " such a site takes no part and does not serve the result until it is upgraded"
                )
        elif job.sites_per_round and (older := self._without(Capability.JOBS, job.residency)):
            found.append(
                f"an older Atoll, which does not know sites_per_round, runs at {name_some(self._site, older)}:"
                " such a site trains in every round, and while one aggregates, all sites are counted; upgrade it"
            )
        return "; ".join(filter(None, found))

    def _seats(self, spec: "JobSpec", needs: Capability) -> list[CommitteeCandidate]:
        """Living sites that may hold the register; unreachable ones only if there are no others."""
        site, is_protected = self._site, spec.is_protected
        candidates = [
            (site.identities.get(member.site), member.record)
            for member in site.swim.members().values()
            if member.state == "alive"
            and member.record.status == "alive"
            and supports(member.record, needs)
            and (supports(member.record, Capability.PRIVACY) or not is_protected)
            and (supports(member.record, Capability.STANDING_JOBS) or not spec.repeat)
            and (supports(member.record, Capability.STANDING_TREES) or not (spec.repeat and spec.trees))
            and (supports(member.record, Capability.PERSONS) or not spec.protected_column)
            and (supports(member.record, Capability.SPLITS_JOBS) or not spec.is_split)
            and (supports(member.record, Capability.ENGINES) or not spec.publish_base)
        ]
        if not (site.is_draining or site.site_jobs.is_barred_for_good):
            candidates.insert(0, (site.identity, site.swim.record))
        found = [
            (seat_of(identity, record), not is_reachable(record))
            for identity, record in candidates
            if identity is not None and is_within(identity.claims.jurisdiction, spec.residency, site.identities.groups)
        ]
        return [seat for seat, is_closed in found if not is_closed] or [seat for seat, _ in found]

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def jobs(request: web.Request) -> web.Response:
            rows = await self.jobs()
            # Only on request, because a page that polls must not call other sites each time.
            if request.query.get("reasons"):
                rows = await asyncio.gather(*map(self.with_wait, rows))
            return answer(JobList(jobs=rows))

        async def show(request: web.Request) -> web.Response:
            updates_max, until = _count_in(request, "updates"), _count_in(request, "until") or ROUNDS_MAX
            job = await self.job(request.match_info["job"], updates_max=updates_max, until=until)
            return answer(_shown_to(login, job) if (login := LOGIN.get()) else job)

        async def columns(request: web.Request) -> web.Response:
            from agent.daemon.jobs.job_warnings import read_last_check  # noqa: PLC0415 - loaded on first use

            require_own_job(request.match_info["job"])
            check = await read_last_check(self._site.site_jobs.find(request.match_info["job"]), self._blobs)
            if check is None or not check.columns:
                raise NotFound(f"{this_site()} does not know which columns the job has read")
            return answer(
                JobColumns(columns=[JobColumn(name=column.name, kind=column.kind) for column in check.columns])
            )

        async def watch(request: web.Request) -> web.StreamResponse:
            return await stream_json(request, self.watch_job(request.match_info["job"]))

        async def draft(request: web.Request) -> web.Response:
            from agent.drivers.training.job_files import parse_job_file  # noqa: PLC0415 - loaded on first use

            raw = dict(await read_object(request))
            start_job = str(raw.pop("start_job", ""))
            spec = replace(parse_job_file(raw), takes_run=bool(request.query.get("takes_run")))
            spec, of_protection = await self.choose_protection(raw, spec)
            needs = Capability.PUBLISHERS if request.query.get("by_publisher") else Capability.BASE
            job = await self.draft_job(spec, start_job if JOB_ID.fullmatch(start_job) else "", needs)
            moved = MovedStart()
            if request.query.get("moves_classes"):
                from agent.daemon.jobs.moved_classes import plan_move  # noqa: PLC0415 - few jobs need it

                plan = await plan_move(self._site, self._questions, job, self._seats(spec, needs))
                job = plan.job
                moved = MovedStart(keeps_guard=plan.keeps_guard, start_warning=plan.warning)
            drafted = JobDraft(
                id=job.id,
                committee=[site.hex() for site in job.committee],
                body=base64.b64encode(BODIES.pack(job)).decode(),
                warning="; ".join(filter(None, (await self.job_warning(job), of_protection))),
            )
            return answer(JobDraft.merge(moved, drafted))

        return [
            PageRoute("viewer", web.get("/1/jobs", itemized(jobs))),
            LoginRoute("submitter", web.post("/1/jobs/draft", draft), is_change=False),
            LoginRoute("viewer", web.get("/1/jobs/{job}", show)),
            LoginRoute("submitter", web.get("/1/jobs/{job}/columns", columns)),
            LoginRoute("viewer", web.get("/1/jobs/{job}/watch", watch)),
        ]


def _count_in(request: web.Request, key: str) -> int:
    """Return a number of the query; 0 if it is absent."""
    text = request.query.get(key, "0")
    if not re.fullmatch(r"[0-9]{1,9}", text):
        raise UsageError(f"{key} is {text[:40]!r}", mend="give a whole number")
    return int(text)


def _rounds_with(machine: JobMachine, updates_max: int, until: int) -> int:
    """Return how many rounds up to ``until`` hold about so many updates."""
    rounds = machine.history.rounds
    updates = 0
    known = rounds[max(rounds)].round_metrics if rounds else None
    for count, number in enumerate(range(min(until, max(rounds, default=0)), 0, -1)):
        known = (rounds[number].round_metrics if number in rounds else None) or known  # not read of an ended job
        updates += max(1, known.participants) if known else 1
        if updates > updates_max:
            return max(PAGE_ROUNDS_MIN, count)
    return -1


def _committed(machine: JobMachine) -> int:
    return 0 if machine.value is None else machine.value.round


def _is_training(machine: JobMachine, site: Site) -> bool:
    """Whether this site's trainer reports its progress, for the job or its region."""
    progress = (site.site_jobs.region(machine.job.id) or machine).participant.progress
    return progress is not None and (not progress.is_guess or progress.work is not None)


def _shown_to(login: Login, job: JobDetails) -> JobDetails:
    shown = without_error_texts(job)
    if not login.has_job(job.id):
        shown.warnings = []  # they name columns
    return shown


def _shown_phase(machine: JobMachine) -> str:
    if machine.job.is_cancelled:
        return "cancelled"
    if machine.job.is_paused and not machine.is_over:
        return "paused"
    return "waiting" if machine.value is None else machine.value.state


def _without_waiting(update: WatchedJob) -> Json:
    """A job's update for watchers, without what the job is waiting for just now."""
    return {key: value for key, value in update.items() if key not in ("reason", "activity")}


def _lacks_metrics(machine: JobMachine) -> bool:
    """Whether a job that ended early has its newest metrics in a round that this site can still fetch."""
    value, history = machine.value, machine.history
    if value is None or value.final is not None or value.contributions is None:
        return False
    return value.round not in history.rounds and not history.has_given_up


def _tombstone_row(job: Job, stone: Tombstone) -> JobRow:
    """As ``_brief``, for a job of which only a tombstone is left."""
    return JobRow(
        id=job.id,
        recipe=RECIPE if job.is_causal_lm else job.recipe,
        code_recipe=job.recipe if job.is_causal_lm else "",
        code=job.code.hex(),
        dataset=job.dataset,
        state=stone.end,
        phase=stone.end,
        epoch=0,
        round=stone.round,
        rounds=max(job.rounds, stone.round),  # it may have been extended
        reason="its rounds are not kept any more",
        withheld="",
        aggregator=None,
        activity="over",
        metrics={},
        mean_over_sites=[],
        unreliable_metrics=[],
        trained=None,
        left_s=None,
        training_here=None,
        epochs=None,
        epochs_done=None,
    )


def _counted_name(update: CountedUpdate, name: str) -> str:
    """Who made a counted update, for a person."""
    whose = f"region {update.region} by {name}" if update.region else name
    return f"{whose}, late from round {update.round}" if update.round else whose


def _plain(value: Any) -> Any:
    """Convert to what JSON can hold: bytes to hex, tuples to lists."""
    if isinstance(value, bytes):
        return value.hex()
    if isinstance(value, dict):
        return {key: _plain(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_plain(item) for item in value]
    return value
