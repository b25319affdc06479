"""``atoll restore``: restores a site from a backup onto this machine.

Everything is unpacked and checked beside the state folder's own files, then moved to its place, the identity last:
until it is there, this is not a site yet, and the command can be repeated.
"""

import argparse
import asyncio
import os
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from agent.cli.shared.config_lookup import config_option, config_path, own_config
from agent.cli.shared.output import clean, print_json, utc
from agent.cli.shared.passphrase import known_passphrase
from agent.cli.shared.service_user import adopt
from agent.cli.shared.text_files import create_private, read_text, unreadable
from agent.cli.site.new_site_files import keep_root_certificate, make_state_dir, require_stopped, write_new_settings
from agent.cli.site.packaged_service import is_packaged
from agent.config.holding_kinds import AUDIT_LOG, KINDS, LOCAL_MODELS, ONLY_COPIES, ONLY_DATASET_COPIES
from agent.config.read import FILE_BYTES_MAX, load, parse
from agent.config.settings import SiteSettings
from agent.daemon.state.stores import RESTORED, get_dataset_store, list_backed_up_stores, require_readable
from agent.drivers.database.audit_segments import restore_segments
from agent.drivers.database.store import Store
from agent.drivers.database.store_downgrade import copy_for, replace_newer
from agent.drivers.database.store_schema import SCHEMA_VERSION
from agent.drivers.system import keystore
from agent.drivers.system.age_encryption import refuse_encrypted_to_key
from agent.drivers.system.clock import wall
from agent.drivers.system.directory_fsync_and_listing import synced
from agent.drivers.system.keystore import SiteKeys
from agent.drivers.system.tensor_meaning_files import restore_memories
from agent.features.backups.cli.backup import BACKUP
from agent.features.backups.cli.backup_blobs import restore_blobs
from agent.features.backups.cli.backup_file import STATE, Part, read_about, read_backup
from agent.features.backups.cli.restored_audit_log import copy_later_entries, keep_audit_log
from agent.foundation.errors import ConfigError, Corruption, UsageError
from agent.foundation.magic_numbers import SQLITE
from agent.foundation.state_entries import StateFile, StateFolder
from agent.logic.identity.expired_certificate_instructions import is_too_late, join_commands, token_command
from agent.logic.identity.passphrase_normalization import normalized

REPLACED_MAX = 1000
"""Former sites that are kept in one state folder."""


def restore(args: argparse.Namespace) -> int:
    """Restore the site, and say what remains to do."""
    config = config_path(args)
    found = load(config) if config.exists() else None
    if found is not None:
        _check_unused(found, is_replacing=args.replace)
    try:
        file = args.file.open("rb")
    except OSError as error:
        raise unreadable(args.file, error) from None
    with file:
        # A backup may come through a pipe: no ``seek``.
        if file.peek(len(SQLITE)).startswith(SQLITE):
            return _use_copy(args, found)
        refuse_encrypted_to_key(file, file.peek())
        parts = read_backup(file, normalized(known_passphrase(args.passphrase_file, BACKUP)))
        about = read_about(next(parts)[1], SCHEMA_VERSION)
        text = next(parts)[1].text(FILE_BYTES_MAX)
        if found is None:
            found = parse(text, f"the settings in {args.file}")
            _check_unused(found, is_replacing=args.replace)
        make_state_dir(found)
        staged = found.state_dir / StateFolder.RESTORING
        staged_samples = staged / found.samples_dir.name
        shutil.rmtree(staged, ignore_errors=True)  # left by an interrupted restoration
        try:
            for name, part in parts:
                path = staged / name.removeprefix(STATE)
                if not (args.without_samples and path.is_relative_to(staged_samples)):
                    write_part(path, part)
            require_readable(staged, RESTORED, "restore the backup with a program that has all features")
            keys = keystore.load(staged / found.identity_dir.name)
            asyncio.run(_prepare(staged / found.store_path.name, found, keys, about["made_at"]))
            asyncio.run(keep_restrictions(staged / found.store_path.name, found, keys))
            about["audit_log_kept"] = keep_audit_log(staged, found, keys.site)
            for folder, _, _ in os.walk(staged):
                synced(Path(folder))
            about |= _restore_stores(staged, found)
            former = move_site(staged, found)
        except OSError as error:
            raise ConfigError(
                f"the site cannot be written to {found.state_dir}",
                why=error.strerror or str(error),
                mend="check owner, permissions and free space there",
            ) from error
        finally:
            shutil.rmtree(staged, ignore_errors=True)
    is_new = write_new_settings(config, text)
    keep_root_certificate(keys.root, config)
    adopt(found, config)
    _print_result(args, about, found, former, None if is_new else text)
    _warn_if_token_is_needed(args, keys)
    return 0


def _restore_stores(staged: Path, found: SiteSettings) -> dict[str, Any]:
    """Join what the backup has beside its keys and database with what is here; return the keys for ``--json``."""
    samples = get_dataset_store()
    erased = samples.restore(staged / found.samples_dir.name, found.samples_dir)
    outcome: dict[str, Any] = {
        "samples_kept": [name for name in samples.list_datasets(found.samples_dir) if name not in erased],
        "samples_restored": [*erased],
        "samples_locked": [name for name, count in erased.items() if count is None],
        "samples_erased": {name: count for name, count in erased.items() if count is not None},
    }
    for store in list_backed_up_stores():
        outcome[store.name] = store.restore(staged / store.entry, found.state_dir / store.entry)
    restore_memories(staged / found.tensors_dir.name, found.tensors_dir)
    restore_segments(staged / found.audit_archive.name, found.audit_archive)
    outcome["files_kept"] = bool(LOCAL_MODELS.files(found))
    outcome["files_restored"] = restore_blobs(staged, found.blobs_dir)
    return outcome


def _warn_if_token_is_needed(args: argparse.Namespace, keys: SiteKeys) -> None:
    identity, now = keys.identity, wall()
    if is_too_late(identity, now) and keys.issuer is None:  # an issuer certifies its own site
        commands = join_commands(own_config(args))
        print(
            "atoll: WARNING: the backup's certificate is too old to be renewed, so other sites refuse this one. Create"
            f" a token at an issuer ({token_command(identity.claims)}), then join again here ({commands})",
            file=sys.stderr,
        )


def _use_copy(args: argparse.Namespace, found: SiteSettings | None) -> int:
    """Go back to the database that a newer version has copied before it changed the format."""
    from agent.daemon.upgrades.database_downgrade import stage_copy  # noqa: PLC0415 - much of the agent

    if found is None or args.file.absolute() != copy_for(found.store_path).absolute():
        raise UsageError(
            f"{args.file} is not a copy of this site's database for this version",
            mend="name a file from `atoll backup`, or the copy that `atoll run` names",
        )
    keys = keystore.load(found.identity_dir)
    staged = found.store_path.with_suffix(".former")
    asyncio.run(stage_copy(args.file, staged, keys.site))
    asyncio.run(keep_restrictions(staged, found, keys))
    copy_later_entries(staged, found, keys.site)
    replace_newer(found.store_path, staged)
    adopt(found, config_path(args))
    if args.json:
        print_json({"file": str(args.file), "database": str(found.store_path)})
    else:
        print(f"the site continues with {args.file}; it does not vote in training jobs until it has caught up")
    return 0


def _check_unused(found: SiteSettings, *, is_replacing: bool) -> None:
    """Check that no agent runs here, and that there is no site, or that it may be replaced."""
    require_stopped(found)
    if (found.identity_dir / "chain.pem").exists() and not is_replacing:
        raise UsageError(
            f"there is a site in {found.state_dir}",
            why="its keys and database would be replaced",
            mend="add --replace, which moves them into another directory there",
        )


def write_part(path: Path, part: Part) -> None:
    """Unpack one file of a backup durably."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with create_private(path) as file:
        shutil.copyfileobj(part, file)
        file.flush()
        os.fsync(file.fileno())


async def _prepare(path: Path, found: SiteSettings, keys: SiteKeys, made_at: float) -> None:
    """Bring the database to this version, and mark it as possibly out of date."""
    from agent.daemon.core.last_run import LastRunFile  # noqa: PLC0415 - much of the agent
    from agent.daemon.core.startup_state_loading import mark_restored  # noqa: PLC0415 - the same

    used = LastRunFile(found.state_dir, keys.site).stored.boot_epoch
    store = await Store.open(path)
    try:
        await mark_restored(store, keys.site, made_at, used)
    finally:
        await store.close()


async def keep_restrictions(path: Path, found: SiteSettings, keys: SiteKeys) -> None:
    """Add to an earlier database the policies and revocations that this machine has learnt since."""
    from agent.daemon.core import restrictions_copy, revoked_code  # noqa: PLC0415 - much of the agent

    if not any((found.state_dir / name).exists() for name in (StateFolder.REVOKED_CODE, StateFile.RESTRICTIONS)):
        return
    store = await Store.open(path)
    try:
        await revoked_code.apply_revocations(found.state_dir, store)
        await restrictions_copy.apply_restrictions(found.state_dir, store, keys)
    except Corruption as error:
        print(
            f"atoll: WARNING: {error.what}, so policies and revoked keys are those of the backup until another site has"
            " sent later ones; at a single site, apply your catalog again",
            file=sys.stderr,
        )
    finally:
        await store.close()


def make_replaced_folder(state_dir: Path) -> Path:
    """Make the next ``replaced-N``."""
    folders = (state_dir / f"{StateFolder.REPLACED}{number}" for number in range(1, REPLACED_MAX))
    folder = next(folder for folder in folders if not folder.exists())
    folder.mkdir(mode=0o700)
    return folder


def move_site(staged: Path, found: SiteSettings, outdated: Sequence[Path] = ()) -> Path | None:
    """Put everything in its place; return the folder with what was there before, and with the ``outdated`` files."""
    state = found.state_dir
    store = found.store_path
    log = store.with_name(f"{store.name}-wal")
    places = (found.identity_dir, store, log, found.audit_journal, found.machine_file, found.enrolling_dir)
    former = None
    if there := [place for place in (*places, *outdated) if place.exists()]:
        former = make_replaced_folder(state)
        for place in there:
            place.rename(former / place.name)
    for place in reversed(places):
        if (staged / place.name).exists():
            (staged / place.name).rename(place)
            synced(state)
    return former


def _print_result(
    args: argparse.Namespace, about: dict[str, Any], found: SiteSettings, former: Path | None, settings: str | None
) -> None:
    """``settings``: the backup's, if there were others here already."""
    config = config_path(args)
    beside = None
    if settings is not None and settings != read_text(config, FILE_BYTES_MAX):
        beside = config.with_name(f"{config.name}.restored")
        beside.write_text(settings, encoding="utf-8")
    # The site may have got things after the backup, so only files that are here now rule out a loss.
    is_back = {
        AUDIT_LOG: about["audit_log_kept"],
        LOCAL_MODELS: about["files_kept"],
        **dict.fromkeys((ONLY_COPIES, ONLY_DATASET_COPIES), about["files_kept"] or about.get("has_only_copies")),
    }
    lacking = (kind for kind in KINDS.values() if not is_back.get(kind, kind.files(found)))
    not_back = [kind.row("restore") for kind in lacking if kind.restore.text]
    if found.membership.link == "metered" and found.membership.transfers and not about["files_kept"]:
        print(
            "atoll: this metered site fetches the models of its streams immediately, and other models only at"
            f" {found.membership.transfers}; once it runs, `atoll model load NAME` fetches one earlier",
            file=sys.stderr,
        )
    if restored := ", ".join(about["samples_locked"]):
        print(
            f"atoll: WARNING: the samples of {clean(restored)} are back as of {utc(about['made_at'])}, without later"
            " labels, and with every person who was forgotten since; they are locked until the agent has repeated"
            " the erasures that other sites remember. At a single site, or if `atoll doctor` says so, repeat each later"
            " `atoll dataset forget` yourself, and then run `atoll dataset release NAME`",
            file=sys.stderr,
        )
    if args.json:
        print_json(
            {
                **about,
                "not_back": not_back,
                "state_dir": str(found.state_dir),
                "former": former and str(former),
                "config": str(config),
                "config_of_backup": beside and str(beside),
            }
        )
        return
    print(f"{clean(about['name'])} ({about['site'][:8]}) is back as of {utc(about['made_at'])}")
    print(f"state      {found.state_dir}")
    print(f"settings   {config}" + (f" is unchanged; the backup's are in {beside}" if beside else ""))
    if former is not None:
        print(f"former     the site that was here is in {former}")
    _print_kept(about, found)
    for row in not_back:
        print(f"check      {row.text}")
    print("first      make sure that the old machine does not run: two sites with one identity")
    print("           exclude each other")
    print("           if the hub was replaced since, add the new one's address to [discovery] seeds")
    if is_packaged(config):
        print("next       systemctl enable --now atoll")
    else:
        print(f"next       atoll run{config_option(args)}   (or: systemctl enable --now atoll)")
    print("then       atoll witnesses list: on a new disk, later revocations of tokens and code come from these")
    print("           without witnesses, revoke them again (atoll app token list, atoll code list)")
    print("           atoll token create: unused join tokens are no longer valid")


def _print_kept(about: dict[str, Any], found: SiteSettings) -> None:
    if kept := ", ".join(about["samples_kept"]):
        print(f"samples    those of {kept} in {found.samples_dir} are unchanged; a backup never replaces them")
        print("           if atoll doctor calls them damaged, delete their directory and restore again")
    for name, count in about["samples_erased"].items():
        print(f"samples    those of {clean(name)} are back, without later labels; {count} stay erased or expired")
    for store in list_backed_up_stores():
        if about[store.name]:
            print(f"{store.name:<10} {clean(about[store.name])}")
    if about["files_restored"]:
        print(f"files      {about['files_restored']:,} of models, jobs and shared datasets are back")
    if about["audit_log_kept"]:
        print("audit log  it keeps the entries that this machine has written since the backup")
