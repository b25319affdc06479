"""Puts a site together from its new keys and its sources, and moves it into the state folder."""

import asyncio
import re
import shutil
import tomllib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from agent.cli.shared.output import utc
from agent.cli.shared.text_files import read_text
from agent.cli.site.new_site_files import write_new_settings
from agent.config.initial_config_file import render, with_values
from agent.config.read import FILE_BYTES_MAX, load, parse
from agent.config.settings import SiteSettings
from agent.daemon.core.startup_state_loading import mark_restored
from agent.daemon.core.witness_record_state import SECRET_FILE
from agent.daemon.state.stores import RESTORED, get_dataset_store, list_backed_up_stores, require_readable
from agent.drivers.database.audit_segments import restore_segments
from agent.drivers.database.former_audit_logs import keep_log, list_logs
from agent.drivers.system import keystore
from agent.drivers.system.clock import wall_s
from agent.drivers.system.directory_fsync_and_listing import synced
from agent.drivers.system.former_keys import keep_former_key
from agent.drivers.system.state_files import read_owner, replace_file, sync_path
from agent.drivers.system.tensor_meaning_files import restore_memories
from agent.features.backups.cli.backup_blobs import restore_blobs
from agent.features.backups.cli.new_site import make_default_key
from agent.features.backups.cli.recovery.database import add_mesh, add_state, find_audit_gaps, opened
from agent.features.backups.cli.recovery.report import Report, list_changed_settings, listed
from agent.features.backups.cli.recovery.sources import DAMAGED_DATABASES, Source, choose_secret
from agent.features.backups.cli.recovery.workspace import Workspace
from agent.features.backups.cli.restore import keep_restrictions, make_replaced_folder, move_site
from agent.features.backups.settings import BackupsSection, has_made_key, locate_default_key
from agent.foundation.errors import ConfigError
from agent.foundation.state_entries import StateFile, StateFolder
from agent.logic.audit.gaps import store_gaps

CONNECTION_SECTIONS: Final = frozenset({"site", "listen", "network", "discovery", "membership", "page", "login"})
ISSUER_FILES: Final = ("issuer.key", "issuer.new.key", "issuer.pem")


def stage_site(
    workspace: Workspace, sources: Sequence[Source], *, is_issuer: bool, has_fleet: bool
) -> keystore.SiteKeys:
    """Make the identity folder and the database. Where sources differ, the one listed first wins."""
    identity_dir = workspace.staged / StateFolder.IDENTITY
    shutil.copytree(workspace.agent.identity_dir, identity_dir)
    for name in () if is_issuer else ISSUER_FILES:
        (identity_dir / name).unlink(missing_ok=True)
    for source in sources:
        _carry_files(source, identity_dir)
        _keep_audit_logs(source, identity_dir)
    for source in reversed(sources):
        with suppress(ConfigError):  # the site then asks others for what was sealed to that key
            keep_former_key(identity_dir, keystore.load_gossip_key(source.identity_dir))
    if secret := choose_secret(sources):
        replace_file(identity_dir / SECRET_FILE, secret)
    for path in workspace.agent.state_dir.glob(f"{StateFile.DATABASE}*"):
        shutil.copy(path, workspace.staged)
    keys = keystore.load(identity_dir)
    asyncio.run(_stage_database(workspace, sources, keys, has_fleet=has_fleet))
    for path in workspace.staged.rglob("*"):
        sync_path(path)
    return keys


def _carry_files(source: Source, identity_dir: Path) -> None:
    """The new keys and certificates are there already, so they stay."""
    for path in source.identity_dir.rglob("*"):
        target = identity_dir / path.relative_to(source.identity_dir)
        if path.is_file() and path.name not in ISSUER_FILES and not target.exists():
            if path.name == "admin.key" and not source.has_admin_key():
                continue
            target.parent.mkdir(0o700, parents=True, exist_ok=True)
            shutil.copy(path, target)


def _keep_audit_logs(source: Source, identity_dir: Path) -> None:
    damaged = [path for path in source.folder.glob(DAMAGED_DATABASES) if not path.name.endswith("-wal")]
    if source.owner is not None:
        for database in (source.database, *damaged):
            keep_log(database, source.owner, identity_dir)


async def _stage_database(
    workspace: Workspace, sources: Sequence[Source], keys: keystore.SiteKeys, *, has_fleet: bool
) -> None:
    path = workspace.staged / StateFile.DATABASE
    former = next((source.owner.identity.site for source in sources if source.owner), None)
    made_at = min((source.made_at for source in sources), default=wall_s())
    await add_mesh(path, sources, keys.cluster)
    async with opened(path) as store:
        await add_state(store, sources, has_fleet=has_fleet)
        await mark_restored(store, keys.site, made_at, former=former)
        await store.commit([store_gaps(await find_audit_gaps(sources))])
    await keep_restrictions(path, workspace.settings, keys)


def restore_stores(workspace: Workspace, backups: Sequence[Source], report: Report) -> None:
    """Add the backups' samples, files, totals, usage and meanings of tensors to those on this machine."""
    settings = workspace.settings
    for backup in backups:
        require_readable(backup.folder, RESTORED, "recover the site with a program that has all features")
    store = get_dataset_store()
    own = [name for name in workspace.list_own_datasets() if name in store.list_datasets(settings.samples_dir)]
    set_aside = {}
    for name in own:
        if not store.is_damaged(settings.samples_dir / name):
            report.kept.append(f"the samples of {name}")
            store.set_aside_damaged_requests(settings, name, lambda: make_replaced_folder(settings.state_dir), report)
        elif any(name in store.list_datasets(backup.folder / StateFolder.SAMPLES) for backup in backups):
            aside = Path(shutil.move(settings.samples_dir / name, make_replaced_folder(settings.state_dir)))
            set_aside[name] = aside
            report.check.append(f"the damaged samples of {name} are in {aside}, which no erasure reaches; delete it")
        else:
            where = "in no backup" if backups else "no backup was used; --backup-key searches for one"
            report.lost.append(f"the samples of {name}: they are damaged, and {where} (docs/operate/recover.md)")
    for backup in backups:
        samples = backup.folder / StateFolder.SAMPLES
        lacked = set(store.list_datasets(samples)).difference(own)
        for name in sorted(lacked.union(store.restore(samples, settings.samples_dir))):
            own.append(name)
            report.restored.append(f"the samples of {name}; they stay locked until later erasures are repeated")
            report.lost.append(f"samples and labels of {name} from {utc(backup.made_at)} until the loss")
        if not backup.has_only_samples:
            _restore_other_stores(backup, settings, report)
    for name, aside in set_aside.items():
        store.keep_waiting_requests(aside, settings, name, report)


def _restore_other_stores(backup: Source, settings: SiteSettings, report: Report) -> None:
    for store in list_backed_up_stores():
        if outcome := store.restore(backup.folder / store.entry, settings.state_dir / store.entry):
            report.restored.append(f"{store.title}: {outcome}")
    restore_memories(backup.folder / StateFolder.TENSOR_MEANINGS, settings.tensors_dir)
    restore_segments(backup.folder / StateFolder.AUDIT_ARCHIVE, settings.audit_archive)
    if count := restore_blobs(backup.folder, settings.blobs_dir):
        report.restored.append(f"{count:,} files of models, jobs and shared datasets")


def restore_settings(
    config: Path, state_dir: Path, backups: Sequence[Source], report: Report, *, is_new_disk: bool = False
) -> None:
    """Write the newest backup's settings file. On a new disk, it completes a file that only says how to connect."""
    if not backups:
        if write_new_settings(config, render({"site.name": report.name, "site.state_dir": state_dir})):
            report.lost.append(f"the site's own settings: {config} has the defaults")
        elif is_new_disk:
            report.lost.append(f"the site's own settings, beyond those in {config}")
        return
    text = backups[0].settings
    later_changes = f"changes to its settings file from after {utc(backups[0].made_at)}"
    if not config.exists():
        write_new_settings(config, _with_state_dir(text, state_dir, report))
        report.restored.append(f"the settings in {config}")
        report.lost.append(later_changes)
    elif is_new_disk and (completed := _complete_settings(read_text(config, FILE_BYTES_MAX), text, state_dir)):
        _rewrite(config, completed)
        report.restored.append(f"the settings in {config}, beside those that you have written there")
        report.lost.append(later_changes)
    elif changed := list_changed_settings(text, read_text(config, FILE_BYTES_MAX)):
        beside = config.with_name(f"{config.name}.restored")
        replace_file(beside, text.encode())
        report.check.append(f"{config} is unchanged, and differs from the backup's {beside} in {listed(changed)}")


def replace_lost_backup_key(config: Path, workspace: Workspace, report: Report) -> None:
    """Give the site a new default key if its settings name one that may have been lost with the disk."""
    identity_dir = workspace.staged / StateFolder.IDENTITY
    former = load(config).get_section(BackupsSection).default_recipient
    if not former or has_made_key(identity_dir, former):
        return
    recipient = make_default_key(identity_dir)
    if (changed := _override(read_text(config, FILE_BYTES_MAX), {"backups.default_recipient": recipient})) is None:
        report.check.append(f'set backups.default_recipient = "{recipient}" in {config}')
    else:
        _rewrite(config, changed)
    report.check.append(
        f"backups have a new default key; move {locate_default_key(workspace.settings.identity_dir)} off this"
        " machine. Earlier backups open only with the former key"
    )


def _rewrite(config: Path, text: str) -> None:
    replace_file(config.resolve(), text.encode(), mode=config.stat().st_mode & 0o777, owner=read_owner(config))


def _complete_settings(present: str, former: str, state_dir: Path) -> str | None:
    """Return the former file with the present one's values; None if the present one has settings of its own."""
    sections = tomllib.loads(present)
    if not sections.keys() <= CONNECTION_SECTIONS or not list_changed_settings(former, present):
        return None
    values = {f"{section}.{key}": value for section, keys in sections.items() for key, value in keys.items()}
    return _override(former, values | {"site.state_dir": str(state_dir)})


def _override(text: str, values: Mapping[str, object]) -> str | None:
    """Set keys in a file, and keep its comments; None if its layout does not allow that, or the result is invalid."""
    sections = tomllib.loads(text)
    for dotted, value in values.items():
        section, key = dotted.split(".")
        if sections.get(section, {}).get(key, value) != value:
            lines_before = rf"(^[ \t]*\[{section}\].*\n(?:(?![ \t]*\[).*\n)*?)"
            text = re.sub(rf"{lines_before}[ \t]*{key}[ \t]*=.*\n?", r"\1", text, count=1, flags=re.MULTILINE)
    with suppress(tomllib.TOMLDecodeError, ConfigError):
        if (changed := with_values(text, values)) is not None:
            parse(changed, "the backup's settings")
            return changed
    return None


def _with_state_dir(text: str, state_dir: Path, report: Report) -> str:
    former = parse(text, "the backup's settings").state_dir
    if former == state_dir:
        return text
    changed = _override(text, {"site.state_dir": str(state_dir)})
    if changed is None:
        raise ConfigError(f"the backup's settings name the state directory {former}", mend=f"add --state-dir {former}")
    report.check.append(f"the state directory is now {state_dir}; it was {former}")
    return changed


def install_site(workspace: Workspace, report: Report) -> None:
    """Move the staged site into the state folder, its identity last. This can be repeated after a power cut."""
    settings = workspace.settings
    identity_dir = workspace.staged / StateFolder.IDENTITY
    if (workspace.staged / StateFile.DATABASE).exists():
        damaged = list(settings.state_dir.glob(DAMAGED_DATABASES))
        if former := move_site(workspace.staged, settings, damaged):
            report.kept.append(f"the former keys and database, in {former}; delete it once the site works")
    elif identity_dir.exists():
        identity_dir.rename(settings.identity_dir)
        synced(settings.state_dir)
    if logs := list_logs(settings.identity_dir):
        report.restored.append(f"the audit log of the former keys, in {logs[0].parent} and in atoll audit report")
