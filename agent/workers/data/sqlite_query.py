"""Reads the result of a query from a SQLite database."""

import sqlite3
from contextlib import closing
from pathlib import Path
from urllib.parse import quote

from agent.workers.data.column_buffer import Cells
from agent.workers.data.errors import DatasetUnreadable

READ_VERSION, WITH_LOG = 19, b"\2"
"""Offset in SQLite's header, and its value with a write-ahead log (sqlite.org/fileformat2.html, section 1.3)."""
TABLES_SHOWN = 5
TABLES = "select name from sqlite_master where type = 'table' and name not like 'sqlite\\_%' escape '\\'"


def read_query(path: Path, query: str) -> Cells:
    """Return the cells of the query's result; without a query, those of the only table.

    Raises:
        DatasetUnreadable: the database is damaged or locked, or the query is wrong.
    """
    try:
        with closing(sqlite3.connect(_address(path), uri=True)) as database:
            _read_schema(path, database)
            database.execute("pragma temp_store = memory")  # large sorts would need a file
            rows = database.execute(query or _whole_table(path, database))
            if rows.description is None:
                raise _bad(path, "the query has no result")
            cells = Cells("the query's result", [column[0] for column in rows.description], "row")
            for number, row in enumerate(rows, start=1):
                if bytes in map(type, row):
                    cells.opaque.update(at for at, cell in enumerate(row) if isinstance(cell, bytes))
                cells.add([cell.hex() if isinstance(cell, bytes) else cell for cell in row], number)
    except (sqlite3.Error, sqlite3.Warning) as error:  # Python 3.11 warns of a second statement
        if getattr(error, "sqlite_errorcode", None) != sqlite3.SQLITE_CORRUPT:
            raise _bad(path, str(error)) from None
    except MemoryError:  # also what SQLite reports for a row of an impossible size
        if _is_intact(path):
            raise
    except UnicodeDecodeError:
        why, mend = "a name in its schema is not UTF-8", "restore the database, or rename the table or column"
        raise DatasetUnreadable(f"cannot read {path.name}", why=why, mend=mend) from None
    else:
        cells.pack()
        return cells
    raise _damaged(path)


def _read_schema(path: Path, database: sqlite3.Connection) -> None:
    """Read the schema before rows can fill the memory, so that a lack of memory means an impossible size."""
    try:
        database.execute("select count(*) from sqlite_master")
    except MemoryError:
        raise _damaged(path) from None


def _is_intact(path: Path) -> bool:
    try:
        with closing(sqlite3.connect(_address(path), uri=True)) as database:
            database.text_factory = bytes
            return bool(database.execute("pragma quick_check(1)").fetchone() == (b"ok",))
    except sqlite3.Error as error:
        return error.sqlite_errorcode != sqlite3.SQLITE_CORRUPT


def _address(path: Path) -> str:
    """Return the URI to open a database read-only.

    A database with a write-ahead log needs the log's index, which a reader cannot create. If there is no log, the file
    has everything, and can be read as one that does not change.
    """
    with path.open("rb") as file:
        is_logged = file.read(READ_VERSION + 1)[READ_VERSION:] == WITH_LOG
    is_complete = is_logged and not path.with_name(f"{path.name}-wal").exists()
    return f"file:{quote(str(path))}?mode=ro{'&immutable=1' if is_complete else ''}"


def _whole_table(path: Path, database: sqlite3.Connection) -> str:
    names = [str(name) for (name,) in database.execute(TABLES)]
    if len(names) == 1:
        name = names[0].replace('"', '""')
        return f'select * from "{name}"'  # noqa: S608 - of the operator's database
    raise _bad(path, f"it has {len(names)} tables ({', '.join(names[:TABLES_SHOWN])}) and the dataset has no query")


def _damaged(path: Path) -> DatasetUnreadable:
    return DatasetUnreadable(f"cannot read {path.name}", why="it is damaged", mend="restore the database from a backup")


def _bad(path: Path, why: str) -> DatasetUnreadable:
    return DatasetUnreadable(
        f"cannot read {path.name}",
        why=why,
        mend='correct the dataset\'s query in the configuration, such as query = "select age, bmi from visits"',
    )
