"""Looks for damage in SQLite files that another process may be writing."""

import sqlite3
from contextlib import closing
from pathlib import Path

from agent.drivers.database.sqlite_files import (
    StoreFormat,
    check_pages,
    damaged_path,
    is_emptied,
    is_empty,
    open_existing,
)
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import Busy, Corruption
from agent.foundation.magic_numbers import SQLITE

READING_S_MAX = 2.0
"""For one store. Its writer waits meanwhile, and gives up after ``LOCK_WAIT_S``."""


def find_quarantined(pattern: Path) -> list[Path]:
    """Return the files that stores were set aside as. The pattern's last part may have wildcards."""
    return sorted(pattern.parent.glob(damaged_path(pattern).name))


def check_store(path: Path, form: StoreFormat | None = None) -> None:
    """Without ``form``, read only the first bytes."""
    mend = "stop the agent, delete the file, and start the agent; docs/operate/recover.md says what is lost"
    if is_emptied(path):
        raise Corruption(f"{path} is damaged", why="it is empty", mend=mend)
    check_header(path, mend)
    if form is not None:
        check_content(path, form, mend)


def check_content(path: Path, form: StoreFormat, mend: str) -> None:
    """Read all pages, or raise ``Busy`` after ``READING_S_MAX``."""
    if not path.exists():
        return
    end_at = monotonic_s() + READING_S_MAX
    try:
        with closing(open_existing(path, form, timeout_s=READING_S_MAX)) as database:
            database.set_progress_handler(lambda: monotonic_s() > end_at, 10_000)
            check_pages(database)
    except (sqlite3.Error, UnicodeDecodeError) as error:
        if form.is_damage(error):
            raise Corruption(f"{path} is damaged", why="it is cut off, or a page is broken", mend=mend) from None
        raise Busy(f"{path} was not read to the end in {READING_S_MAX:g} s", why=str(error)) from None


def check_header(path: Path, mend: str) -> None:
    """Refuse a file that is neither empty nor of SQLite."""
    if not path.exists() or is_empty(path):
        return
    with path.open("rb") as file:
        if file.read(len(SQLITE)) != SQLITE:
            raise Corruption(f"{path} is damaged", why="it is not an SQLite file", mend=mend)
