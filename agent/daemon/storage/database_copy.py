"""Copies the database for a backup."""

import asyncio
import shutil
from pathlib import Path

from aiohttp import web

from agent.daemon.api.json_bodies import answer
from agent.drivers.database.audit_log import AuditLog
from agent.drivers.database.store import Store
from agent.foundation.disk_space import RESERVE_BYTES
from agent.foundation.errors import Busy, StoreFault
from agent.wire.answers.blobs import DatabaseCopy


class AdminDatabase:
    """The database of the running site, which no other process may open."""

    def __init__(self, store: Store, audit: AuditLog, path: Path) -> None:
        """``path``: of the database."""
        self._store, self._audit, self._path = store, audit, path
        self._one_at_a_time = asyncio.Lock()

    async def copy(self) -> Path:
        """A new file in the state folder with the database as it is now.

        Raises:
            Busy: another copy is being made.
            StoreFault: there is no room, or the disk is broken.
        """
        if self._one_at_a_time.locked():  # its unfinished file must stay
            raise Busy("another copy of the database is being made")
        async with self._one_at_a_time:
            return await self._copy()

    async def _copy(self) -> Path:
        await self._audit.flush()
        copy = self._path.with_name(f"{self._path.name}.copy")
        fresh = copy.with_name(f"{copy.name}.new")
        for left in (copy, fresh):  # left over by an interrupted backup
            left.unlink(missing_ok=True)
        folder = self._path.parent
        if shutil.disk_usage(folder).free < self._path.stat().st_size + RESERVE_BYTES:
            raise StoreFault("there is no room for a copy of the database", mend=f"free some space at {folder}")
        try:
            await self._store.copy_to(fresh)
            return fresh.rename(copy)
        finally:
            fresh.unlink(missing_ok=True)

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def copy(_: web.Request) -> web.Response:
            return answer(DatabaseCopy(file=str(await self.copy())))

        return [web.post("/1/database/copy", copy)]
