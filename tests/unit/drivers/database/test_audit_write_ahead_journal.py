import asyncio
import os
from pathlib import Path

import pytest

from agent.drivers.database import audit_write_ahead_journal
from agent.drivers.database.audit_write_ahead_journal import AuditJournal, read_journal
from agent.foundation.ids import SiteId
from agent.logic.audit.hash_chain import Decision
from agent.logic.audit.write_ahead_journal_format import JOURNAL_BYTES, JournalEntry, encode
from tests.unit.virtual_time import until


def entry(n: int) -> JournalEntry:
    return JournalEntry(n, Decision("forward", f"request {n}", SiteId(bytes(32)), (), n))


async def written(journal: AuditJournal, one: JournalEntry) -> int:
    """Write an entry as soon as the file is open."""
    done = asyncio.get_running_loop().create_future()
    async with asyncio.timeout(30):
        while not (number := journal.append(one, done.set_result)):  # noqa: ASYNC110 - opened by a thread
            await asyncio.sleep(0.001)
        assert await done == ""
    return number


async def test_an_entry_is_in_the_file_when_it_is_done(tmp_path: Path) -> None:
    path = tmp_path / "audit.journal"
    assert read_journal(path) == []
    journal = AuditJournal(path)
    numbers = [await written(journal, entry(n)) for n in range(3)]
    assert read_journal(path) == list(zip(numbers, map(entry, range(3)), strict=True))
    assert path.stat().st_size == JOURNAL_BYTES
    assert path.stat().st_mode & 0o777 == 0o600
    journal.close()


async def test_the_file_is_written_from_its_start_only_when_the_chain_has_all(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "audit.journal"
    monkeypatch.setattr(audit_write_ahead_journal, "JOURNAL_BYTES", int(2.5 * len(encode(1, entry(1)))))
    monkeypatch.setattr(audit_write_ahead_journal, "SECTOR_BYTES", 16)
    journal = AuditJournal(path)
    first = await written(journal, entry(1))
    last = await written(journal, entry(2))
    assert journal.append(entry(3), lambda _: None) == 0, "no room"
    journal.chained(first)
    assert journal.append(entry(3), lambda _: None) == 0, "the second is in no chain yet"
    journal.chained(last)
    following = await written(journal, entry(3))
    assert read_journal(path) == [(following, entry(3))]
    journal.close()


async def test_an_entry_that_nobody_waits_for_shares_the_next_write_of_a_sector_or_two(tmp_path, monkeypatch) -> None:
    path, sizes, pwrite = tmp_path / "audit.journal", [], os.pwrite
    journal = AuditJournal(path)
    await written(journal, entry(0))
    monkeypatch.setattr(os, "pwrite", lambda file, data, at: sizes.append(len(data)) or pwrite(file, data, at))
    for n in range(1, 21, 2):
        journal.append_later(entry(n))
        await written(journal, entry(n + 1))
    assert [sealed for _, sealed in read_journal(path)] == [entry(n) for n in range(21)]
    assert len(sizes) == 10
    assert set(sizes) == {512, 1024}
    journal.close()


async def test_an_entry_that_nobody_waits_for_is_written_though_no_other_follows(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(audit_write_ahead_journal, "LATER_S", 0.01)
    path = tmp_path / "audit.journal"
    journal = AuditJournal(path)
    async with asyncio.timeout(30):
        assert journal.append_later(entry(0)) == 0, "the file still holds the last run"
        await written(journal, entry(1))
        journal.append_later(entry(2))
        await until(lambda: len(read_journal(path)) >= 2)
    journal.close()


async def test_no_number_is_given_while_the_file_holds_the_last_run(tmp_path, monkeypatch, caplog) -> None:
    """If the chain got that number, the next start would add the last run's entries a second time."""
    path = tmp_path / "audit.journal"
    path.write_bytes(encode(7, entry(7)).ljust(JOURNAL_BYTES, b"\0"))
    monkeypatch.setattr(os, "pwrite", lambda *_: 0)  # a full disk that copies on write
    journal = AuditJournal(path)
    async with asyncio.timeout(30):
        while "cannot be written" not in caplog.text:
            assert journal.append(entry(1), lambda _: None) == 0
            await asyncio.sleep(0.001)
    assert read_journal(path) == [(7, entry(7))]
    journal.close()


async def test_without_a_file_nothing_is_taken(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    journal = AuditJournal(tmp_path / "missing" / "audit.journal")
    async with asyncio.timeout(5):
        while "no audit journal" not in caplog.text:
            assert journal.append(entry(1), lambda _: None) == 0
            await asyncio.sleep(0.001)
    assert journal.append(entry(1), lambda _: None) == 0
