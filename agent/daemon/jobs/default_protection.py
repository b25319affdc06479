"""Gives a job on private data secure aggregation, unless the sites that have the data allow plain updates.

This only spares the author a job that nobody would train. Each site enforces its own settings.
"""

import base64
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final, NamedTuple

from agent.daemon.api.many_sites import ask_fleet
from agent.daemon.core.site_names import name_of
from agent.daemon.core.site_questions import SiteQuestions
from agent.drivers.training.job_files import parse_job_file
from agent.foundation.errors import Refused, UsageError
from agent.foundation.fleet_answers import FleetAnswers
from agent.foundation.ids import JobId
from agent.logic.federation.job_spec import JobSpec
from agent.logic.federation.job_spec_update_keys import get_privacy_table, with_secure_sum
from agent.logic.site.site import Site
from agent.logic.training.minimum_privacy import ALLOWING_PLAIN_UPDATES
from agent.wire.documents.kinds import BODIES
from agent.wire.question_types import JobReadiness
from agent.wire.questions import JOB_READINESS

WAIT_S: Final = 10.0
"""Less than a command waits for the agent."""
NAMED_MAX: Final = 5
SECURE_SITES_MIN: Final = 3


class ProtectedSpec(NamedTuple):
    """The job to draft, and what its author should know about the choice."""

    spec: JobSpec
    warning: str = ""


async def choose_protection(
    site: Site, questions: SiteQuestions, raw: Mapping[str, Any], spec: JobSpec
) -> ProtectedSpec:
    """Ask the sites within the job's residency what they allow; the rest is as in ``decide_protection``."""
    if spec.shared_name or spec.privacy.secure_sum:
        return ProtectedSpec(spec)
    job = spec.job(identifier=JobId(f"{spec.name}-00000000"), committee=(site.me,))
    names = [
        name_of(site, member)
        for member in (site.me, *site.swim.members())
        if not site.identities.is_gone(member) and not site.job_context.is_outside(job, member)
    ]
    body = BODIES.pack(replace(job, deploy_sites=()))  # that list may be too long for a question
    drafted = JOB_READINESS.arguments(body=base64.b64encode(body).decode())
    found = await ask_fleet(
        names, lambda name: questions.ask(name, JOB_READINESS, drafted), wait_s=WAIT_S, sites_max=None
    )
    return decide_protection(raw, spec, found)


def decide_protection(raw: Mapping[str, Any], spec: JobSpec, found: FleetAnswers[JobReadiness]) -> ProtectedSpec:
    """Decide from the sites' answers about the job without secure aggregation. ``raw`` has the keys of ``spec``.

    Raises:
        Refused: the job cannot have secure aggregation, and too few sites allow plain updates.
    """
    answers = found.answers
    refusing = sorted(name for name, answer in answers.items() if answer.get("allows_plain") is False)
    willing = sum(answer.get("allows_plain", answer["has_data"]) for answer in answers.values())
    silent = len(found.failures) + len(found.not_asked)
    if willing and not refusing:
        return ProtectedSpec(spec)
    try:
        secure = _secure_spec(raw, spec, len(answers) + silent)
    except UsageError as error:
        obstacle = " ".join((error.why or error.what).split())
    else:
        return ProtectedSpec(secure, _warn_of_few_sites(spec, len(refusing) + willing + silent))
    if not refusing:
        return ProtectedSpec(spec)
    more = f" and {len(refusing) - NAMED_MAX} more" if len(refusing) > NAMED_MAX else ""
    what = f"dataset '{spec.dataset}' needs secure aggregation at {', '.join(refusing[:NAMED_MAX])}{more}"
    if willing + silent < spec.sites_min:
        raise Refused(what, why=obstacle, mend=f"otherwise, {ALLOWING_PLAIN_UPDATES}")
    return ProtectedSpec(spec, f"{what}, which take no part ({obstacle}); {ALLOWING_PLAIN_UPDATES}")


def _secure_spec(raw: Mapping[str, Any], spec: JobSpec, sites: int) -> JobSpec:
    """Return the same job with secure aggregation. ``sites``: how many could ever take part.

    Raises:
        UsageError: it cannot have that, or only if its author says so.
    """
    if sites == 1:
        raise UsageError("that takes three sites; to train at this one alone, write sites_min = 1 in the job file")
    if sites < SECURE_SITES_MIN:
        raise UsageError(f"that takes three sites, and the job can have {sites}")
    if get_privacy_table(raw).get("secure_sum") is False:
        raise UsageError("the job file has secure_sum = false; remove that key")
    if spec.privacy.document().is_enforced:  # its epsilon would depend on the other sites' honesty
        raise UsageError("the sites would then share the job's noise; accept that with [privacy] secure_sum = true")
    return replace(parse_job_file(with_secure_sum(raw)), takes_run=spec.takes_run)


def _warn_of_few_sites(spec: JobSpec, sites: int) -> str:
    if sites >= SECURE_SITES_MIN:
        return ""
    return (
        f"the job has secure aggregation, so it waits until three sites have dataset '{spec.dataset}';"
        f" with fewer, submit it again after this: {ALLOWING_PLAIN_UPDATES}"
    )
