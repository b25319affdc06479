"""Writes the audit chain to the database; a decision may be carried out once its entry is on disk.

Entries are chained in the order of their commits, so there is one commit at a time. Decisions that arrive
meanwhile share the next one (group commit). If a commit fails, the chain goes back to its last durable entry and
every decision in the commit is refused.

Forwarded requests wait for their entries. An entry is therefore on its way to the database thread when ``submit``
returns, without a task in between.

Outcomes of decisions are written later, as nobody waits for them: with the next decision, or after ``NOTE_DELAY_S``.
Commits of their own would delay the decisions that arrive meanwhile. They are chained and signed when they arrive, if
no commit is under way, so that the next decision does not wait for that either.

Entries that are in the audit journal (``agent.logic.audit.write_ahead_journal_format``) are on disk already, and wait
up to ``JOURNALED_DELAY_S``. If their commit fails, it is repeated until it succeeds.
"""

import asyncio
import logging
from bisect import bisect_left
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

from agent.drivers.database.audit_archive import PAGE_ROWS, AuditArchive, read_stored
from agent.drivers.database.audit_write_ahead_journal import COUNT_BITS, read_journal
from agent.drivers.database.sqlite_utils_light_import import Database
from agent.drivers.database.store import Store
from agent.foundation.database_write_requests import Put, Scalar, Write
from agent.foundation.errors import AtollError, Busy
from agent.foundation.ids import SiteId
from agent.foundation.read_only_dataclass import read_only
from agent.foundation.signer_interface import Signer
from agent.logic.audit.gaps import GAPS_KEY, Gap, read_gaps
from agent.logic.audit.hash_chain import AuditChain, Decision, Head, Verifier, decoded, head_of
from agent.logic.audit.write_ahead_journal_format import JournalEntry

WAITING_MAX: Final = 2048
"""Decisions that may wait for the next commit: a fifth of a second at the slowest rate measured."""

NOTES_MAX: Final = 1024
"""Once this many outcomes wait, they are written without further delay."""
NOTE_DELAY_S: Final = 1.0
"""A power cut may lose outcomes of this last second; the decisions themselves are on disk."""
JOURNALED_DELAY_S: Final = 60.0
"""A commit writes 20 kB or more however few its entries are, which wears out flash memory if it comes every second.
Whoever reads the chain or tells its head to the witnesses calls ``flush`` first."""

JOURNALED: Final = "audit.journaled"
"""Row of ``meta``: number of the last journal record that the chain has."""

_LAST: Final = "SELECT sequence, entry, hash FROM audit ORDER BY sequence DESC LIMIT 1"
_ONE: Final = "SELECT sequence, entry, hash FROM audit WHERE sequence = ?"

_log = logging.getLogger(__name__)


@read_only
class _PendingEntry:
    """An entry to be written."""

    decision: Decision
    at_ms: int
    done: "asyncio.Future[Head] | None" = None
    """Future of the caller that waits for the entry, if any."""
    journaled: int = 0
    """Number in the journal; 0: it is not there."""


@dataclass(slots=True)
class _Batch:
    """Entries that are chained, for one commit."""

    writes: list[Write] = field(default_factory=list)
    entries: list[tuple[_PendingEntry, Head]] = field(default_factory=list)


class AuditLog:
    """This site's audit chain. Make one with ``await AuditLog.open(...)``."""

    def __init__(
        self, store: Store, site: SiteId, signer: Signer, head: Head, describe: Callable[[Decision], Decision]
    ) -> None:
        """Not for callers: use ``open``."""
        self._describe = describe
        self._store = store
        self._site = site
        self._signer = signer
        self._chain = AuditChain(signer=signer, head=head)
        self._waiting: list[_PendingEntry] = []
        self._notes: list[_PendingEntry] = []
        """Entries for which nobody waits."""
        self.on_chained: Callable[[int, str], None] = lambda _number, _error: None
        """Called with the number of the last journal record that a commit had, and with its error."""
        self.before_reading: Callable[[], Awaitable[None]] | None = None
        """Fetches the entries that another process has written to the journal, but has not reported yet."""
        self._batch = _Batch()
        """The next commit, as far as it is chained; empty while another one is under way."""
        self._note_timer: asyncio.TimerHandle | None = None
        self._commit: asyncio.Future[None] | None = None
        """The commit under way."""
        self._is_due = False
        """Whether the next commit is to begin as soon as that one has ended."""
        self._journal: Path | None = None
        self._recorded = 0
        """Number of the last journal record that is in the chain or waits for its commit."""
        self._durable = head
        self.archive: AuditArchive | None = None
        self.fault = ""
        """Why the last entries could not be written; empty if they were. Nothing may leave this site meanwhile."""

    @classmethod
    async def open(
        cls,
        store: Store,
        *,
        site: SiteId,
        signer: Signer,
        journal: Path | None = None,
        archive: AuditArchive | None = None,
        describe: Callable[[Decision], Decision] = lambda decision: decision,
    ) -> "AuditLog":
        """Continue the chain that the store holds, and add the entries that a crash left in the ``journal`` only.

        ``describe``: adds to a decision who its receiver is (``agent.logic.audit.egress_report.describe``).

        Raises:
            Corruption: its last entry is damaged.
            StoreFault: the store cannot be read.
            OSError: the journal or the archive cannot be read.
        """
        last = await store.read(_last)
        opened = cls(store, site, signer, head_of(last), describe)
        if archive is not None:
            await archive.load()
            opened.archive = archive
        if journal is not None:
            opened._journal, opened._recorded = journal, await store.read(_journaled)
            await opened.recover()
            await opened.flush()
        return opened

    @property
    def head(self) -> Head:
        """The last entry that is on disk."""
        return self._durable

    async def write(self, decision: Decision, at_ms: int) -> Head:
        """Return when the decision's entry is on disk; errors as ``submit``."""
        return await self.submit(decision, at_ms)

    def submit(self, decision: Decision, at_ms: int) -> "asyncio.Future[Head]":
        """Write the decision's entry; the decision may be carried out when the future is done.

        Args:
            decision: what is about to leave.
            at_ms: Unix time, milliseconds.

        Raises:
            Busy: ``WAITING_MAX`` decisions wait.
            StoreFault: (by the future) the entry was not written, so the decision must not be carried out.
        """
        if len(self._waiting) >= WAITING_MAX:
            raise Busy("the audit log is overloaded", why=f"{WAITING_MAX} entries wait for the disk")
        done: asyncio.Future[Head] = asyncio.get_running_loop().create_future()
        self._waiting.append(_PendingEntry(self._describe(decision), at_ms, done))
        self._start()
        return done

    def note(self, outcome: Decision, at_ms: int) -> None:
        """Write how a decision ended, soon. If the disk fails, the outcome is lost and the log says so."""
        self._write_soon([_PendingEntry(self._describe(outcome), at_ms)], NOTE_DELAY_S)

    def record(self, records: Iterable[tuple[int, JournalEntry]]) -> None:
        """Add decisions and outcomes that the journal has under these numbers."""
        entries = [
            _PendingEntry(self._describe(entry.decision), entry.at_ms, None, number) for number, entry in records
        ]
        if entries:
            self._recorded = entries[-1].journaled
            self._write_soon(entries, JOURNALED_DELAY_S)

    async def recover(self) -> None:
        """Add the entries that only the journal has, and begin a commit. No gateway may run meanwhile.

        Raises:
            OSError: the journal cannot be read.
        """
        records = [] if self._journal is None else await asyncio.to_thread(read_journal, self._journal)
        last = self._recorded
        run = last >> COUNT_BITS
        self.record((number, entry) for number, entry in records if number >> COUNT_BITS != run or number > last)
        self._start()  # even without any: a gateway's last outcomes may not have reached the journal

    def _write_soon(self, entries: list[_PendingEntry], delay_s: float) -> None:
        self._notes += entries
        if self._commit is None:
            self._chain_waiting()
        if len(self._notes) + len(self._batch.entries) >= NOTES_MAX:
            self._start()
        else:
            self._start_within(delay_s)

    def _start_within(self, delay_s: float) -> None:
        loop = asyncio.get_running_loop()
        due = loop.time() + delay_s
        if self._note_timer is not None:
            if self._note_timer.when() <= due:
                return
            self._note_timer.cancel()
        self._note_timer = loop.call_at(due, self._start)

    async def verified(self, known: Iterable[Head]) -> Verifier:
        """Verify the whole chain and that it contains the heads ``known``; the verifier has the findings."""
        verifier = Verifier(site=self._site, signer=self._signer, heads=known)
        async for rows in self.pages():
            await asyncio.to_thread(_add_all, verifier, rows)
            if verifier.is_hopeless:
                break
        return verifier

    async def list_gaps(self) -> list[Gap]:
        """Return the periods of which this log and the site's former ones may lack entries."""
        return await self._store.read(_gaps)

    async def pages(self, after: int = -1) -> AsyncIterator[list[Mapping[str, Scalar]]]:
        """Yield the rows after entry ``after``, ``PAGE_ROWS`` at a time, so that commits can run in between."""
        await self._catch_up()
        while rows := await self._read_page(after):
            yield rows
            after = int(str(rows[-1]["sequence"]))

    async def _read_page(self, after: int) -> list[Mapping[str, Scalar]]:
        if self.archive is None:
            return await read_stored(self._store, after, PAGE_ROWS)
        if archived := await self.archive.read_page(after, PAGE_ROWS):
            return archived
        stored = await read_stored(self._store, after, PAGE_ROWS)
        return await self.archive.read_page(after, PAGE_ROWS) or stored  # the next rows may have moved meanwhile

    async def last_before(self, at_ms: int) -> int:
        """The number of an entry shortly before a time, so that ``pages`` need not begin with the first one.

        A clock that was set back may hide entries of the time in between.
        """
        await self._catch_up()
        if self.archive is not None and self.archive.has_since(at_ms):
            return self.archive.last_before(at_ms)
        return await self._store.read(partial(_last_before, at_ms=at_ms))

    async def _catch_up(self) -> None:
        if self.before_reading is not None:
            await self.before_reading()
        await self.flush()

    async def close(self) -> None:
        """Write everything; what the disk refuses and the journal has is added at the next start."""
        await self.flush()

    async def flush(self) -> None:
        """Write everything that waits now, or try to; entries that come meanwhile are not awaited."""
        if self._commit is not None:  # this commit lacks the entries that came after it began
            await asyncio.wait({self._commit})
        self._start()
        if self._commit is not None:
            await asyncio.wait({self._commit})

    def _start(self) -> None:
        """Commit everything that waits, now or after the commit under way."""
        if self._note_timer is not None:
            self._note_timer.cancel()
            self._note_timer = None
        self._is_due = self._commit is not None
        if self._is_due:
            return
        self._chain_waiting()
        if not self._batch.entries:
            return
        batch, self._batch = self._batch, _Batch()
        if journaled := _last_journaled(batch):
            batch.writes.append(Put("meta", {"key": JOURNALED, "value": journaled}))
        try:
            self._commit = self._store.submit(batch.writes)
        except AtollError as error:
            self._refuse(batch, error)
        else:
            self._commit.add_done_callback(partial(self._committed, batch))

    def _chain_waiting(self) -> None:
        """Add everything that waits to the next commit."""
        waiting = self._notes + self._waiting
        self._notes, self._waiting = [], []
        for entry in waiting:
            rows, head = self._chain.append(entry.decision, entry.at_ms)
            self._batch.writes.extend(rows)
            self._batch.entries.append((entry, head))

    def _committed(self, batch: _Batch, commit: "asyncio.Future[None]") -> None:
        self._commit = None
        if (error := commit.exception()) is not None:
            self._refuse(batch, error)
        else:
            self._durable, self.fault = batch.entries[-1][1], ""
            for entry, head in batch.entries:
                if entry.done is not None and not entry.done.done():
                    entry.done.set_result(head)
            if journaled := _last_journaled(batch):
                self.on_chained(journaled, "")
        if self._is_due:
            self._start()

    def _refuse(self, batch: _Batch, error: BaseException) -> None:
        """Take the chain back to its last durable entry, tell everyone who waits why, and try the rest again."""
        self._chain.rewind(self._durable)
        self.fault = str(error)
        for entry, _ in batch.entries:
            if entry.done is not None and not entry.done.done():
                entry.done.set_exception(error)
            elif entry.done is None and not entry.journaled:
                _log.error("not in the audit log: %s of %s: %s", entry.decision.detail, entry.decision.subject, error)
        if journaled := _last_journaled(batch):
            self._notes[:0] = [entry for entry, _ in batch.entries if entry.journaled]
            self._start_within(NOTE_DELAY_S)
            self.on_chained(journaled, str(error))


def _last_journaled(batch: _Batch) -> int:
    """Number of the last journal record in the batch; 0: it has none."""
    return next((entry.journaled for entry, _ in reversed(batch.entries) if entry.journaled), 0)


def _journaled(database: Database) -> int:
    row = database.execute("SELECT value FROM meta WHERE key = ?", [JOURNALED]).fetchone()
    return 0 if row is None else int(row[0])


def _gaps(database: Database) -> list[Gap]:
    row = database.execute("SELECT value FROM meta WHERE key = ?", [GAPS_KEY]).fetchone()
    return read_gaps(None if row is None else row[0])


def _last(database: Database) -> Mapping[str, Scalar] | None:
    return next(iter(list(database.query(_LAST))), None)


def _last_before(database: Database, *, at_ms: int) -> int:
    first, last = database.execute("SELECT min(sequence), max(sequence) FROM audit").fetchone()
    if first is None:
        return -1

    def is_late(number: int) -> bool:
        rows = [dict(row) for row in database.query(_ONE, [number])]
        return bool(rows) and decoded(rows[0]).at_ms >= at_ms

    return int(first) - 1 + bisect_left(range(first, last + 1), 1, key=is_late)


def _add_all(verifier: Verifier, rows: list[Mapping[str, Scalar]]) -> None:
    for row in rows:
        verifier.add(row)
