"""Deletes what a site may not take into its new jurisdiction.

The list is on disk before the new certificate, and is carried out before the site starts with that certificate. So
no crash lets a site run in its new place with such files.
"""

import asyncio
import logging
import sqlite3
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from agent.config.settings import SiteSettings
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.database.sqlite_files import damaged_path
from agent.drivers.database.usage_store import DamagedUsage, UsageStore
from agent.drivers.system import keystore
from agent.drivers.system.directory_fsync_and_listing import synced
from agent.drivers.system.disk_errors import as_store_fault
from agent.drivers.telemetry.recent_log import forget_quotes
from agent.foundation.errors import Malformed, StoreFault
from agent.foundation.ids import Digest
from agent.logic.serving.usage.copy_plan import may_keep
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.residency_matching import Group, is_within

FILE_NAME = "move-cleanup"

_log = logging.getLogger("atoll.move")


@dataclass(frozen=True, slots=True)
class Cleanup:
    """What to delete once the site's certificate names ``jurisdiction``."""

    jurisdiction: str
    kept_blobs: tuple[bytes, ...]
    """All others are deleted, because nothing says where they may be."""
    paths: tuple[str, ...]
    """Files and folders, relative to the state folder."""


def schedule_cleanup(settings: SiteSettings, cleanup: Cleanup) -> None:
    """Store the list durably. Blocks."""
    with as_store_fault("the list of files to delete cannot be stored"):
        keystore.keep_beside_keys(settings.identity_dir, FILE_NAME, pack(cleanup))


async def clean_up_after_move(settings: SiteSettings, place: str, groups: Sequence[Group], blobs: BlobStore) -> None:
    """Carry out a stored list if the site has got its certificate for ``place``, and forget the list."""
    file = settings.identity_dir / FILE_NAME
    if not file.exists():
        return
    from agent.daemon.state.sample_moves import delete_samples  # noqa: PLC0415 - few sites ever move

    try:
        data = await asyncio.to_thread(file.read_bytes)
        cleanup = unpack(Cleanup, data, len(data))
        if cleanup.jurisdiction == place:
            gone = {*blobs.list(), *blobs.list_partial()} - {*map(Digest, cleanup.kept_blobs)}
            for digest in gone:
                await blobs.remove(digest)
            await asyncio.to_thread(_delete_all, [settings.state_dir / path for path in cleanup.paths])
            await asyncio.to_thread(_delete_events, settings.streams_dir, place, groups)
            await asyncio.to_thread(_delete_readings, settings.inbox_path, place, groups)
            await asyncio.to_thread(_delete_totals, settings.totals_path, place, groups)
            await asyncio.to_thread(_delete_usage, settings.usage_path, place, groups)
            if any(Path(path).parent.name == settings.samples_dir.name for path in cleanup.paths):
                from agent.daemon.core.printed_data import empty_logs  # noqa: PLC0415 - only after a move

                await asyncio.to_thread(empty_logs, settings)
            await asyncio.to_thread(delete_samples, settings, place, groups)
            await asyncio.to_thread(forget_quotes, settings.recent_log)
            _log.info("deleted what may not be in %s, including %d blobs", place, len(gone))
        _delete_all([file])  # durably: a list that came back would delete what has arrived since
    except (OSError, Malformed, sqlite3.Error) as error:
        raise StoreFault(
            f"files that may not be in {place} cannot be deleted",
            why=str(error),
            mend=f"correct that and start again; or delete them yourself, and then the list {file}",
        ) from error


def _delete_all(paths: Sequence[Path]) -> None:
    """Delete files and folders durably. A folder may be a link to another disk, or a mount point."""
    for path in paths:
        if path.is_dir():
            _empty(path)
            synced(path)
        if not path.is_mount():
            _delete(path)
    for folder in {path.parent for path in paths}:
        if folder.exists():
            synced(folder)


def _empty(folder: Path) -> None:
    for path in folder.iterdir():
        if path.name != "lost+found" or not folder.resolve().is_mount():  # that one belongs to root
            _delete(path)


def _delete(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        path.chmod(0o700)  # a job's code may have created it without permissions
        _empty(path)
        path.rmdir()
    else:
        path.unlink(missing_ok=True)


def _delete_totals(path: Path, place: str, groups: Sequence[Group]) -> None:
    from agent.drivers.database.totals_store import DamagedTotals, existing_totals  # noqa: PLC0415 - few sites move

    with existing_totals(path) as store:
        try:
            store.keep_only(lambda residency: is_within(place, residency, groups))
        except DamagedTotals:
            store.set_aside()
    _delete_all([damaged_path(path)])


def _delete_usage(path: Path, place: str, groups: Sequence[Group]) -> None:
    with closing(UsageStore(path)) as store:
        try:
            store.keep_only(lambda ledger: may_keep(ledger, place, groups))
        except DamagedUsage:
            store.set_aside()
    _delete_all([damaged_path(path)])


def _delete_readings(path: Path, place: str, groups: Sequence[Group]) -> None:
    from agent.drivers.database.inbox_store import keep_only_readings  # noqa: PLC0415 - few sites move

    keep_only_readings(path, lambda residency: is_within(place, residency, groups))


def _delete_events(folder: Path, place: str, groups: Sequence[Group]) -> None:
    from agent.drivers.database.outbox import keep_only_events  # noqa: PLC0415 - few sites move

    keep_only_events(folder, lambda residency: is_within(place, residency, groups))
