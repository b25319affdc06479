"""Resolves the shared dataset that a new job names."""

from agent.daemon.api.many_sites import ask_fleet
from agent.daemon.core.site_names import living_names
from agent.daemon.core.site_questions import SiteQuestions
from agent.daemon.datasets.versions import require_current
from agent.foundation.errors import Refused, UsageError
from agent.logic.federation.job_spec import JobSpec
from agent.logic.federation.round_limit import check_rounds_suffice, warn_of_rounds
from agent.logic.site.site import Site
from agent.wire.catalog_documents import SHARED_PREFIX, Job
from agent.wire.documents.shared_dataset import SharedDataset, find_current
from agent.wire.questions import DATASET_NAMES, NOTHING
from agent.wire.residency_matching import stays_within

ASKING_S_MAX = 5.0


async def resolve_shared_data(site: Site, questions: SiteQuestions, spec: JobSpec) -> bytes:
    """Return ``Job.shared_data``; empty for a job on the sites' own data.

    Raises:
        UsageError: there is no such dataset, or the job's residency is wider than the dataset's.
    """
    if not spec.shared_name:
        if has_shared_namesake(site, spec.dataset):
            await _require_own_data(site, questions, spec.dataset)
        return b""
    version = require_current(site, spec.shared_name)
    if not stays_within(spec.residency, version.residency, site.identities.groups):
        wanted = ", ".join(f'"{label}"' for label in version.residency)
        raise Refused(
            f"dataset {version.dataset} may be in {', '.join(version.residency)} only",
            why=f"the job's residency is {', '.join(spec.residency) or 'anywhere'}",
            mend=f"write residency = [{wanted}] in the job file, or a part of that",
        )
    return version.index


def check_length(site: Site, job: Job) -> str:
    """Return a warning if the job may end before its epochs.

    Raises:
        UsageError: see ``check_rounds_suffice``.
    """
    if not job.leases_samples:
        return ""
    samples, sites = require_current(site, job.shared_name).train_samples, 1 + len(living_names(site))
    check_rounds_suffice(job, samples, sites)
    return warn_of_rounds(job, samples, sites)


def has_shared_namesake(site: Site, dataset: str) -> bool:
    """Whether this site knows the plain name only as that of a shared dataset."""
    is_shared = find_current(site.catalog.of_kind(SharedDataset), dataset) is not None
    return is_shared and dataset not in site.settings.datasets


async def _require_own_data(site: Site, questions: SiteQuestions, dataset: str) -> None:
    """Refuse only if every site has said that it lacks such data."""
    found = await ask_fleet(
        living_names(site),
        lambda name: questions.ask(name, DATASET_NAMES, NOTHING),
        offline=questions.list_offline(),
        wait_s=ASKING_S_MAX,
    )
    if not found.list_unanswered() and all(dataset not in its["names"] for its in found.answers.values()):
        raise UsageError(
            f"no site has a dataset {dataset!r} of its own",
            why="a shared dataset has that name",
            mend=f'write dataset = "{SHARED_PREFIX}{dataset}" in the job file',
        )
