"""Refuses jobs at their draft for what only a site knows: earlier jobs, and the versions of the members."""

from agent.daemon.core.site_names import name_of
from agent.federation.job_spec import JobSpec
from agent.foundation.errors import Refused
from agent.site.site import Site
from agent.wire.catalog_documents import Job, Key
from agent.wire.membership_records import Feature
from agent.wire.residency_matching import covers


def check_start_residency(site: Site, spec: JobSpec, earlier_id: str) -> None:
    """Check that a job keeps the result of the job that it starts from where that one has kept it.

    Raises:
        Refused: its residency is wider.
    """
    entry = site.catalog.get(Key("job", earlier_id))
    if entry is None or not isinstance(earlier := entry.body, Job) or not earlier.residency:
        return
    groups = site.identities.groups
    if spec.residency and all(covers(earlier.residency, one, groups) for one in spec.residency):
        return
    wanted = ", ".join(f'"{one}"' for one in earlier.residency)
    raise Refused(
        f"the result of {earlier.id} may be in {', '.join(earlier.residency)} only",
        why=f"this job starts from it, and its residency is {', '.join(spec.residency) or 'anywhere'}",
        mend=f"write residency = [{wanted}] in the job file, or a part of that",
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
        if not is_gone and not member.record.features & Feature.JOBS:
            raise Refused(
                "a job with a recipe cannot have patience, start or evaluate_only in this cluster",
                why=f"{name_of(site, member.site)} runs an older Atoll, which would ignore them",
                mend="upgrade all sites, or give the job its own code",
            )
