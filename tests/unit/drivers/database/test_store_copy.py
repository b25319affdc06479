"""A copy of the database, made while it is written."""

import asyncio

import pytest

from agent.drivers.database import store as store_module
from agent.drivers.database.store import Store
from agent.foundation.database_write_requests import Put
from agent.foundation.errors import Busy, StoreFault


def job(number: int) -> Put:
    """Return a large row, so that copying takes long enough for commits on a busy machine."""
    value = bytes([number % 251]) * 30_000
    return Put("jobs", {"job": f"j{number:04}", "value": value, "note": ""})


async def start_copy(tmp_path, monkeypatch) -> tuple[Store, asyncio.Task[None]]:
    monkeypatch.setattr(store_module, "COPIED_PAGES", 1)
    store = await Store.open(tmp_path / "atoll.db")
    await store.commit([job(number) for number in range(400)])
    copying = asyncio.create_task(store.copy_to(tmp_path / "copy.db"))
    await asyncio.sleep(0)
    return store, copying


async def test_commits_go_on_and_are_in_the_copy(tmp_path, monkeypatch):
    store, copying = await start_copy(tmp_path, monkeypatch)
    with pytest.raises(Busy):
        await store.copy_to(tmp_path / "another.db")
    during = 400
    while not copying.done():  # a row that is copied already, and a new one
        await store.commit([Put("jobs", {"job": "j0001", "value": b"new", "note": ""}), job(during)])
        during += not copying.done()
    await copying
    await store.close()
    assert during > 400
    copy = await Store.open(tmp_path / "copy.db")
    rows = dict(await copy.read(lambda db: db.execute("SELECT job, value FROM jobs").fetchall()))
    await copy.close()
    assert copy.findings == ()
    assert rows["j0001"] == b"new"
    assert sorted(rows) == [f"j{number:04}" for number in range(len(rows))]
    assert len(rows) >= during - 1  # the last one may have come when the copy was complete


async def test_a_store_that_closes_does_not_wait_for_the_copy(tmp_path, monkeypatch):
    store, copying = await start_copy(tmp_path, monkeypatch)
    await store.close()
    with pytest.raises(StoreFault, match="not copied"):
        await copying
