"""Entries leave the database for files, and the log stays whole until they have the stated age."""

import shutil
from contextlib import asynccontextmanager

import pytest

from agent.drivers.database import audit_archive, audit_log
from agent.drivers.database.audit_archive import AuditArchive, read_stored
from agent.drivers.database.audit_log import AuditLog
from agent.drivers.database.audit_segments import list_segments, select_newest
from agent.drivers.database.store import Store
from agent.foundation.errors import Corruption
from agent.foundation.ids import SiteId
from agent.logic.audit.hash_chain import Decision
from tests.unit.logic.membership.mesh_of_statements import Notary

ME = SiteId(bytes([1]) * 32)


@pytest.fixture(autouse=True)
def _small(monkeypatch):
    monkeypatch.setattr(audit_archive, "RECENT_ENTRIES", 5)
    monkeypatch.setattr(audit_archive, "SEGMENT_ENTRIES", 10)
    for module in (audit_archive, audit_log):
        monkeypatch.setattr(module, "PAGE_ROWS", 4)


@asynccontextmanager
async def opened(folder, more=0, subject="request"):
    """The log, with so many more entries. The time of each is its number."""
    store = await Store.open(folder / "atoll.db")
    log = await AuditLog.open(store, site=ME, signer=Notary(ME), archive=AuditArchive(store, ME, folder / "archive"))
    for _ in range(more):
        await log.write(Decision("forward", subject, ME, (), 1), log.head.sequence + 1)
    try:
        yield log, store
    finally:
        await store.close()


async def archive(log):
    await log.archive.move_old_entries(log.head.sequence, "{}")


async def check(log):
    """Return the numbers of the first and the last entry of an intact log."""
    verifier = await log.verified([log.head])
    assert verifier.findings() == []
    return verifier.entries


async def test_archived_entries_are_read_and_verified_also_after_a_restart(tmp_path):
    async with opened(tmp_path, 38) as (log, store):
        read = []
        async for rows in log.pages():
            read += [row["sequence"] for row in rows]
            await archive(log)  # under the reader's feet
        assert read == [*range(1, 39)]
        assert [row["sequence"] for row in await read_stored(store, -1, 100)] == [*range(31, 39)]
    async with opened(tmp_path) as (log, _):
        assert await check(log) == (1, 38)
        assert [await log.last_before(at_ms) for at_ms in (5, 25, 35)] == [-1, 20, 34]


async def test_a_missing_or_damaged_file_is_noticed(tmp_path):
    async with opened(tmp_path, 38) as (log, _):
        await archive(log)
        first, second, _ = list_segments(tmp_path / "archive")
        second.path.unlink()
        assert (await log.verified([])).findings() == ["audit entries 11 to 20 are missing"]
        first.path.write_bytes(first.path.read_bytes()[:-9])
        with pytest.raises(Corruption, match=first.path.name):
            await log.verified([])


@pytest.mark.parametrize(("at_ms", "first"), [(10, 1), (25, 21), (34, 34), (1000, 38)])
async def test_only_entries_of_the_stated_age_are_deleted(tmp_path, at_ms, first):
    async with opened(tmp_path, 38) as (log, _):
        await archive(log)
        await log.archive.delete_before(at_ms, log.head.sequence)
        assert await check(log) == (first, 38)


@pytest.mark.parametrize(("restored", "interrupted"), [(0, [1, 11, 21]), (20, [21]), (25, [26]), (38, [])])
async def test_an_earlier_or_new_database_continues_only_its_own_part_of_the_archive(tmp_path, restored, interrupted):
    async with opened(tmp_path, restored):
        pass
    shutil.copy(tmp_path / "atoll.db", tmp_path / "backup")
    async with opened(tmp_path, 38 - restored) as (log, _):
        await archive(log)
    shutil.copy(tmp_path / "backup", tmp_path / "atoll.db")
    async with opened(tmp_path, 50 - restored, "another") as (log, _):
        await archive(log)
        assert await check(log) == (1, 50)
        assert sorted(segment.first for segment in log.archive.list_others()) == interrupted


async def test_a_backup_with_little_room_gets_the_newest_files(tmp_path):
    async with opened(tmp_path, 38) as (log, _):
        await archive(log)
    segments = list_segments(tmp_path / "archive")
    room = sum(segment.path.stat().st_size for segment in segments[1:])
    assert [segment.last for segment in select_newest(segments, room)] == [30, 20]
