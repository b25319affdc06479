import asyncio
from collections.abc import Sequence
from pathlib import Path

import pytest

from agent.drivers.database import audit_log
from agent.drivers.database.audit_log import AuditLog
from agent.drivers.database.store import Store
from agent.foundation.database_write_requests import Put, Write
from agent.foundation.errors import Busy, StoreFault
from agent.foundation.ids import SiteId
from agent.logic.audit.hash_chain import START, Decision, Head, decoded
from agent.logic.audit.write_ahead_journal_format import JournalEntry, encode
from tests.unit.logic.membership.mesh_of_statements import Notary

ME = SiteId(bytes([1]) * 32)


def decision(n: int) -> Decision:
    return Decision("forward", f"request {n}", ME, (), n)


async def findings(log: AuditLog, *known: Head) -> list[str]:
    return (await log.verified(known)).findings()


async def test_an_entry_is_durable_when_write_returns(tmp_path: Path) -> None:
    store = await Store.open(tmp_path / "atoll.db")
    log = await AuditLog.open(store, site=ME, signer=Notary(ME))
    assert log.head == START
    await log.write(decision(1), 10)
    head = await log.write(decision(2), 11)
    assert head == log.head
    await store.close()
    store = await Store.open(tmp_path / "atoll.db")
    log = await AuditLog.open(store, site=ME, signer=Notary(ME))
    assert log.head == head
    await log.write(decision(3), 12)
    assert await findings(log, head) == []
    assert "not the one known" in (await findings(log, Head(2, bytes(32))))[0]
    await store.close()


async def test_many_at_once_make_one_chain(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit_log, "PAGE_ROWS", 7)
    store = await Store.open(tmp_path / "atoll.db")
    log = await AuditLog.open(store, site=ME, signer=Notary(ME))
    heads = await asyncio.gather(*[log.write(decision(n), n) for n in range(100)])
    assert [head.sequence for head in heads] == list(range(1, 101))
    assert await findings(log, log.head) == []
    await log.close()
    await store.close()


async def test_a_failed_commit_refuses_its_decisions_and_leaves_no_gap(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = await Store.open(tmp_path / "atoll.db")
    log = await AuditLog.open(store, site=ME, signer=Notary(ME))
    await log.write(decision(0), 0)
    submit, calls, faults = store.submit, 0, list[str]()

    def sometimes_full(writes: Sequence[Write]) -> asyncio.Future[None]:
        nonlocal calls
        calls += 1
        if calls > 1:
            faults.append(log.fault)
            return submit(writes)
        failed = asyncio.get_running_loop().create_future()
        failed.set_exception(StoreFault("the disk is full"))
        return failed

    monkeypatch.setattr(store, "submit", sometimes_full)
    first = asyncio.create_task(log.write(decision(1), 1))
    await asyncio.sleep(0)
    second = asyncio.create_task(log.write(decision(2), 2))
    outcomes = await asyncio.gather(first, second, return_exceptions=True)
    assert isinstance(outcomes[0], StoreFault)
    later = await log.write(decision(3), 3)
    assert await findings(log, later) == []
    assert faults == ["the disk is full", ""]
    await log.close()
    await store.close()


async def test_a_cancelled_caller_leaves_the_others_their_entries(tmp_path: Path) -> None:
    store = await Store.open(tmp_path / "atoll.db")
    log = await AuditLog.open(store, site=ME, signer=Notary(ME))
    tasks = [asyncio.create_task(log.write(decision(n), n)) for n in range(4)]
    await asyncio.sleep(0)
    tasks[0].cancel()
    outcomes = await asyncio.gather(*tasks, return_exceptions=True)
    assert [type(outcome) for outcome in outcomes] == [asyncio.CancelledError, Head, Head, Head]
    assert await findings(log, log.head) == []
    await store.close()


async def test_the_queue_is_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit_log, "WAITING_MAX", 2)
    store = await Store.open(tmp_path / "atoll.db")
    log = await AuditLog.open(store, site=ME, signer=Notary(ME))
    outcomes = await asyncio.gather(*[log.write(decision(n), n) for n in range(5)], return_exceptions=True)
    # The first is being written, two wait.
    assert [type(outcome) for outcome in outcomes] == [Head, Head, Head, Busy, Busy]
    await store.close()


async def test_a_damaged_row_is_told_by_its_number(tmp_path: Path) -> None:
    store = await Store.open(tmp_path / "atoll.db")
    log = await AuditLog.open(store, site=ME, signer=Notary(ME))
    for n in range(3):
        await log.write(decision(n), n)
    await store.commit([Put("audit", {"sequence": 2, "entry": b"garbage", "hash": bytes(32)})])
    assert "audit entry 2" in (await findings(log))[0]
    await store.close()


def outcome(n: int) -> Decision:
    return Decision("outcome", f"request {n}", ME, (), n, "200")


async def kinds(store: Store) -> list[str]:
    """What is on disk."""
    rows = await store.read(lambda db: list(db.query("SELECT * FROM audit ORDER BY sequence")))
    return [decoded(row).decision.kind for row in rows]


async def test_an_outcome_goes_with_the_next_decision_and_holds_up_none(tmp_path: Path) -> None:
    store = await Store.open(tmp_path / "atoll.db")
    log = await AuditLog.open(store, site=ME, signer=Notary(ME))
    await log.write(decision(1), 1)
    log.note(outcome(1), 2)
    assert await kinds(store) == ["forward"]
    await log.write(decision(2), 3)
    assert await kinds(store) == ["forward", "outcome", "forward"]
    log.note(outcome(2), 4)
    await log.close()
    assert await kinds(store) == ["forward", "outcome", "forward", "outcome"]
    assert await findings(log, log.head) == []
    await store.close()


@pytest.mark.parametrize(("name", "value"), [("NOTE_DELAY_S", 0.0), ("NOTES_MAX", 1)])
async def test_an_outcome_is_written_soon_though_no_decision_follows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, value: float
) -> None:
    monkeypatch.setattr(audit_log, name, value)
    store = await Store.open(tmp_path / "atoll.db")
    log = await AuditLog.open(store, site=ME, signer=Notary(ME))
    submit, committed = store.submit, asyncio.Event()

    def watched(writes: Sequence[Write]) -> asyncio.Future[None]:
        done = submit(writes)
        done.add_done_callback(lambda _: committed.set())
        return done

    monkeypatch.setattr(store, "submit", watched)
    log.note(outcome(1), 1)
    async with asyncio.timeout(5):
        await committed.wait()
    await log.close()
    assert await kinds(store) == ["outcome"]
    await store.close()


async def test_an_outcome_that_cannot_be_written_is_told_and_leaves_no_gap(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    store = await Store.open(tmp_path / "atoll.db")
    log = await AuditLog.open(store, site=ME, signer=Notary(ME))
    submit = store.submit

    def full(_: Sequence[Write]) -> asyncio.Future[None]:
        raise StoreFault("the disk is full")

    monkeypatch.setattr(store, "submit", full)
    log.note(outcome(1), 1)
    await log.close()
    assert "not in the audit log: 200 of request 1: the disk is full" in caplog.text
    monkeypatch.setattr(store, "submit", submit)
    await log.write(decision(2), 2)
    assert await findings(log, log.head) == []
    await store.close()


async def test_what_is_read_includes_what_nobody_waits_for(tmp_path: Path) -> None:
    store = await Store.open(tmp_path / "atoll.db")
    log = await AuditLog.open(store, site=ME, signer=Notary(ME))
    log.record([(1, JournalEntry(1, decision(1)))])
    assert [decoded(row).decision async for rows in log.pages() for row in rows] == [decision(1)]
    await store.close()


async def test_a_journaled_decision_is_written_again_until_the_disk_takes_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit_log, "NOTE_DELAY_S", 0.01)
    monkeypatch.setattr(audit_log, "JOURNALED_DELAY_S", 0.01)
    store = await Store.open(tmp_path / "atoll.db")
    log = await AuditLog.open(store, site=ME, signer=Notary(ME))
    chained = asyncio.Queue[tuple[int, str]]()
    log.on_chained = lambda number, error: chained.put_nowait((number, error))
    submit = store.submit

    def full(_: Sequence[Write]) -> asyncio.Future[None]:
        raise StoreFault("the disk is full")

    monkeypatch.setattr(store, "submit", full)
    log.record([(7, JournalEntry(1, decision(1)))])
    log.record([(8, JournalEntry(2, decision(2)))])
    async with asyncio.timeout(5):
        assert await chained.get() == (8, "the disk is full")
        monkeypatch.setattr(store, "submit", submit)
        while (found := await chained.get())[1]:
            pass
    assert found == (8, "")
    assert await kinds(store) == ["forward", "forward"]
    assert await findings(log, log.head) == []
    await store.close()


async def test_journaled_entries_wait_for_a_commit_but_do_not_delay_other_entries(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(audit_log, "NOTE_DELAY_S", 0.0)
    monkeypatch.setattr(audit_log, "JOURNALED_DELAY_S", 3600.0)
    store = await Store.open(tmp_path / "atoll.db")
    log = await AuditLog.open(store, site=ME, signer=Notary(ME))
    chained = asyncio.Queue[int]()
    log.on_chained = lambda number, _: chained.put_nowait(number)
    for number in (1, 2, 3):
        log.record([(number, JournalEntry(number, decision(number)))])
        await asyncio.sleep(0.01)
    log.note(outcome(3), 4)
    assert await asyncio.wait_for(chained.get(), 30) == 3
    await store.close()


async def test_a_commit_that_becomes_due_during_another_follows_it_at_once(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(audit_log, "JOURNALED_DELAY_S", 3600.0)
    store = await Store.open(tmp_path / "atoll.db")
    log = await AuditLog.open(store, site=ME, signer=Notary(ME))
    chained = asyncio.Queue[int]()
    log.on_chained = lambda number, _: chained.put_nowait(number)
    log.submit(decision(1), 1)
    log.note(outcome(1), 2)
    log._start()  # as the outcome's timer does
    log.record([(1, JournalEntry(3, decision(2)))])
    assert await asyncio.wait_for(chained.get(), 30) == 1
    await store.close()


async def test_after_a_crash_the_chain_gets_what_only_the_journal_has(tmp_path: Path) -> None:
    store, journal = await Store.open(tmp_path / "atoll.db"), tmp_path / "audit.journal"
    log = await AuditLog.open(store, site=ME, signer=Notary(ME), journal=journal)
    log.record([(5, JournalEntry(1, decision(1)))])
    await log.flush()
    records = [encode(number, JournalEntry(number, decision(number - 4))) for number in (5, 6, 7)]
    journal.write_bytes(b"".join(records))
    for _ in range(2):  # the second time, the chain has them
        log = await AuditLog.open(store, site=ME, signer=Notary(ME), journal=journal)
        found = [decoded(row) async for rows in log.pages() for row in rows]
        assert [entry.decision for entry in found] == [decision(1), decision(2), decision(3)]
        assert [entry.at_ms for entry in found] == [1, 6, 7]
    await store.close()


async def test_what_a_dead_gateway_has_not_reported_is_added_once(tmp_path: Path) -> None:
    store, journal = await Store.open(tmp_path / "atoll.db"), tmp_path / "audit.journal"
    log = await AuditLog.open(store, site=ME, signer=Notary(ME), journal=journal)
    journal.write_bytes(b"".join(encode(n, JournalEntry(n, decision(n))) for n in (1, 2, 3)))
    log.record([(1, JournalEntry(1, decision(1)))])  # reported, but not committed
    for _ in range(2):
        await log.recover()
    assert [decoded(row).at_ms async for rows in log.pages() for row in rows] == [1, 2, 3]
    await store.close()


async def test_entries_of_a_period_are_found_without_reading_all(tmp_path: Path) -> None:
    store = await Store.open(tmp_path / "atoll.db")
    log = await AuditLog.open(store, site=ME, signer=Notary(ME))
    assert await log.last_before(0) == -1
    for n in range(1, 9):
        await log.write(decision(n), n * 10)
    assert [await log.last_before(at_ms) for at_ms in (0, 10, 11, 45, 80, 81)] == [0, 0, 1, 4, 7, 8]
    await store.close()
