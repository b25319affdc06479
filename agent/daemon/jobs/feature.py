"""Wires the operator's routes for training jobs."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cache, partial
from typing import TYPE_CHECKING, Any

from aiohttp import web

from agent.config.data_origins import dataset_origin
from agent.config.holding_kinds import BUDGETS, TRAINING, VOTES, HoldingKind
from agent.config.settings import SiteSettings
from agent.daemon.api.data_provenance import Answerer, answer_with, figures_of, itemized
from agent.daemon.api.roles import LoginRoute, View
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.core.findings import Audience, Finding, for_each, problem_if
from agent.daemon.core.holdings import Finder
from agent.daemon.core.ledger_interface import Ledgers
from agent.daemon.jobs import result_routes
from agent.daemon.jobs.code_approval import AdminCode
from agent.daemon.jobs.code_reviews import AdminReviews
from agent.daemon.jobs.code_revocation_record import code_part
from agent.daemon.jobs.committees import AdminCommittees
from agent.daemon.jobs.election import barred_members, sites_that_know_end
from agent.daemon.jobs.inclusion_audit import AdminInclusionAudit
from agent.daemon.jobs.jobs import AdminJobs
from agent.daemon.jobs.metrics import render_gauges
from agent.daemon.jobs.output import AdminJobLog
from agent.daemon.jobs.results import AdminJobResults
from agent.daemon.jobs.review_log import ReviewLog
from agent.daemon.jobs.trainer_settings import limit_trainers
from agent.daemon.jobs.unread_ledger_totals import keep_unread_totals
from agent.drivers.database.audit_log import AuditLog
from agent.logic.federation.job_state_machine import JobMachine
from agent.logic.training.origin_policy import job_origins
from agent.wire.answers.status import JobsStatus
from agent.wire.catalog_documents import Job, ModelVersion, Reviewer
from agent.wire.origin import Origin
from agent.wire.question_types import DatasetNames, JobReadiness, LinkFiller, LinkSpeed
from agent.wire.questions import CODE_WAITING, DATASET_NAMES, JOB_READINESS, LINK_FILLER, LINK_TEST

if TYPE_CHECKING:
    from agent.daemon.jobs.link_tests import LinkTests

JOBS_AGE_S = 10.0
"""A site that does not follow a job reads it at most this often, because monitoring may poll every site."""


def has_jobs(core: Core) -> bool:
    """Whether the cluster knows of a training job."""
    return bool(core.site.catalog.of_kind(Job))


def _has_code(core: Core) -> bool:
    catalog = core.site.catalog
    is_served = any(version.is_code for version in catalog.of_kind(ModelVersion))
    return is_served or has_jobs(core) or bool(catalog.of_kind(Reviewer))


VIEWS = [
    View("training", "Training", "training.js", "viewer", position=39, group="Train", is_used=has_jobs),
    View("code", "Code", "code.js", "viewer", position=72, group="Security", is_used=_has_code),
]


@dataclass(kw_only=True, eq=False, repr=False)
class JobsFeature(Feature):
    """The jobs feature, with the parts that other features use."""

    jobs: AdminJobs
    results: AdminJobResults
    code: AdminCode


async def wire_jobs(core: Core, audit: AuditLog) -> JobsFeature:
    """Also removes what trainers have left of jobs that are over."""
    site, driver, store, blobs = core.site, core.driver, core.store, core.blobs
    machines = site.site_jobs.machines
    code = AdminCode(driver, core.effect_runner, blobs, core.mesh, core.settings.state_dir, core.notes)
    core.notes.add(code_part(code, store))
    if type(core.effect_runner.ledgers) is Ledgers:
        core.notes.add(keep_unread_totals(store))
    site.job_context.machines = machines
    site.job_context.tombstone = site.site_jobs.tombstone
    await core.trainers.tidy([job for job, machine in machines.items() if not machine.is_over])
    datasets = core.effect_runner.datasets
    results = AdminJobResults(driver, blobs, core.mesh, core.trainers, datasets)
    jobs = AdminJobs(site, driver, store, blobs, core.mesh, results, core.obstacles, core.questions)
    reviews, review_log = AdminReviews(site, code, core.questions), ReviewLog(site, store, audit)
    await review_log.open()
    core.effect_runner.on_reviews = review_log.changed

    def reconfigure(settings: SiteSettings) -> None:
        results.stop_using({name for name, dataset in datasets.items() if dataset != settings.datasets.get(name)})
        datasets.clear()
        datasets.update(settings.datasets)
        core.notes.changed()
        limit_trainers(core.trainers, settings.training)

    async def status() -> JobsStatus:
        return JobsStatus(jobs=await jobs.jobs(JOBS_AGE_S))

    async def dataset_names(arguments: object, by: str) -> DatasetNames:  # noqa: ARG001 - all members may know
        return {"names": sorted(datasets)}

    async def job_readiness(arguments: Mapping[str, Any], by: str) -> JobReadiness:  # noqa: ARG001 - the same
        from agent.daemon.jobs.moved_classes import report_readiness  # noqa: PLC0415 - few jobs need it

        return report_readiness(site, arguments)

    def metrics() -> str:
        if all(machine.is_over for machine in machines.values()):
            return render_gauges({})
        from agent.daemon.jobs.prometheus_metrics import render_jobs  # noqa: PLC0415 - only for a site with a job

        return render_jobs(driver, jobs.figures)

    def job_data() -> list[Origin]:
        return [origin for machine in machines.values() if not machine.is_over for origin in job_origins(machine.job)]

    def origins() -> list[Origin]:
        return [dataset_origin(core.settings, name) for name in datasets]

    return JobsFeature(
        holdings=_holdings(core),
        views=VIEWS,
        routes=[
            *jobs.routes(),
            _contract_route(core),
            _survey_route(core, jobs),
            *code.routes(),
            *reviews.routes(),
            *AdminCommittees(
                driver,
                audit,
                lambda machine: barred_members(site, core.mesh, machine),
                lambda machine: sites_that_know_end(site, core.mesh, machine),
            ).routes(),
            *AdminInclusionAudit(driver, store, blobs).routes(),
            *AdminJobLog(driver, core.trainers.logs).routes(),
            *result_routes.routes(results),
        ],
        questions=[
            answer_with(CODE_WAITING, reviews.answer),
            answer_with(DATASET_NAMES, dataset_names),
            answer_with(JOB_READINESS, job_readiness),
            *_link_questions(core),
        ],
        checks=[itemized(partial(_checks, core), origins)],
        status=itemized(status),
        metrics=[figures_of(job_data, metrics)],
        tasks=[review_log.run],
        reconfigure=[reconfigure],
        jobs=jobs,
        results=results,
        code=code,
    )


def _voting(core: Core) -> Finding:
    site_jobs = core.site.site_jobs
    barred, remedy = site_jobs.barred_because, "drain this site, remove its state directory and join again"
    if not site_jobs.is_barred_for_good:
        registers = (machine.register for machine in site_jobs.machines.values() if not machine.is_over)
        barred = max((register.barred_because for register in registers if register.is_held_here), default="")
        remedy = "start the other sites; atoll job show at this site says what a job waits for"
    return Finding("voting", problem_if(barred), barred or "this site votes in training jobs", remedy)


def _checks(core: Core) -> Iterator[Finding]:
    yield _voting(core)
    yield from for_each("trainers", "problem", core.trainers.memory.reports(), needs_ready=True)
    if fault := core.trainers.gpu_fault:
        remedy = "atoll doctor --gpu at this site tests its GPU; docs/operate/gpus.md explains the causes"
        yield Finding("training-fallback", "advice", f"jobs train on the CPU instead of the GPU: {fault}", remedy)
    jobs = [machine for machine in core.site.site_jobs.machines.values() if not machine.is_over]
    remedy = "atoll job show at this site names the row; see docs/train/standing-jobs.md#bad-labels and #a-new-class"
    for job in (machine.job for machine in jobs):
        if why := core.effect_runner.data_fault(job):
            unused, origin = (
                f"job {job.id} cannot use this site's data: {why}",
                dataset_origin(core.settings, job.dataset),
            )
            yield from for_each("training-rows", "advice", [unused], remedy, origins=(origin,))
    failed = (f"the last cycle of job {machine.job.id} has failed" for machine in jobs if machine.has_failed_cycle)
    yield from for_each("training-cycles", "advice", failed, "atoll job show says why", scope="cluster")
    # After such a takeover, the rounds that only the lost members knew are lost. For a standing job the advice
    # would never end.
    recovered = (
        f"job {machine.job.id} was taken over after its committee had lost its majority"
        f" ({machine.value.recoveries} times)"
        for machine in core.site.site_jobs.machines.values()
        if machine.value is not None and machine.value.recoveries and not (machine.is_over or machine.job.repeat)
    )
    yield from for_each("recovered-job", "advice", recovered, readers=Audience.STATUS)


def _holdings(core: Core) -> dict[HoldingKind, Finder]:
    def running() -> list[JobMachine]:
        return [machine for machine in core.site.site_jobs.machines.values() if not machine.is_over]

    return {
        VOTES: lambda site, _: [machine.job.id for machine in running() if site in machine.holders],
        TRAINING: lambda *_: [machine.job.id for machine in running() if machine.job.dataset in core.settings.datasets],
        BUDGETS: lambda *_: [name for name, dataset in core.settings.datasets.items() if dataset.privacy.epsilon_total],
    }


def _contract_route(core: Core) -> web.RouteDef:
    async def find(request: web.Request) -> web.Response:
        from agent.daemon.jobs.contracts import answer_contract  # noqa: PLC0415 - few sites need its many modules

        return await answer_contract(core, request)

    return LoginRoute("submitter", web.post("/1/contracts", find), is_change=False)


def _survey_route(core: Core, jobs: AdminJobs) -> web.RouteDef:
    async def survey(request: web.Request) -> web.Response:
        from agent.daemon.jobs.job_survey import answer_survey  # noqa: PLC0415 - few jobs need it

        return await answer_survey(core, jobs.figures, request)

    return LoginRoute("submitter", web.post("/1/jobs/survey", survey), is_change=False)


def _link_questions(core: Core) -> list[Answerer]:
    @cache
    def load_tests() -> "LinkTests":
        from agent.daemon.jobs.link_tests import LinkTests  # noqa: PLC0415 - few jobs need it

        return LinkTests(core)

    async def test(arguments: Mapping[str, Any], _by: str) -> LinkSpeed:
        return await load_tests().answer_test(arguments)

    async def fill(arguments: Mapping[str, Any], _by: str) -> LinkFiller:
        return load_tests().answer_filler(arguments)

    return [answer_with(LINK_TEST, test), answer_with(LINK_FILLER, fill)]
