"""Finds out what a recovery could not bring back."""

import tomllib
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from agent.cli.shared.output import utc
from agent.cli.shared.text_files import read_text
from agent.config.data_origins import source_origins
from agent.config.delegation import settings_in
from agent.config.holding_kinds import AWAITED_FEEDBACK, EVENTS, HISTORY, SNAPSHOTS
from agent.config.layers import read_own
from agent.config.protections import protected
from agent.config.read import FILE_BYTES_MAX
from agent.config.settings import SiteSettings
from agent.config.stored_documents import read_state
from agent.daemon.api.many_sites import ask_fleet
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.site_names import living_names
from agent.daemon.datasets.versions import list_versions
from agent.daemon.models.holdings import ask_which_held
from agent.daemon.state.stores import get_dataset_store
from agent.drivers.blobs.blob_store import BlobStore
from agent.features.backups.cli.recovery.database import read_versions
from agent.features.backups.cli.recovery.report import Report, listed
from agent.features.backups.cli.recovery.sources import Source
from agent.features.backups.cli.recovery.workspace import Workspace
from agent.foundation.ids import Digest
from agent.wire.catalog_documents import Job

_DATABASE = "application tokens, code approvals and audit entries"


async def list_lost_models(core: Core, settings: SiteSettings, sources: Sequence[Source]) -> list[str]:
    """Name the versions whose files are not on this machine, in a backup or at a site that answers."""
    known = list(core.site.versions.all_versions().values())
    if not known and sources:  # a single site has nobody to tell it the catalog
        known = await read_versions(sources[0])
    versions = [version for version in known if not version.is_retired]
    missing = {blob for version in versions for blob in version.blobs}.difference(BlobStore(settings.blobs_dir).list())
    missing.difference_update(*(source.list_blobs() for source in sources if not source.has_only_samples))
    await _drop_held_elsewhere(core, missing)
    lost = [f"{version.name}:{version.version}" for version in versions if missing.intersection(version.blobs)]
    return [f"the files of {listed(lost)}, which no responding site has: push them again"] if lost else []


async def describe_datasets(core: Core, settings: SiteSettings, sources: Sequence[Source], report: Report) -> None:
    """Say what becomes of the site's copies of shared datasets. A complete copy has the index."""
    versions = [
        version for version in list_versions(core.site) if version.is_active and core.site.me in version.holders
    ]
    indexes = {version.index for version in versions}
    missing = indexes.difference(BlobStore(settings.blobs_dir).list(), *(source.list_blobs() for source in sources))
    fetched = [version.title for version in versions if version.index in missing]
    await _drop_held_elsewhere(core, missing)
    lost = [version.title for version in versions if version.index in missing]
    if lost:
        report.lost.append(f"the shared datasets {listed(lost)}, which no responding site has: push them again")
    if fetched := [title for title in fetched if title not in lost]:
        report.check.append(
            f"the agent fetches its copies of the shared datasets {listed(fetched)}; recover no other holder until"
            " atoll dataset show calls them complete"
        )


async def _drop_held_elsewhere(core: Core, missing: set[Digest]) -> None:
    async def ask(name: str) -> None:
        missing.difference_update(await ask_which_held(core.mesh, core.questions.member(name), sorted(missing)) or ())

    await ask_fleet(living_names(core.site), ask, sites_max=None)


def describe_jobs(core: Core, backups: Sequence[Source], report: Report) -> None:
    """Say which results of jobs a new disk may lack."""
    if jobs := [job.id for job in core.site.catalog.of_kind(Job) if not job.is_cancelled]:
        is_complete = bool(backups) and backups[0].has_only_copies
        lacked = f"from after {utc(backups[0].made_at)}" if is_complete else "that no backup has"
        report.check.append(
            f"parameters of jobs ({listed(jobs)}) {lacked}: once the agent runs, atoll job result fetches them"
            " if another site still has them; if none has, submit the job again"
        )


def describe_database(sources: Sequence[Source], report: Report, *, has_fleet: bool) -> None:
    """Say what has become of the database's rows."""
    own = next((source for source in sources if not source.origin), None)
    backups = [source for source in sources if source.origin]
    if has_fleet:
        report.restored.append("the catalog and the trust log, from other sites; the agent fetches its models")
    if backups:
        report.restored.append(f"the backup's {_DATABASE}, and its privacy ledgers")
    if own is not None:
        report.kept.append("all intact rows of the database, and the other files in the state directory")
    if own is not None and own.is_current:
        return
    since = f" from after {utc(backups[-1 if own else 0].made_at)}" if backups else ""
    if own is not None:
        report.lost.append(f"application tokens{since} that are older than the damage, and the damaged rows")
    else:
        report.lost.append(f"the site's own {_DATABASE}{since}")
    if backups and has_fleet and backups[0].is_before_witnesses:
        report.check.append(
            f"the backup is from 0.4 or earlier, so no witness may know the revocations and erasures{since}:"
            " see atoll app token list and atoll code list, and repeat them"
        )
    if backups and not has_fleet:
        report.check.append(f"no other site knows of revocations, erasures and catalog changes{since}: repeat them")


def read_recovered_settings(config: Path, workspace: Workspace) -> SiteSettings:
    """Return the settings with which the staged site will start, those of the fleet included."""
    stored = read_state(SiteSettings(site=replace(workspace.settings.site, state_dir=workspace.staged)))
    return protected(read_own(config), stored.in_effect(), stored).settings


def describe_budgets(settings: SiteSettings, report: Report) -> None:
    """Only the agent can tell whether its witnesses know all that was spent."""
    if budgets := [name for name, dataset in settings.datasets.items() if dataset.privacy.epsilon_total]:
        report.check.append(
            f"once the agent runs, atoll doctor says if the budgets of {listed(budgets)} need confirming"
        )


def describe_lost_disk(config: Path, settings: SiteSettings, backups: Sequence[Source], report: Report) -> None:
    """Name what a site with the recovered settings has had on its disk only."""
    if not backups:
        report.lost.append("all samples, labels, totals of streams and drawn lines that it had, as no backup was used")
    collecting = [name for name, dataset in settings.datasets.items() if dataset.collect]
    if backups and (
        lacking := sorted(set(collecting).difference(get_dataset_store().list_datasets(settings.samples_dir)))
    ):
        report.lost.append(f"all samples and labels of {listed(lacking)}, which the backup does not have")
    if backups and source_origins(settings):
        report.lost.append(f"totals of streams and drawn lines from after {utc(backups[0].made_at)}")
    kinds = [HISTORY]
    if source_origins(settings) or not backups:  # without a backup, its former settings are not known
        kinds += [EVENTS, SNAPSHOTS]
    if collecting or not backups:
        kinds.append(AWAITED_FEEDBACK)
    report.lost += [kind.title for kind in kinds if not kind.files(settings)]
    report.lost.append("its drain, if it had one with --keep")
    for setting in settings_in(tomllib.loads(read_text(config, FILE_BYTES_MAX))):
        names_file = setting.is_path and setting.path[0] != "site" and isinstance(setting.value, str)
        if names_file and not Path(setting.value).exists():
            report.lost.append(f"{setting.value}, which {setting.key} names: put it back")
