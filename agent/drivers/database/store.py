"""The site's SQLite database: durable state that must survive a power failure.

Rules:

- When ``commit`` returns, the rows are on disk (WAL, ``synchronous=FULL``).
- There is exactly one connection, in one thread, and the file is locked exclusively. SQLite 3.7.0 to 3.51.2 can
  corrupt a WAL database with two writing connections (sqlite.org/wal.html#walresetbug), and Debian 12 ships
  3.40. So no other program may open the file while the agent runs.
- All commits that were queued during a transaction form the next one (group commit), each in its own savepoint,
  so that a failing one does not affect the others.
- At start the whole file is checked. A damaged one is moved aside, never repaired in place. Rows that are
  signed by their authors (peers, documents, trust log) or are settings of the site (meta), and match their
  hash, are copied; they may be older than the last commit. Everything else starts empty, and ``findings``
  reports it: the site must not vote until it has a new epoch.

Errors: with ``StoreFault.is_fatal`` False (disk full, read-only) nothing of the transaction was written, and
the store works again when the disk does. With ``is_fatal`` True (fsync failed, file damaged) the content of the
disk is unknown, because the kernel may have dropped dirty pages. The store then refuses all operations, and the
process must restart.
"""

import asyncio
import contextlib
import queue
import sqlite3
import threading
from collections.abc import Callable, Generator, Sequence
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import Any, Final, TypeVar

from agent.drivers.database.sqlite_files import open_copy
from agent.drivers.database.sqlite_utils_light_import import Database
from agent.drivers.database.store_opening import open_examined
from agent.drivers.database.store_schema import TABLES
from agent.foundation.database_write_requests import Delete, Put, Scalar, Write
from agent.foundation.errors import Busy, Corruption, StoreFault
from agent.foundation.frozen_struct import Struct

T = TypeVar("T")
Statement = tuple[str, tuple[Scalar, ...]]

QUEUE_MAX: Final = 10_000
"""Queued commits and reads: about a minute of single-row commits on the slowest disk measured."""

GROUP_STATEMENTS_MAX: Final = 1000
"""Rows in one transaction; more would delay the first commit of a group."""

COPIED_PAGES: Final = 256
"""Pages (1 MiB) that are copied at a time: commits wait some milliseconds for them."""

_FATAL: Final = frozenset(
    {
        "SQLITE_CORRUPT",
        "SQLITE_CORRUPT_INDEX",
        "SQLITE_CORRUPT_VTAB",
        "SQLITE_NOTADB",
        "SQLITE_IOERR_CORRUPTFS",
        "SQLITE_IOERR_DATA",
        "SQLITE_IOERR_DIR_FSYNC",
        "SQLITE_IOERR_FSYNC",
        "SQLITE_IOERR_SHORT_READ",
    }
)


class _Commit(Struct):
    statements: tuple[Statement, ...]
    done: asyncio.Future[None]


class _Query(Struct):
    query: Callable[[Database], Any]
    done: asyncio.Future[Any]


class _Copy(Struct):
    path: Path
    done: asyncio.Future[None]


class _Close(Struct):
    done: asyncio.Future[None]


_Task = _Commit | _Query | _Copy | _Close
_Outcome = tuple[asyncio.Future[Any], Any, BaseException | None]


class Store:
    """The open database. Create it with ``await Store.open(path)``, close it with ``await close()``."""

    def __init__(self) -> None:
        """Use ``open`` instead."""
        self._loop = asyncio.get_running_loop()
        self._queue: queue.SimpleQueue[_Task] = queue.SimpleQueue()
        self._waiting = 1  # the opening itself
        self._is_closed = self._is_copying = False
        self._thread: threading.Thread | None = None
        self._fault: StoreFault | None = None
        self.findings: tuple[Corruption, ...] = ()

    @classmethod
    async def open(cls, path: Path) -> "Store":
        """Open or create the database at ``path``.

        Returns:
            The store; ``findings`` lists damage that was found.

        Raises:
            ConfigError: not an Atoll database, one of a newer agent, or in use.
            StoreFault: the disk refused to open or create the file.
        """
        store = cls()
        opened: asyncio.Future[tuple[Corruption, ...]] = store._loop.create_future()
        thread = threading.Thread(target=store._run, args=(path, opened), name="atoll-store", daemon=True)
        thread.start()
        store.findings = await opened
        store._thread = thread
        return store

    async def commit(self, writes: Sequence[Write]) -> None:
        """Write all or none of ``writes``, in order; they are on disk when this returns.

        Cancelling the caller does not stop a queued commit; its outcome is then unknown.

        Raises:
            AssertionError: a row does not fit its table.
            Busy: ``QUEUE_MAX`` commits are queued.
            StoreFault: see the module's docstring.
        """
        if writes:
            await self.submit(writes)

    def submit(self, writes: Sequence[Write]) -> "asyncio.Future[None]":
        """As ``commit``, for callers that do not wait: the future is done when the rows are on disk."""
        statements = tuple(_statement(write) for write in writes)
        return self._submit(_Commit(statements, self._loop.create_future()))

    async def read(self, query: Callable[[Database], T]) -> T:
        """Run ``query`` in the store's thread, after all commits that were queued before.

        ``query`` must return plain values (not an iterator over rows) and cannot write.

        Raises:
            Busy, StoreFault: as ``commit``; whatever ``query`` itself raises.
        """
        result: T = await self._submit(_Query(query, self._loop.create_future()))
        return result

    async def copy_to(self, path: Path) -> None:
        """Write a copy of the whole database to the new file ``path``; commits go on meanwhile.

        Raises:
            Busy: another copy is being made.
            StoreFault: the disk is full or broken, or the store is closed before the copy is complete.
        """
        if self._is_copying:
            raise Busy("another copy of the database is being made")
        self._is_copying = True
        try:
            await self._submit(_Copy(path, self._loop.create_future()))
        finally:
            self._is_copying = False

    async def close(self) -> None:
        """Finish queued operations, checkpoint the log and end the thread. May be called twice."""
        if self._is_closed or self._thread is None:
            return
        self._is_closed = True
        done: asyncio.Future[None] = self._loop.create_future()
        self._waiting += 1
        self._queue.put(_Close(done))
        await done
        self._thread.join()

    def _submit(self, task: _Task) -> "asyncio.Future[Any]":
        if self._is_closed:
            raise StoreFault("the store is closed", why="the agent is stopping")
        if self._fault is not None:
            raise self._fault
        if self._waiting >= QUEUE_MAX:
            raise Busy("the store is overloaded", why=f"{QUEUE_MAX} operations wait for the disk")
        self._waiting += 1
        self._queue.put(task)
        return task.done

    # --- the store's thread ----------------------------------------------------------------------
    def _run(self, path: Path, opened: "asyncio.Future[tuple[Corruption, ...]]") -> None:
        try:
            database, findings = open_examined(path)
        except BaseException as error:  # noqa: BLE001 - carried to whoever awaits `open`
            self._deliver([(opened, None, _as_atoll_error(error))])
            return
        self._deliver([(opened, findings, None)])
        carried: _Task | None = None
        while True:
            first = carried or self._queue.get()
            if isinstance(first, _Close):
                self._deliver([(first.done, None, _close(database))])
                return
            if isinstance(first, _Copy):
                carried = self._copy(database, first)
                continue
            group, carried = self._group(first)
            self._deliver(self._carry_out(database, group))

    def _copy(self, database: Database, copy: _Copy) -> _Task | None:
        """Copy the database piece by piece, and run queued tasks in between; return a task that was taken but not run.

        SQLite adds to the copy what the same connection changes meanwhile.
        """
        carried: _Task | None = None

        def carry_out(*_: int) -> None:
            nonlocal carried
            with contextlib.suppress(queue.Empty):
                carried = carried or self._queue.get_nowait()
                if isinstance(carried, (_Copy, _Close)):
                    raise StoreFault("the database was not copied", why="the agent is stopping")
                group, carried = self._group(carried)
                self._deliver(self._carry_out(database, group))

        error: BaseException | None = None
        try:
            with contextlib.closing(open_copy(copy.path)) as target:
                target.execute("PRAGMA synchronous=OFF")  # whoever needs the copy reads it at once
                database.conn.backup(target, pages=COPIED_PAGES, progress=carry_out)
        except (sqlite3.Error, StoreFault) as fault:
            error = _as_atoll_error(fault)
        self._deliver([(copy.done, None, error)])
        return carried

    def _group(self, first: _Commit | _Query) -> tuple[list[_Commit | _Query], _Task | None]:
        """Collect queued tasks up to the limit; the first one beyond it is returned separately."""
        group: list[_Commit | _Query] = []
        rows = 0
        task: _Task | None = first
        while isinstance(task, (_Commit, _Query)):
            rows += len(task.statements) if isinstance(task, _Commit) else 1
            if group and rows > GROUP_STATEMENTS_MAX:
                return group, task
            group.append(task)
            try:
                task = self._queue.get_nowait()
            except queue.Empty:
                task = None
        return group, task

    def _carry_out(self, database: Database, group: Sequence[_Commit | _Query]) -> list[_Outcome]:
        commits = [task for task in group if isinstance(task, _Commit)]
        outcomes = self._write(database.conn, commits)
        for task in group:
            if isinstance(task, _Query):
                outcomes.append(self._query(database, task))
        return outcomes

    def _write(self, connection: sqlite3.Connection, commits: Sequence[_Commit]) -> list[_Outcome]:
        if not commits:
            return []
        if self._fault is not None:
            return [(commit.done, None, self._fault) for commit in commits]
        try:
            connection.execute("BEGIN IMMEDIATE")
            outcomes = [(commit.done, None, _apply(connection, commit.statements)) for commit in commits]
            connection.execute("COMMIT")
        except sqlite3.Error as error:
            with contextlib.suppress(sqlite3.Error):
                if connection.in_transaction:
                    connection.execute("ROLLBACK")
            fault = self._note(_fault(error))
            return [(commit.done, None, fault) for commit in commits]
        return outcomes

    def _query(self, database: Database, task: _Query) -> _Outcome:
        if self._fault is not None:
            return task.done, None, self._fault
        try:
            database.conn.execute("PRAGMA query_only=ON")
            result = task.query(database)
            assert not isinstance(result, Generator), "a query returns values, not a generator"
        except sqlite3.Error as error:
            return task.done, None, self._note(_fault(error))
        except Exception as error:  # noqa: BLE001 - carried to whoever awaits `read`
            return task.done, None, error
        else:
            return task.done, result, None
        finally:
            if database.conn.in_transaction:
                database.conn.execute("ROLLBACK")
            database.conn.execute("PRAGMA query_only=OFF")

    def _note(self, fault: StoreFault) -> StoreFault:
        if fault.is_fatal:
            self._fault = fault
        return fault

    def _deliver(self, outcomes: Sequence[_Outcome]) -> None:
        """Deliver outcomes to their callers in the loop's thread."""
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._settle, outcomes)

    def _settle(self, outcomes: Sequence[_Outcome]) -> None:
        self._waiting -= len(outcomes)
        for done, result, error in outcomes:
            if done.done():  # the caller was cancelled
                continue
            if error is None:
                done.set_result(result)
            else:
                done.set_exception(error)


def _statement(write: Write) -> Statement:
    table = TABLES.get(write.table)
    assert table is not None, f"there is no table {write.table}"
    match write:
        case Put():
            return table.insert, table.values(write.row)
        case Delete():
            return table.delete, table.key_values(write.key)


def _apply(connection: sqlite3.Connection, statements: Sequence[Statement]) -> BaseException | None:
    """Execute one commit of a group; a row that SQLite refuses undoes only this commit."""
    connection.execute("SAVEPOINT one")
    try:
        for sql, equal in groupby(statements, itemgetter(0)):
            connection.executemany(sql, map(itemgetter(1), equal))
    except (sqlite3.IntegrityError, sqlite3.ProgrammingError, sqlite3.InterfaceError) as error:
        connection.execute("ROLLBACK TO one")
        return AssertionError(f"a row does not fit its table: {error}")
    finally:
        if connection.in_transaction:
            connection.execute("RELEASE one")
    return None


def _fault(error: BaseException) -> StoreFault:
    """Convert a SQLite error for the callers."""
    name = getattr(error, "sqlite_errorname", "") or type(error).__name__
    if name in _FATAL:
        return StoreFault(
            "the disk lost or damaged the database",
            why=f"{name}: {error}",
            mend="the agent stops; it examines the file when it starts again. Check the disk",
            is_fatal=True,
        )
    if name == "SQLITE_FULL":
        return StoreFault("the disk is full", why=str(error), mend="free space on the state_dir")
    return StoreFault("the database could not be used", why=f"{name}: {error}", mend="check the disk of state_dir")


def _as_atoll_error(error: BaseException) -> BaseException:
    return _fault(error) if isinstance(error, (sqlite3.Error, OSError)) else error


def _close(database: Database) -> StoreFault | None:
    try:
        database.close()
    except sqlite3.Error as error:
        return _fault(error)
    return None
