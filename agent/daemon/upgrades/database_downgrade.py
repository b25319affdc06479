"""Opens the state of a site for a former version of the agent that the installer has brought back."""

import asyncio
import logging
import shutil
from pathlib import Path

from agent import __version__
from agent.daemon.core.startup_state_loading import mark_restored
from agent.drivers.database.store import Store
from agent.drivers.database.store_downgrade import copy_for, downgrade, is_newer, replace_newer
from agent.foundation.ids import SiteId
from agent.wire.installer_messages import Journal, Phase

_log = logging.getLogger("atoll.upgrade")


async def take_back(path: Path, me: SiteId, journal: Journal) -> None:
    """If this version is back and a newer one has changed the database at ``path``, make it usable again."""
    is_back = journal.phase in (Phase.RETURNING, Phase.RETURNED) and journal.former == __version__
    if not is_back or not await asyncio.to_thread(is_newer, path):
        return
    staged = path.with_name(f"{path.name}.former")
    if await asyncio.to_thread(downgrade, path, staged):
        _log.warning("version %s has changed the database; its own tables are gone", journal.version)
    elif copy_for(path).exists():
        await stage_copy(copy_for(path), staged, me)
        _log.warning("version %s has changed the database; the copy before that is used", journal.version)
    else:
        return  # opening it says why that is impossible
    await asyncio.to_thread(replace_newer, path, staged)


async def stage_copy(copy: Path, staged: Path, me: SiteId) -> None:
    """Prepare an old copy of the database for use, although other sites rely on what this site has promised since."""
    made_at = await asyncio.to_thread(_copied, copy, staged)
    store = await Store.open(staged)
    try:
        await mark_restored(store, me, made_at)
    finally:
        await store.close()


def _copied(copy: Path, staged: Path) -> float:
    """Copy the file and return when it was made."""
    staged.unlink(missing_ok=True)
    shutil.copyfile(copy, staged)
    return copy.stat().st_mtime
