"""Wires scheduled backups."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from aiohttp import web

from agent.config.settings import SiteSettings
from agent.daemon.api.data_provenance import answer_with, open_to_members
from agent.daemon.api.json_bodies import read_hex, read_object
from agent.daemon.api.response_keepalive import answer_slowly
from agent.daemon.api.roles import PageRoute
from agent.daemon.audit.feature import AuditFeature
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.trust.feature import TrustFeature
from agent.drivers.database.audit_log import AuditLog
from agent.drivers.system.disk_errors import as_store_fault
from agent.drivers.system.keystore import SiteKeys
from agent.features.backups.daemon.backup_metadata import BackupMetadata, load_memory
from agent.features.backups.daemon.backup_status import BackupStatus
from agent.features.backups.daemon.dormant import VIEWS
from agent.features.backups.daemon.fleet_report import list_last_backups, tell_last_backup
from agent.features.backups.daemon.held_backups import HeldBackups
from agent.features.backups.logic.answers import BackupFiles, BackupList, FetchedBackup, MadeBackup
from agent.features.backups.settings import BackupsSection
from agent.foundation.errors import NotFound, Refused
from agent.foundation.ids import ID_BYTES
from agent.wire.messagepack_codec import pack
from agent.wire.questions import LAST_BACKUP

if TYPE_CHECKING:
    from agent.features.backups.daemon.schedule import BackupSchedule


def wire_backups(core: Core) -> Feature:
    """Every site holds the backups of others, also one that makes none."""
    audit = core.get_feature(AuditFeature).log
    renewing = core.get_feature(TrustFeature).renewing
    held = HeldBackups(core)
    core.lifecycle.close_later(held.close)
    own = AdminBackups(core, audit, lambda: renewing.keys)
    own.reconfigure(core.settings)
    return Feature(
        routes=own.routes(),
        views=VIEWS,
        questions=[answer_with(LAST_BACKUP, partial(tell_last_backup, own.standing, held))],
        calls=[held.wrap],
        slow_checks=[open_to_members(lambda: [own.standing().finding()])],
        resume=own.resume,
        tasks=[own.keep_running, held.keep_expiring],
        reconfigure=[own.reconfigure],
    )


class AdminBackups:
    """This site's own backups, for its operator."""

    def __init__(self, core: Core, audit: AuditLog, keys: Callable[[], SiteKeys]) -> None:
        self._core = core
        self._audit = audit
        self._keys = keys
        self._memory = BackupMetadata()
        self._schedule: BackupSchedule | None = None
        self._has_schedule = asyncio.Event()
        self._fetching = asyncio.Lock()

    async def resume(self) -> None:
        """Go on with the history of the last run. The schedule has not begun yet."""
        self._memory = await load_memory(self._core.store)
        self._schedule = None
        self.reconfigure(self._core.settings)

    def reconfigure(self, settings: SiteSettings) -> None:
        """Load the schedule when it is first wanted, because its modules take memory."""
        if settings.get_section(BackupsSection).list_recipients() and self._schedule is None:
            from agent.features.backups.daemon.backup_creation import BackupMaker  # noqa: PLC0415
            from agent.features.backups.daemon.schedule import BackupSchedule  # noqa: PLC0415

            self._schedule = BackupSchedule(self._core, BackupMaker(self._core, self._audit, self._keys), self._memory)
            self._has_schedule.set()

    async def keep_running(self) -> None:
        """Run until cancelled."""
        await self._has_schedule.wait()
        assert self._schedule is not None
        await self._schedule.keep_running()

    def standing(self) -> BackupStatus:
        """Say how well the site is backed up."""
        if self._schedule is None or not self._core.settings.get_section(BackupsSection).list_recipients():
            return BackupStatus("off")
        return self._schedule.standing()

    async def _list_own(self) -> BackupList:
        from agent.features.backups.daemon.search import search_backups  # noqa: PLC0415 - loaded on first use

        found, unanswered = await search_backups(self._core)
        if self._schedule is not None:
            self._schedule.check_soon()  # the doctor must not go on naming a copy that this list lacks
        return BackupList(backups=[entry.row() for entry in found], unanswered=unanswered)

    async def _list_files(self) -> BackupFiles:
        from agent.features.backups.daemon.file_search import list_file_groups  # noqa: PLC0415 - loaded on first use

        groups = await list_file_groups(self._core)
        digests = {digest.hex() for group in groups for digest in group.sizes}
        return BackupFiles(titles=sorted({group.title for group in groups}), digests=sorted(digests))

    async def _back_up_now(self) -> MadeBackup:
        if self._schedule is None or not self._core.settings.get_section(BackupsSection).list_recipients():
            raise Refused(
                "this site makes no scheduled backups",
                why="backups.recipients is not set",
                mend="`atoll backups key FILE` prints that setting; `atoll backup FILE` needs none",
            )
        backup = await self._schedule.back_up_now()
        standing = self.standing()
        made = MadeBackup.merge(backup.row())
        made.state = standing.state
        made.held_at = standing.held_at
        made.note = standing.note
        made.lacking = backup.description.lacking
        return made

    async def _fetch(self, digest: bytes) -> FetchedBackup:
        from agent.features.backups.daemon.search import fetch_backup, search_backups  # noqa: PLC0415 - loaded on first use

        found, _ = await search_backups(self._core)
        entry = next((entry for entry in found if entry.backup.digest == digest), None)
        if entry is None:
            raise NotFound("no running site holds that backup", mend="atoll backups list shows them")
        path = self._core.settings.backups_dir / "fetched"
        async with self._fetching:
            with as_store_fault("the backup cannot be fetched"):
                await asyncio.to_thread(path.parent.mkdir, mode=0o700, exist_ok=True)
            await fetch_backup(self._core, entry, path)
        fetched = FetchedBackup.merge(entry.row())
        fetched.file = str(path)
        fetched.signed = pack(entry.backup.signed).hex()
        return fetched

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API."""

        async def list_own(request: web.Request) -> web.StreamResponse:
            return await answer_slowly(request, self._list_own())

        async def list_fleet(request: web.Request) -> web.StreamResponse:
            return await answer_slowly(request, list_last_backups(self._core))

        async def list_files(request: web.Request) -> web.StreamResponse:
            return await answer_slowly(request, self._list_files())

        async def back_up_now(request: web.Request) -> web.StreamResponse:
            return await answer_slowly(request, self._back_up_now())

        async def fetch(request: web.Request) -> web.StreamResponse:
            body = await read_object(request, ("id",))
            return await answer_slowly(request, self._fetch(read_hex(body.get("id"), ID_BYTES, "id")))

        return [
            web.get("/1/backups", list_own),
            PageRoute("viewer", web.get("/1/backups/fleet", open_to_members(list_fleet))),
            web.get("/1/backups/files", list_files),
            web.post("/1/backups/now", back_up_now),
            web.post("/1/backups/fetch", fetch),
        ]
