"""``atoll backup`` of a running site, which copies its own database."""

import asyncio
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from agent.cli.main import main
from agent.daemon.api.http_server import AdminServer
from agent.daemon.storage.database_copy import AdminDatabase
from agent.drivers.database.store import Store
from agent.drivers.system import age_encryption, keystore
from agent.drivers.system.clock import wall
from agent.foundation.database_write_requests import Put
from agent.foundation.errors import Busy, StoreFault
from tests.unit.daemon.fake_admin_routes import basic_routes


def names_in(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.iterdir())


async def test_a_running_site_gives_its_database_to_the_backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(age_encryption, "WORK", 4)
    state, config, secret = tmp_path / "state", tmp_path / "atoll.toml", tmp_path / "secret"
    config.write_text(f'[site]\nstate_dir = "{state}"\n')
    secret.write_text("battery staple\n")
    keystore.found_cluster(
        state / "identity",
        name="berlin",
        region="r",
        tier="edge",
        jurisdiction="DE",
        roles=(),
        passphrase="correct horse",
        now=wall(),
    )
    store = await Store.open(state / "atoll.db")
    flushed = []

    async def flush() -> None:
        flushed.append("audit")
        await store.commit([Put("meta", {"key": "last", "value": "entry"})])

    database = AdminDatabase(store, SimpleNamespace(flush=flush), state / "atoll.db")
    server = await AdminServer.start(
        state / "run/agent.sock", [*basic_routes(SimpleNamespace(status=dict)), *database.routes()]
    )
    words = (str(tmp_path / "site.backup"), "--config", str(config), "--passphrase-file", str(secret))
    assert await asyncio.to_thread(main, ["backup", *words]) == 0
    assert await asyncio.to_thread(main, ["restore", *words, "--replace"]) == 1  # an agent runs
    assert sorted(path.name for path in state.glob("atoll.db*")) == ["atoll.db", "atoll.db-wal"]
    await server.close()
    await store.close()
    assert await asyncio.to_thread(main, ["restore", *words, "--replace"]) == 0
    store = await Store.open(state / "atoll.db")
    query = "SELECT value FROM meta WHERE key = 'last'"
    assert await store.read(lambda db: db.execute(query).fetchone()) == ("entry",)
    await store.close()


async def test_a_full_disk_is_left_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "atoll.db"
    store = await Store.open(path)

    async def flush() -> None:
        pass

    (tmp_path / "atoll.db.copy").write_bytes(b"of a backup that was interrupted")
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=1 << 20))
    with pytest.raises(StoreFault, match="no room"):
        await AdminDatabase(store, SimpleNamespace(flush=flush), path).copy()
    await store.close()
    assert names_in(tmp_path) == ["atoll.db"]


async def test_a_second_copy_leaves_the_first_one_alone(tmp_path: Path) -> None:
    path = tmp_path / "atoll.db"
    store = await Store.open(path)

    async def flush() -> None:
        pass

    database = AdminDatabase(store, SimpleNamespace(flush=flush), path)
    first, second = await asyncio.gather(database.copy(), database.copy(), return_exceptions=True)
    await store.close()
    assert isinstance(second, Busy)
    assert isinstance(first, Path), first
    assert names_in(tmp_path) == ["atoll.db", "atoll.db.copy"]
