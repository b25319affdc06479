"""Finds what this site has that cannot go with it to another jurisdiction or region."""

from collections.abc import Iterator, Sequence
from pathlib import Path

from agent.config.data_origins import source_origins
from agent.config.holding_kinds import ONLY_COPIES, ONLY_DATASET_COPIES
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.holdings import Change
from agent.daemon.core.version_residency import forbidden_versions, list_versions
from agent.daemon.moves.cleanup import Cleanup
from agent.drivers.processes.job_logs import KEPT
from agent.foundation.countries import folded
from agent.foundation.ids import Digest
from agent.foundation.state_entries import StateFolder
from agent.logic.identity.claims import Claims
from agent.logic.site.site import Site
from agent.wire.catalog_documents import Job, Release
from agent.wire.documents.shared_dataset import SharedDataset
from agent.wire.residency_matching import is_within


def is_crossed(before: Claims, after: Claims) -> bool:
    """Whether a move changes the jurisdiction."""
    return folded(before.jurisdiction) != folded(after.jurisdiction)


def job_obstacles(site: Site, after: Claims) -> list[str]:
    """Return a sentence for each running job that relies on the site's present place."""
    found, region = [], site.identity.claims.region
    for machine in site.site_jobs.machines.values():
        job = machine.job
        if machine.is_over:
            continue
        if site.me in machine.holders and not is_within(after.jurisdiction, job.residency, site.trust.groups):
            found.append(
                f"it is on the committee of job {job.id}, which must stay in {', '.join(job.residency)}: wait for the"
                " job's end, or replace the site with `atoll job replace`"
            )
        # Its data would count in the models of two regions, or a region would lose a member of its committee.
        has_part = job.dataset in site.settings.datasets or any(site.me in part.committee for part in job.regions)
        if job.regions and has_part and after.region != region:
            found.append(
                f"job {job.id} trains by regions, and counts on it in {region}: wait for its end, or cancel it"
            )
    return found


async def obstacles(core: Core, place: str) -> list[str]:
    """Return a sentence for each thing that may not be in ``place``, and that a move must not delete by itself."""
    from agent.daemon.state.stores import RESTRICTED, find_unreadable, list_stores  # noqa: PLC0415 - few sites ever move

    site, settings = core.site, core.settings
    labels = {f"datasets.{name}": dataset.residency for name, dataset in settings.datasets.items()}
    labels |= {f"sources.{source.name}": source.residency for source in source_origins(settings)}
    found = [
        f"the data of [{table}] must stay in {', '.join(label)}: take them off the machine and remove that table, or"
        f" add {place} to its residency"
        for table, label in labels.items()
        if not is_within(place, label, site.trust.groups)
    ]
    if forbidden := forbidden_versions(site, place):
        found += [
            f"it has the only copy of {name}, which may not be in {place}: deploy that at another site, or retire it"
            for name in await core.holdings.find(ONLY_COPIES, site.me, Change("move"))
            if name in forbidden
        ]
    datasets = site.catalog.of_kind(SharedDataset)
    if bound := {version.title for version in datasets if not is_within(place, version.residency, site.trust.groups)}:
        found += [
            f"it has the only copy of dataset {name}, which may not be in {place}: add a holder with"
            " `atoll dataset keep`, or remove the dataset"
            for name in await core.holdings.find(ONLY_DATASET_COPIES, site.me, Change("move"))
            if name in bound
        ]
    found += [
        f"this program lacks the feature that can tell whether {path} may be in {place}: take it off the machine"
        for path in find_unreadable(settings.state_dir, RESTRICTED)
    ]
    for store in list_stores():
        found += await store.find_obstacles(core, place)
    return found


async def deletions(core: Core, place: str) -> list[str]:
    """Say what a move to ``place`` deletes."""
    from agent.daemon.state.stores import list_stores  # noqa: PLC0415 - few sites ever move

    records = []
    for store in list_stores():
        records += await store.describe_deleted_records(core, place)
    return cleanup_for(core, place)[1] + records


def _sort_shards(site: Site, place: str) -> dict[str, set[Digest]]:
    """Return the shards that are here, by the reason why they cannot go to ``place``; empty for those that can."""
    found: dict[str, set[Digest]] = {}
    for digest, claim in (site.site_blobs.dataset_claims or {}).items():
        if digest in site.held and claim.residency is not None:
            is_allowed = is_within(place, claim.residency, site.trust.groups)
            text = "" if is_allowed else f"dataset {claim.owner}, which must stay in {', '.join(claim.residency)}"
            found.setdefault(text, set()).add(digest)
    return found


def cleanup_for(core: Core, place: str) -> tuple[Cleanup, list[str]]:
    """Return what a move to ``place`` deletes, and the same for people."""
    site, settings, groups = core.site, core.settings, core.site.trust.groups
    kept = {Digest(build.manifest) for release in site.catalog.of_kind(Release) for build in release.builds}
    kept.update(
        blob for model in list_versions(site) if is_within(place, model.residency, groups) for blob in model.blobs
    )
    told, paths, named = list[str](), list[Path](), set[Digest]()
    for name, version in forbidden_versions(site, place).items():
        if not site.held.isdisjoint(version.blobs):
            told.append(f"model {name}, which must stay in {', '.join(version.residency)}")
            named.update(version.blobs)
    for job, machine in site.site_jobs.machines.items():
        references = machine.references()
        blobs = references.needed | references.named
        if is_within(place, machine.job.residency, groups):
            kept |= blobs
            continue
        paths += [settings.jobs_dir / job, settings.jobs_dir / KEPT / f"{job}.log"]
        if not site.held.isdisjoint(blobs):
            told.append(f"the files of job {job}, which must stay in {', '.join(machine.job.residency)}")
            named |= blobs
    if told:  # these caches were made from models and jobs, and are filled again
        paths += [*(settings.state_dir / StateFolder.ENGINES).glob("*"), *settings.packages_dir.glob("*")]
    shards = _sort_shards(site, place)
    kept |= shards.pop("", set())
    for text, digests in shards.items():
        told.append(text)
        named |= digests
    if unnamed := site.held - kept - named:
        told.append(f"blobs that no model or job names: {len(unnamed)}")
    for text, files in _forbidden_records(core, place):
        told.append(text)
        paths += files
    relative = tuple(str(path.relative_to(settings.state_dir)) for path in paths)
    return Cleanup(place, tuple(sorted(kept)), relative), told


def _forbidden_records(core: Core, place: str) -> Iterator[tuple[str, Sequence[Path]]]:
    """Yield what the site has recorded itself, for people and as files."""
    from agent.daemon.state.stores import list_stores  # noqa: PLC0415 - few sites ever move

    if logs := _forbidden_logs(core, place):
        yield f"logs of models and jobs that may not be in {place}: {len(logs)}", logs
    for store in list_stores():
        yield from store.list_deletions(core, place)


def _forbidden_logs(core: Core, place: str) -> list[Path]:
    """Code may print its data, and its log outlives the files and even the document of its model or job."""
    site, settings = core.site, core.settings
    models = {version.name for version in list_versions(site)} - {
        version.name for version in forbidden_versions(site, place).values()
    }
    jobs = {job.id for job in site.catalog.of_kind(Job) if is_within(place, job.residency, site.trust.groups)}
    folders = ((settings.model_logs_dir, models), (settings.jobs_dir / KEPT, jobs))
    return [log for folder, allowed in folders for log in folder.glob("*.log") if log.stem not in allowed]


def what_stays(place: str) -> str:
    """Say what a move to ``place`` does not delete."""
    return (
        f"these go to {place} with the machine: its database (the metrics of jobs, privacy ledgers, the audit log), its"
        " history, its own log and the samples that may be there; also"
        " your own files, backups and directories replaced-N, unless you remove them"
    )
