"""Deletes what a site may not take into its new jurisdiction.

The list is on disk before the new certificate, and is carried out before the site starts with that certificate. So
no crash lets a site run in its new place with such files.
"""

import asyncio
import logging
import sqlite3
from collections.abc import Sequence
from pathlib import Path

from agent.config.settings import SiteSettings
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.system import keystore
from agent.drivers.system.disk_errors import as_store_fault
from agent.drivers.system.state_files import delete_durably
from agent.drivers.telemetry.recent_log import forget_quotes
from agent.foundation.errors import Malformed, StoreFault
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.residency_matching import Group

FILE_NAME = "move-cleanup"

_log = logging.getLogger("atoll.move")


class Cleanup(Struct):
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

    try:
        data = await asyncio.to_thread(file.read_bytes)
        cleanup = unpack(Cleanup, data, len(data))
        if cleanup.jurisdiction == place:
            gone = {*blobs.list(), *blobs.list_partial()} - {*map(Digest, cleanup.kept_blobs)}
            for digest in gone:
                await blobs.remove(digest)
            await asyncio.to_thread(delete_durably, [settings.state_dir / path for path in cleanup.paths])
            if any(Path(path).parent.name == settings.samples_dir.name for path in cleanup.paths):
                from agent.daemon.core.log_erasure import empty_logs  # noqa: PLC0415 - only after a move

                await asyncio.to_thread(empty_logs, settings)
            await asyncio.to_thread(_clean_up_stores, settings, place, groups)
            await asyncio.to_thread(forget_quotes, settings.recent_log)
            _log.info("deleted what may not be in %s, including %d blobs", place, len(gone))
        delete_durably([file])  # durably: a list that came back would delete what has arrived since
    except (OSError, Malformed, sqlite3.Error) as error:
        raise StoreFault(
            f"files that may not be in {place} cannot be deleted",
            why=str(error),
            mend=f"correct that and start again; or delete them yourself, and then the list {file}",
        ) from error


def _clean_up_stores(settings: SiteSettings, place: str, groups: Sequence[Group]) -> None:
    from agent.daemon.state.stores import RESTRICTED, list_stores, require_readable  # noqa: PLC0415 - few sites move

    mend = f"it may have data that must not be in {place}: delete it, or start a program with all features"
    require_readable(settings.state_dir, RESTRICTED, mend)
    for store in list_stores():
        store.clean_up(settings, place, groups)
