"""After a return to the former version, the site goes on with its state."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from agent import __version__
from agent.daemon.core.startup_state_loading import barred_because, raise_boot_epoch
from agent.daemon.upgrades.database_downgrade import take_back
from agent.drivers.database.store import Store
from agent.drivers.database.store_downgrade import copy_for, is_newer
from agent.drivers.database.store_schema import SCHEMA_VERSION
from agent.foundation.ids import SiteId
from agent.wire.installer_messages import Journal, Phase

ME = SiteId(b"m" * 32)
BACK = Journal(b"attempt", Phase.RETURNED, "9", __version__)


async def epoch(path: Path) -> int:
    store = await Store.open(path)
    try:
        return await raise_boot_epoch(store, ME)
    finally:
        await store.close()


@pytest.mark.parametrize("is_changed", [False, True])
async def test_epochs_go_on_and_lost_votes_bar_from_voting(tmp_path: Path, *, is_changed: bool) -> None:
    path = tmp_path / "atoll.db"
    assert await epoch(path) == 1
    copy_for(path).write_bytes(path.read_bytes())
    assert await epoch(path) == 2
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        if is_changed:
            database.execute("ALTER TABLE register RENAME COLUMN value TO content")
        database.execute(f"PRAGMA user_version={SCHEMA_VERSION + 1}")
    await take_back(path, ME, Journal())
    assert is_newer(path), "only after the installer has brought this version back"
    await take_back(path, ME, BACK)
    found = await epoch(path)
    assert (found > 1000) if is_changed else found == 3
    store = await Store.open(path)
    assert bool(await barred_because(store, ME)) is is_changed
    await store.close()
