"""Prepares a job whose ``start`` had its classes in another order for a fleet with older sites.

Any site may become a job's first aggregator, and an older one would move no weights. So the file has a guard
(``GUARD_TENSOR``), on which such a site fails and asks the others to take over. It still trains and evaluates. The job
fails if no site takes over, so a job that trains keeps the guard only if an upgraded site says that it can begin.
"""

import base64
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from agent.daemon.api.many_sites import ask_fleet
from agent.daemon.core.site_names import name_of, name_some
from agent.daemon.core.site_questions import SiteQuestions
from agent.foundation.errors import Malformed, Refused
from agent.foundation.fleet_answers import FleetAnswers
from agent.logic.election.committee_selection import CommitteeCandidate, choose_substitute
from agent.logic.site.site import Site
from agent.wire.capability_levels import Capability, supports
from agent.wire.catalog_documents import Job
from agent.wire.documents.kinds import BODIES
from agent.wire.question_types import JobReadiness
from agent.wire.questions import JOB_READINESS

WAIT_S: Final = 10.0
"""Less than a command waits for the agent."""
NAMED_MAX: Final = 5
"""Sites in a remedy; any one with the data is enough."""


@dataclass(frozen=True, slots=True)
class MovePlan:
    """How to submit the job."""

    job: Job
    keeps_guard: bool = True
    warning: str = ""


def read_drafted_job(arguments: Mapping[str, Any]) -> Job:
    """Return the job of a ``DraftedJob``.

    Raises:
        Malformed: the arguments hold no job.
    """
    try:
        job = BODIES.unpack(base64.b64decode(arguments["body"]))
    except (KeyError, TypeError, ValueError):
        raise Malformed("the question's body is not base64") from None
    if not isinstance(job, Job):
        raise Malformed("the question's body is not a job")
    return job


def report_readiness(site: Site, arguments: Mapping[str, Any]) -> JobReadiness:
    """Answer what this site could do for a drafted job; errors as ``read_drafted_job``."""
    job = read_drafted_job(arguments)
    context = site.job_context
    has_data = "data" in context.permissions(job)
    allows_code = context.may_run(job) or context.awaits_code(job)
    readiness = JobReadiness(has_data=has_data, can_begin=has_data and allows_code and context.can_aggregate())
    if (allows_plain := context.allows_plain_updates(job)) is not None:
        readiness["allows_plain"] = allows_plain
    return readiness


async def plan_move(site: Site, questions: SiteQuestions, job: Job, seats: list[CommitteeCandidate]) -> MovePlan:
    """Ask the upgraded sites whether they can begin the job, if an older one might try.

    Raises:
        Refused: see ``decide_move``.
    """
    older = []
    upgraded = [name_of(site, site.me)]
    offline = []
    for member in site.swim.members().values():
        if site.identities.is_gone(member.site) or not site.site_jobs.may_hold(job, member.site):
            continue
        if not supports(member.record, Capability.MOVED_CLASSES):
            older.append(member.site)
        elif member.state in ("alive", "suspect"):
            upgraded.append(name_of(site, member.site))
        else:
            offline.append(name_of(site, member.site))
    if not older:
        return MovePlan(job)
    body = BODIES.pack(replace(job, deploy_sites=()))  # that list may be too long for a question
    drafted = JOB_READINESS.arguments(body=base64.b64encode(body).decode())
    found = await ask_fleet(
        upgraded, lambda name: questions.ask(name, JOB_READINESS, drafted), offline=offline, wait_s=WAIT_S
    )
    return decide_move(job, name_some(site, older), found, {name_of(site, seat.site): seat for seat in seats})


def decide_move(
    job: Job, older: str, found: FleetAnswers[JobReadiness], seats: dict[str, CommitteeCandidate]
) -> MovePlan:
    """Decide from the answers of the upgraded sites; ``older`` names the others.

    Raises:
        Refused: the job only evaluates, and no upgraded site has its data.
    """
    ready = [seats[name] for name, answer in found.answers.items() if answer["can_begin"] and name in seats]
    if ready:
        return MovePlan(_seat_ready_site(job, ready, [*seats.values()]))
    why = f"an older Atoll, which cannot move the weights of classes, runs at {older}"
    silent = sorted([*found.failures, *found.not_asked])
    unready = sorted(name for name, answer in found.answers.items() if answer["has_data"])
    remedies = []
    if silent:
        remedies.append(f"submit it when {', '.join(silent[:NAMED_MAX])} can respond")
    if unready:
        remedies.append(f"allow the code or end a drain at {', '.join(unready[:NAMED_MAX])}")
    remedies.append(f"upgrade a site with dataset {job.dataset!r}")
    mend = f"{', '.join(remedies)}, or list the classes as the earlier job did"
    outcome = "training has to learn the classes again"
    if job.evaluate_only:
        if not silent and not unready:
            raise Refused("the metrics would confuse the classes of start", why=why, mend=mend)
        outcome = "the job may fail, saying that start does not fit the model"
    warning = f"{why}, and no upgraded site reports that it can begin the job now. If an older one begins it, {outcome}"
    return MovePlan(job, keeps_guard=job.evaluate_only, warning=f"{warning}; {mend}")


def _seat_ready_site(job: Job, ready: list[CommitteeCandidate], seats: list[CommitteeCandidate]) -> Job:
    """Give a ready site a seat: the committee is first to aggregate, so few older sites try before it."""
    is_seated = any(seat.site in job.committee for seat in ready)
    if is_seated or len(job.committee) == 1:  # an only member keeps its seat, because the job depends on it
        return job
    kept = job.committee[:-1]
    chosen = choose_substitute(job.id, [seat for seat in seats if seat.site in kept], ready)
    return replace(job, committee=(*kept, chosen or ready[0].site))
