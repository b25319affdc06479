"""Lets a former version of the agent go on with a database that a newer one has changed.

Before a migration, a copy is kept for the former version (``keep_copy``). It is the last resort: what has happened
since is not in it. Most migrations only add tables, so ``downgrade`` can take over all others as they are.
"""

import shutil
import sqlite3
from contextlib import closing, suppress
from pathlib import Path

from agent.drivers.database.sqlite_files import NewerStore, open_copy, open_existing, write_version
from agent.drivers.database.sqlite_utils_light_import import Database
from agent.drivers.database.store_schema import FORMAT, MIGRATIONS, ROW_HASH, SCHEMA_VERSION, TABLES, damage
from agent.drivers.system.directory_fsync_and_listing import synced
from agent.drivers.system.state_files import move_into_place, sync_path
from agent.foundation.disk_space import RESERVE_BYTES
from agent.foundation.errors import ConfigError


def copy_for(path: Path, version: int = SCHEMA_VERSION) -> Path:
    """Return the name of the copy that agents with this version of the database can open."""
    return path.with_name(f"{path.name}.{version}")


def keep_copy(connection: sqlite3.Connection, path: Path) -> None:
    """Copy the database at ``path`` if this version is about to change its format.

    Raises:
        ConfigError: there is no room for it.
    """
    (version,) = connection.execute("PRAGMA user_version").fetchone()
    if version >= SCHEMA_VERSION:
        return
    copy = copy_for(path, version)
    fresh = copy.with_name(f"{copy.name}.new")
    for former in path.parent.glob(f"{path.name}.*"):
        if former.suffix[1:].isdigit() or former == fresh:
            former.unlink()
    if shutil.disk_usage(path.parent).free < path.stat().st_size + RESERVE_BYTES:
        raise ConfigError(
            "there is no room for a copy of the database",
            why="this version changes its format, and the copy is needed to go back to the former version",
            mend=f"free some space at {path.parent}",
        )
    connection.execute("VACUUM INTO ?", [str(fresh)])
    fresh.chmod(0o600)
    move_into_place(fresh, copy)


def is_newer(path: Path) -> bool:
    """Whether a newer version has written the database at ``path``; False without one."""
    if not path.exists():
        return False
    try:
        open_existing(path, FORMAT, timeout_s=0.0).close()
    except NewerStore:
        return True
    return False


def downgrade(path: Path, fresh: Path) -> bool:
    """Write what this version knows of the newer database at ``path`` to the new file ``fresh``.

    Returns:
        False if the newer version has changed a table that this one knows.
    """
    fresh.unlink(missing_ok=True)
    with closing(open_copy(fresh)) as connection:
        database = Database(connection, execute_plugins=False)
        MIGRATIONS.apply(database)
        write_version(connection, SCHEMA_VERSION)
        connection.execute("ATTACH ? AS newer", [str(path)])
        try:
            for table in TABLES.values():
                names = ", ".join([*table.columns, ROW_HASH])
                connection.execute(
                    f"INSERT INTO main.{table.name} ({names}) SELECT {names} FROM newer.{table.name}"  # noqa: S608 - constants
                )
        except sqlite3.DatabaseError:
            return False
        connection.execute("DETACH newer")
        return not damage(connection, lambda _table, _row: None)


def replace_newer(path: Path, staged: Path) -> None:
    """Put ``staged`` in the place of the newer database, which is kept as ``path`` with ``.newer``.

    After an interruption the newer one is still there, so it can be repeated.
    """
    sync_path(staged)  # if the disk refuses, the newer one still has its log
    newer = path.with_name(f"{path.name}.newer")
    newer.unlink(missing_ok=True)
    with suppress(FileNotFoundError):  # SQLite would replay it into the other file
        path.with_name(f"{path.name}-wal").rename(newer.with_name(f"{newer.name}-wal"))
    newer.hardlink_to(path)
    synced(path.parent)
    move_into_place(staged, path)
