"""Finds the blobs that belong into a backup: the results of jobs, and whatever no other site is sure to have.

A copy elsewhere counts only if its site would get it back after a recovery. Otherwise two sites could each count on the
other, and recovering both in turn would lose the files.
"""

import asyncio
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from agent.config.holding_kinds import ONLY_DATASET_COPIES
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.holdings import Change
from agent.daemon.core.site_names import name_of
from agent.daemon.datasets.versions import list_versions, list_versions_in_use
from agent.daemon.models.holdings import ASKED_MAX, ask_which_held, list_not_served_elsewhere
from agent.drivers.blobs.blob_store import BlobStore
from agent.features.backups.logic.file_selection import FileGroup, FileLabels, compute_subject
from agent.foundation.errors import Busy, NotFound
from agent.foundation.ids import Digest, SiteId
from agent.logic.federation.job_state_machine import JobMachine
from agent.logic.site.site import Site
from agent.wire.catalog_documents import ModelVersion
from agent.wire.documents.shared_dataset import SharedDataset
from agent.wire.gateway_control_messages import model_key


class _Files(NamedTuple):
    title: str
    residency: tuple[str, ...]
    digests: Collection[Digest]
    is_only_copy: bool = True
    is_changing: bool = False


async def list_file_groups(core: Core) -> list[FileGroup]:
    """A site that does not answer counts as having nothing."""
    models, datasets, jobs = await asyncio.gather(_list_models(core), _list_datasets(core), _list_jobs(core))
    return await asyncio.to_thread(_measure, core.blobs, [*models, *datasets, *jobs])


def observe_files(core: Core) -> object:
    """Return a value that changes when this site may have got an only copy. It asks no other site."""
    site = core.site
    ended = {job for job, machine in site.site_jobs.machines.items() if machine.is_over}
    return _list_held_versions(site), ended, site.site_blobs.dataset_claims


def list_file_labels(site: Site) -> FileLabels:
    """Return the residencies that can change. A job's cannot."""
    models = site.versions.all_versions().values()
    labels = {_name_model(version): [version.residency] for version in models if version.residency}
    datasets = sorted(list_versions(site), key=lambda version: version.pushed_ms)
    latest = {version.dataset: version.residency for version in datasets}
    in_use = {version.name for version in list_versions_in_use(site)}
    for version in datasets:
        # A narrower residency may come with a new version, which has mostly the samples of the earlier ones.
        inherited = [] if version.name in in_use else [latest[version.dataset]]
        labels[_name_dataset(version)] = [version.residency, *inherited]
    return FileLabels({compute_subject(title): found for title, found in labels.items()}, site.trust.groups)


def _name_model(version: ModelVersion) -> str:
    return f"model {version.name}:{version.version}"


def _name_dataset(version: SharedDataset) -> str:
    return f"dataset {version.title}"


def _list_held_versions(site: Site) -> list[ModelVersion]:
    """Leave out those that another site serves, because it fetches them again."""
    return [version for version in list_not_served_elsewhere(site, site.me) if not site.held.isdisjoint(version.blobs)]


async def _list_models(core: Core) -> list[_Files]:
    site = core.site
    versions, in_use = _list_held_versions(site), site.versions.in_use()
    held = await _ask_for_models(core, versions)
    found = []
    for version in versions:
        files = _Files(_name_model(version), version.residency, version.blobs)
        own = site.held.intersection(version.blobs)
        holders = {other for other, digests in held.items() if own <= digests}
        if not holders:
            found.append(files)
        elif model_key(version.name, version.version) in in_use:
            if holders.isdisjoint(site.site_blobs.file_places.list_keepers(version)):
                found.append(files)
        elif _choose_holder(site, version, {site.me, *holders}) == site.me:
            found.append(files._replace(is_only_copy=False))
    return found


def _choose_holder(site: Site, version: ModelVersion, holders: Iterable[SiteId]) -> SiteId:
    """No site fetches a version again that is not in use. One backs it up, as a whole fleet may still have it."""
    return min(holders, key=lambda holder: (holder != version.origin, name_of(site, holder)))


async def _ask_for_models(core: Core, versions: Sequence[ModelVersion]) -> dict[SiteId, set[Digest]]:
    site, repair = core.site, core.site.site_blobs.copy_repair
    likely = {version.origin for version in versions}
    likely.update(*(repair.list_holders(model_key(version.name, version.version)) for version in versions))
    living = (member for member in site.swim.members().values() if member.state == "alive")
    asked = sorted(living, key=lambda member: member.site not in likely)[:ASKED_MAX]
    digests = sorted({digest for version in versions for digest in version.blobs})
    answers = await asyncio.gather(*(ask_which_held(core.mesh, member, digests) for member in asked))
    return {member.site: found for member, found in zip(asked, answers, strict=True) if found}


async def _list_datasets(core: Core) -> list[_Files]:
    titles = {*await core.holdings.find(ONLY_DATASET_COPIES, core.site.me, Change("backup"))}
    if not all(isinstance(title, str) for title in titles):
        raise Busy(f"the site cannot tell yet whether it has {ONLY_DATASET_COPIES.title}", mend="try again")
    shards = defaultdict[str, list[Digest]](list)
    for digest, claim in (core.site.site_blobs.dataset_claims or {}).items():
        if claim.residency is not None:
            shards[claim.owner].append(digest)
    versions = (version for version in list_versions_in_use(core.site) if version.title in titles)
    return [_Files(_name_dataset(version), version.residency, shards[version.title]) for version in versions]


async def _list_jobs(core: Core) -> list[_Files]:
    """A job's committee backs its result up even if there are copies, since no site fetches a lost one again."""
    site = core.site
    machines = [*site.site_jobs.machines.values()]
    results = [_list_results(machine) & site.held for machine in machines]
    inputs = [_list_inputs(machine) & site.held for machine in machines]
    elsewhere = await _find_elsewhere(core, machines, set[Digest]().union(*results, *inputs))
    own_ids = {site.me, *site.identity.claims.replaces}
    found = []
    for machine, result, needed in zip(machines, results, inputs, strict=True):
        job, is_only_copy = machine.job, not result <= elsewhere
        is_changing = not machine.is_over
        if is_only_copy or not own_ids.isdisjoint(machine.holders):
            found.append(_Files(f"job {job.id}", job.residency, result, is_only_copy, is_changing))
        title = f"the base and packages of job {job.id}"
        found.append(_Files(title, job.residency, needed - elsewhere, is_changing=is_changing))
    return found


def _list_results(machine: JobMachine) -> set[Digest]:
    """Return the code, the parameters and the records of rounds. No site's update may get into a backup."""
    digests = {Digest(machine.job.code), *(committed.contributions for committed in machine.history.rounds.values())}
    if (value := machine.value) is not None:
        of_open_sum = () if value.sum is None else value.sum.blobs
        digests |= value.named.difference(of_open_sum, [value.exported])  # the export counts as a model
    return digests


def _list_inputs(machine: JobMachine) -> set[Digest]:
    job = machine.job
    return {Digest(job.base), Digest(job.wheels), *(() if machine.is_over else (Digest(job.start),))}


async def _find_elsewhere(core: Core, machines: Iterable[JobMachine], digests: Collection[Digest]) -> set[Digest]:
    """Only the sites count that keep the files of jobs for good."""
    members = core.site.swim.members()
    keepers = dict.fromkeys(site for machine in machines for site in (*machine.holders, *machine.standby.sites))
    asked = [members[site] for site in keepers if site in members and members[site].state == "alive"][:ASKED_MAX]
    answers = await asyncio.gather(*(ask_which_held(core.mesh, member, sorted(digests)) for member in asked))
    return set[Digest]().union(*filter(None, answers))


def _measure(blobs: BlobStore, files: Sequence[_Files]) -> list[FileGroup]:
    def measure(digests: Iterable[Digest]) -> Iterator[tuple[Digest, int]]:
        for digest in digests:
            with suppress(NotFound, FileNotFoundError):
                yield digest, blobs.size(digest)

    groups = (
        FileGroup(found.title, found.residency, dict(measure(found.digests)), found.is_only_copy, found.is_changing)
        for found in files
    )
    return [group for group in groups if group.sizes]
