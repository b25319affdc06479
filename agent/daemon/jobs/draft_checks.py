"""Checks a drafted job against what only a site knows: earlier jobs, deployments, and the versions of the members."""

from agent.daemon.core.site_names import name_of, name_some
from agent.foundation.errors import Refused
from agent.logic.federation.job_spec import JobSpec
from agent.logic.site.site import Site
from agent.wire.capability_levels import Capability, supports
from agent.wire.catalog_documents import Deployment, Job, Key
from agent.wire.membership_records import Feature
from agent.wire.residency_matching import stays_within


def check_earlier_residency(site: Site, spec: JobSpec, start_job: str) -> None:
    """Check that a job whose ``start`` or ``base`` is an earlier job's result stays within that job's residency.

    Raises:
        Refused: its residency is wider.
    """
    entry = site.catalog.get(Key("job", start_job))
    if entry is not None and isinstance(entry.body, Job):
        _check_within(site, spec, [entry.body])
    # A base is uploaded as it is, so its digest tells whose parameters it holds.
    makers = [
        machine.job
        for machine in site.site_jobs.machines.values()
        if machine.value is not None and spec.base in {blob.hex() for blob in machine.value.named}
    ]
    if makers:
        _check_within(site, spec, makers)


def _check_within(site: Site, spec: JobSpec, makers: list[Job]) -> None:
    """Refuse unless the job's residency is within that of a job in ``makers``.

    There may be several makers, because jobs with the same seed can produce the same bytes.
    """
    groups = site.identities.groups
    if any(stays_within(spec.residency, job.residency, groups) for job in makers):
        return
    earlier = makers[0]
    wanted = ", ".join(f'"{label}"' for label in earlier.residency)
    raise Refused(
        f"the result of {earlier.id} may be in {', '.join(earlier.residency)} only",
        why=f"this job builds on it, and its residency is {', '.join(spec.residency) or 'anywhere'}",
        mend=f"write residency = [{wanted}] in the job file, or a part of that",
    )


def check_publish_base(site: Site, spec: JobSpec) -> None:
    """Raise ``Refused`` unless the job's ``publish_base``, if any, is a version that this site knows."""
    if spec.publish_base and site.catalog.get(Key("model", spec.publish_base)) is None:
        raise Refused(
            f"publish_base is {spec.publish_base!r}, which is no pushed version of a model",
            mend="name one as NAME:VERSION, as atoll job submit does",
        )


def unserved_result(site: Site, job: Job) -> str:
    """Warn if the deployment of the model that a job publishes keeps the result from applications; else empty."""
    entry = site.catalog.get(Key("deployment", job.publish))
    deployment = entry and entry.body
    if not isinstance(deployment, Deployment) or not deployment.is_active or deployment.rollout is not None:
        return ""
    return (
        f"applications will still get {deployment.model}:{deployment.version}, because its deployment has no rollout;"
        f" to let this job replace it, apply [deployment.{deployment.model}.rollout] (docs/publish/rollouts.md)"
    )


def warn_of_launchers(site: Site, job: Job) -> str:
    """Warn if a living site could not follow the job's ``overlap``; else empty."""
    if not job.overlap:
        return ""
    living = [site.swim.record, *(member.record for member in site.swim.members().values() if member.state == "alive")]
    launching = [record.site for record in living if record.features & Feature.LAUNCHER]
    if not (sites := [other for other in launching if site.site_jobs.may_hold(job, other)]):
        return ""
    return (
        f"a site with a launcher cannot overlap ({name_some(site, sites)}): if it takes part, it trains only once it"
        " has the round's parameters, and the others wait for it"
    )


def check_recipe_is_understood(site: Site, spec: JobSpec) -> None:
    """Check that no member would ignore a key of a job with a recipe; a job with code is refused by such members.

    Raises:
        Refused: one runs an older version.
    """
    if spec.code or not spec.controls_rounds:
        return
    for member in site.swim.members().values():
        is_gone = member.state == "left" or site.identities.is_gone(member.site)
        if not is_gone and not supports(member.record, Capability.JOBS):
            raise Refused(
                "a job with a recipe cannot have patience, start or evaluate_only in this cluster",
                why=f"{name_of(site, member.site)} runs an older Atoll, which would ignore them",
                mend="upgrade all sites, or give the job its own code",
            )
