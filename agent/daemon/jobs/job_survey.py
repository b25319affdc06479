"""Finds out what a drafted job would meet: the sites that can take part, their links, and earlier jobs like it."""

import base64
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from statistics import median
from typing import Final

from aiohttp import web

from agent.daemon.api.data_provenance import RECIPIENT
from agent.daemon.api.json_bodies import answer, read_object
from agent.daemon.api.many_sites import ask_fleet, sort_for_sample
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.output_filtering import is_outside
from agent.daemon.core.site_names import name_of
from agent.daemon.jobs.moved_classes import read_drafted_job
from agent.daemon.jobs.training_figures import TrainingFigures
from agent.logic.federation.job_state_machine import JobMachine
from agent.logic.federation.state.region import region_of
from agent.logic.membership.member_addresses import is_hidden
from agent.logic.site.site import Site
from agent.logic.training.origin_policy import job_origins
from agent.wire.answers.jobs import EarlierRounds, JobSurvey, MeasuredLinks, MeasuredTransfer
from agent.wire.capability_levels import Capability, supports
from agent.wire.catalog_documents import Job
from agent.wire.documents.kinds import BODIES, capability_for_job
from agent.wire.membership_records import Feature, SiteRecord
from agent.wire.questions import JOB_READINESS, LINK_TEST

ASKING_S: Final = 5.0
TESTING_S: Final = 15.0
"""Together less than a command waits for the agent."""
TESTED_SITES_MAX: Final = 8
"""A sample, so that a submission does not load a whole fleet's links."""
EARLIER_JOBS_MAX: Final = 8
"""Jobs whose rounds are read from the disk."""


async def answer_survey(core: Core, figures: TrainingFigures, request: web.Request) -> web.Response:
    """Take the ``body`` of a draft, and ``tests_links``."""
    asked = await read_object(request)
    job, site = read_drafted_job(asked), core.site
    records, uncounted = await _find_sites(core, job)
    regions = Counter(region_of(job, site.job_context.region(record.site)) for record in records.values())
    survey = JobSurvey(
        sites=len(records),
        uncounted_sites=uncounted,
        region_sites=[count for region, count in regions.items() if region is not None],
        hidden_sites=sum(map(is_hidden, records.values())),
        metered_sites=sum(record.is_metered for record in records.values()),
        hidden_metered_sites=sum(is_hidden(record) and record.is_metered for record in records.values()),
        has_launcher_sites=any(record.features & Feature.LAUNCHER for record in records.values()),
        links=await _test_links(core, records) if asked.get("tests_links") and len(records) > 1 else None,
        earlier=await _find_earlier_rounds(core, figures, job),
    )
    return answer(survey)


async def _find_sites(core: Core, job: Job) -> tuple[dict[str, SiteRecord], list[str]]:
    """Return the sites that offer the job their data and are not drained, and the names of those that do not tell."""
    site = core.site
    living = [site.swim.record, *(member.record for member in site.swim.members().values() if member.state == "alive")]
    records = {
        name_of(site, record.site): record
        for record in living
        if record.status == "alive"
        and supports(record, capability_for_job(job))
        and site.site_jobs.may_hold(job, record.site)
    }
    body = BODIES.pack(replace(job, deploy_sites=()))  # that list may be too long for a question
    drafted = JOB_READINESS.arguments(body=base64.b64encode(body).decode())
    found = await ask_fleet(
        records, lambda name: core.questions.ask(name, JOB_READINESS, drafted), wait_s=ASKING_S, sites_max=None
    )
    ready = {name: records[name] for name, readiness in found.answers.items() if readiness["has_data"]}
    return ready, sorted([*found.failures, *found.not_asked])


async def _test_links(core: Core, records: dict[str, SiteRecord]) -> MeasuredLinks:
    """Let each site of a ring receive from the next one, so that each link carries one test in each direction."""
    reasons = {name: why for name, record in records.items() if (why := _explain_no_test(record))}
    ring = sort_for_sample(records.keys() - reasons.keys())[:TESTED_SITES_MAX]
    sources = dict(zip(ring, ring[1:] + ring[:1], strict=True)) if len(ring) > 1 else {}
    found = await ask_fleet(
        sources,
        lambda name: core.questions.ask(name, LINK_TEST, LINK_TEST.arguments(source=sources[name])),
        wait_s=TESTING_S,
    )
    reasons |= dict.fromkeys([*found.failures, *found.not_asked], "the test has failed")
    transfers, round_trips_s = [], []
    for name, speed in sorted(found.answers.items()):
        if speed["bytes_per_s"] > 0 and speed["round_trip_s"] >= 0:
            transfers.append(MeasuredTransfer(source=sources[name], receiver=name, bytes_per_s=speed["bytes_per_s"]))
            round_trips_s.append(speed["round_trip_s"])
        else:
            reasons[name] = "the test has failed"
    return MeasuredLinks(
        transfers=transfers,
        round_trip_s=median(round_trips_s) if round_trips_s else 0.0,
        untested=dict(sorted(reasons.items())),
    )


def _explain_no_test(record: SiteRecord) -> str:
    if record.is_metered:
        return "its link is metered"
    return "" if supports(record, Capability.SPLITS_JOBS) else "it runs an older Atoll"


async def _find_earlier_rounds(core: Core, figures: TrainingFigures, job: Job) -> EarlierRounds | None:
    """Return the figures of the newest job that has trained alike, as far as this site knows its rounds."""
    for machine in _list_alike(core.site, job)[:EARLIER_JOBS_MAX]:
        if (training_s := await figures.measure_training_s(machine)) is None:
            continue
        earlier, value = machine.job, machine.value
        if job.round_steps:
            training_s *= job.round_steps / earlier.round_steps
        parameters = value and value.parameters
        size = core.blobs.size(parameters) if parameters and core.blobs.is_held(parameters) else None
        return EarlierRounds(job=earlier.id, training_s=training_s, parameters_bytes=size)
    return None


def _list_alike(site: Site, job: Job) -> Sequence[JobMachine]:
    def describe_work(job: Job) -> tuple[object, ...]:
        length = (bool(job.round_steps), bool(job.round_seconds), job.epochs)
        return job.recipe, job.code, job.dataset, job.batch, job.precision, job.privacy.is_dp_sgd, length

    alike = [
        machine
        for identifier, machine in site.site_jobs.machines.items()
        if site.site_jobs.is_whole(identifier)
        and describe_work(machine.job) == describe_work(job)
        and not machine.job.evaluate_only
        # The time of a site's training tells how many rows it has.
        and RECIPIENT.get().may_get(job_origins(machine.job))
        and not is_outside(site, machine.job)
    ]
    return sorted(alike, key=lambda machine: machine.job.begin_by_s, reverse=True)
