"""Which versions of shared datasets are in use, as a site's catalog and jobs say."""

from dataclasses import replace
from difflib import get_close_matches

from agent.daemon.core.site_names import name_of
from agent.foundation.errors import NotFound
from agent.foundation.ids import SiteId
from agent.logic.site.site import Site
from agent.wire.answers.jobs import SiteWarning
from agent.wire.catalog_documents import Job
from agent.wire.documents.shared_dataset import SharedDataset, find_by_index, find_current
from agent.wire.residency_matching import is_within


def list_running_jobs(site: Site) -> list[Job]:
    """Return the jobs with a shared dataset that have not ended."""
    machines = site.site_jobs.machines.values()
    return [machine.job for machine in machines if machine.job.shared_data and not machine.is_over]


def list_versions(site: Site) -> list[SharedDataset]:
    """Return the catalog's versions, with each recovered holder under its new id. The document has the old one."""
    return [_with_successors(site, version) for version in site.catalog.of_kind(SharedDataset)]


def _with_successors(site: Site, version: SharedDataset) -> SharedDataset:
    def follow(holder: SiteId) -> SiteId:
        successor = None if holder == site.me else site.identities.successor(holder)
        if successor is None or not is_within(successor.claims.jurisdiction, version.residency, site.identities.groups):
            return holder
        return successor.site

    holders = tuple(dict.fromkeys(map(follow, version.holders)))
    former = tuple(holder for holder in dict.fromkeys(map(follow, version.former_holders)) if holder not in holders)
    if (holders, former) == (version.holders, version.former_holders):
        return version
    return replace(version, holders=holders, former_holders=former)


def list_versions_in_use(site: Site) -> list[SharedDataset]:
    """Return the active versions, and those that running jobs have begun with."""
    used = {(job.shared_name, job.shared_data) for job in list_running_jobs(site)}
    return [version for version in list_versions(site) if version.is_active or (version.dataset, version.index) in used]


def is_allowed_here(site: Site, version: SharedDataset) -> bool:
    """Whether the site is within the version's residency."""
    return is_within(site.identity.claims.jurisdiction, version.residency, site.identities.groups)


def is_running(site: Site, holder: SiteId) -> bool:
    """Whether a holder is neither off nor gone for good."""
    member = site.swim.members().get(holder)
    is_alive = member is not None and member.state in ("alive", "suspect")
    return holder == site.me or (is_alive and not site.identities.is_gone(holder))


def warn_of_lost_holders(site: Site, job: Job) -> list[SiteWarning]:
    """Return a warning about each holder of the job's dataset, if none of them runs."""
    version = find_by_index(list_versions(site), job.shared_data, job.shared_name)
    if version is None or any(is_running(site, holder) for holder in version.holders):
        return []
    text = (
        f"no holder of dataset {version.title} runs, so the job stops at a shard that no other site has; "
        "start a holder, or push the same files again with atoll dataset push --copies N"
    )
    return [SiteWarning(site=holder.hex(), name=name_of(site, holder), text=text) for holder in version.holders]


def require_current(site: Site, dataset: str) -> SharedDataset:
    """Return the version that new jobs get; raises ``NotFound``."""
    versions = list_versions(site)
    if (current := find_current(versions, dataset)) is not None:
        return current
    similar = get_close_matches(dataset, {version.dataset for version in versions if version.is_active})
    raise NotFound(
        f"there is no shared dataset {dataset!r:.80}",
        why="it was removed" if any(version.dataset == dataset for version in versions) else "",
        mend=f"did you mean {' or '.join(map(repr, similar))}?"
        if similar
        else "atoll dataset list shows all, and atoll dataset push publishes one",
    )
