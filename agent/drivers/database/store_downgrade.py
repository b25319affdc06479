"""Lets a former version of the agent go on with a database that a newer one has changed.

Before a migration, a copy is kept for the former version (``keep_copy``). It is the last resort: what has happened
since is not in it. Most migrations only add tables, so ``downgrade`` can take over all others as they are.
"""

import os
import shutil
import sqlite3
from contextlib import closing, suppress
from pathlib import Path

from agent.drivers.database.sqlite_utils_light_import import Database
from agent.drivers.database.store_schema import APPLICATION_ID, MIGRATIONS, ROW_HASH, SCHEMA_VERSION, TABLES, damage
from agent.drivers.system.directory_fsync_and_listing import synced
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
    with fresh.open("rb") as file:
        os.fsync(file.fileno())
    fresh.rename(copy)
    synced(path.parent)


def is_newer(path: Path) -> bool:
    """Whether a newer version has written the database at ``path``; False without one."""
    if not path.exists():
        return False
    with closing(sqlite3.connect(path, timeout=0.0)) as connection:
        (version,) = connection.execute("PRAGMA user_version").fetchone()
    return bool(version > SCHEMA_VERSION)


def downgrade(path: Path, fresh: Path) -> bool:
    """Write what this version knows of the newer database at ``path`` to the new file ``fresh``.

    Returns:
        False if the newer version has changed a table that this one knows.
    """
    fresh.unlink(missing_ok=True)
    with closing(sqlite3.connect(fresh, isolation_level=None)) as connection:
        database = Database(connection, execute_plugins=False)
        MIGRATIONS.apply(database)
        connection.execute(f"PRAGMA application_id={APPLICATION_ID}")
        connection.execute(f"PRAGMA user_version={SCHEMA_VERSION}")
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
    with staged.open("rb") as file:
        os.fsync(file.fileno())
    newer = path.with_name(f"{path.name}.newer")
    newer.unlink(missing_ok=True)
    with suppress(FileNotFoundError):  # SQLite would replay it into the other file
        path.with_name(f"{path.name}-wal").rename(newer.with_name(f"{newer.name}-wal"))
    newer.hardlink_to(path)
    synced(path.parent)
    staged.rename(path)
    synced(path.parent)
