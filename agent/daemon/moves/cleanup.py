"""Deletes what a site may not take into its new jurisdiction.

The list is on disk before the new certificate, and is carried out before the site starts with that certificate. So
no crash lets a site run in its new place with such files.
"""

import asyncio
import logging
import shutil
from dataclasses import dataclass
from pathlib import Path

from agent.config.settings import SiteSettings
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.system import keystore
from agent.drivers.system.disk_errors import as_store_fault
from agent.foundation.ids import Digest
from agent.wire.messagepack_codec import pack, unpack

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


async def clean_up_after_move(settings: SiteSettings, jurisdiction: str, blobs: BlobStore) -> None:
    """Carry out a stored list if the site has got its certificate, and forget the list."""
    file = settings.identity_dir / FILE_NAME
    if not file.exists():
        return
    with as_store_fault(f"files that may not be in {jurisdiction} cannot be deleted"):
        data = await asyncio.to_thread(file.read_bytes)
        cleanup = unpack(Cleanup, data, len(data))
        if cleanup.jurisdiction == jurisdiction:
            gone = {*blobs.list(), *blobs.list_partial()} - {*map(Digest, cleanup.kept_blobs)}
            for digest in gone:
                await blobs.remove(digest)
            for path in cleanup.paths:
                await asyncio.to_thread(_delete, settings.state_dir / path)
            _log.info("deleted what may not be in %s, including %d blobs", jurisdiction, len(gone))
        file.unlink()


def _delete(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path.resolve())
    path.unlink(missing_ok=True)
