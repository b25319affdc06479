"""Holds the backups of other sites, which it cannot read, and gives them back to those sites or their successors."""

import asyncio
import logging
import shutil
from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final, TypeVar

from agent.daemon.core.feature_interface import Core
from agent.daemon.core.site_questions import REASON_CHARS_MAX
from agent.drivers.mesh.server import Handle
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.drivers.system.disk_errors import as_store_fault
from agent.features.backups.drivers.backup_folder import BackupFolder, StoredBackup
from agent.features.backups.logic.backup_plan import LOSS_KEPT_S, make_room
from agent.features.backups.logic.backup_signing import Backup, verify_backup
from agent.features.backups.settings import BackupsSection
from agent.foundation.disk_space import FREE_BYTES_MIN
from agent.foundation.errors import AtollError, NotFound, Refused
from agent.foundation.ids import SiteId
from agent.logic.identity.certificates import Identity
from agent.wire.backup_messages import (
    BACKUPS_MAX,
    BackupCall,
    BackupPiece,
    BackupPieceRequest,
    BackupProgress,
    BackupsHeld,
    BackupsRequest,
    DropBackups,
    HoldBackup,
)
from agent.wire.mesh_calls import Call, Declined, Done, Reply
from agent.wire.residency_matching import is_within

T = TypeVar("T")

UNDER_WAY_MAX: Final = 32
"""Calls that wait for the disk, each with a piece in memory. A site that is declined tries again."""
DISK_FULL: Final = "its disk is too full"
NO_ROOM: Final = "leaves no room"
"""Senders of every release recognize these two in a refusal, so they must not change."""
DAY_S: Final = 86_400
DRAFT_KEPT_S: Final = 7 * DAY_S
ABANDONED_AFTER_S: Final = 400 * DAY_S
"""Nobody drops the backups of a site that never returns. A shop that opens once a year still finds its own."""

_log = logging.getLogger("atoll.backups")


class HeldBackups:
    """Answers the calls of ``agent.wire.backup_messages``."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._folder = BackupFolder(core.settings.backups_dir / "held", core.first_keys.root)
        self._writer = ThreadPoolExecutor(1, "held-backups")
        """One thread makes all changes, so that they stay in order even if their callers give up."""
        self._under_way = 0

    def wrap(self, others: Handle) -> Handle:
        """Handle the calls about backups; pass all others to ``others``."""

        async def handle(sender: SiteId, message: Call) -> Reply:
            if not isinstance(message, BackupCall):
                return await others(sender, message)
            caller = self._core.site.identities.get(sender)
            if caller is None:
                return Declined("the calling site is not known there yet")
            if self._under_way >= UNDER_WAY_MAX:
                return Declined("it is busy with the backups of other sites")
            self._under_way += 1
            try:
                with as_store_fault("its disk fails"):
                    return await self._answer(caller, message)
            except AtollError as error:
                return Declined(str(error)[:REASON_CHARS_MAX])
            finally:
                self._under_way -= 1

        return handle

    async def _answer(self, caller: Identity, message: BackupCall) -> Reply:
        match message:
            case HoldBackup():
                backup = verify_backup(message.backup, self._core.first_keys.root)
                self._check_offer(caller, backup)
                return BackupProgress(await self._write(partial(self._receive, backup, message.offset, message.piece)))
            case BackupsRequest():
                return await asyncio.to_thread(self._list_wanted, caller, message)
            case BackupPieceRequest():
                return await asyncio.to_thread(self._read_piece, caller, message)
            case DropBackups():
                await self._write(partial(self._drop, caller, message.digests))
                return Done()

    async def _write(self, change: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._writer, change)

    def _check_offer(self, caller: Identity, backup: Backup) -> None:
        site = self._core.site
        if backup.identity.site != caller.site:
            raise Refused("a site sends only its own backups")
        if not is_within(site.identity.claims.jurisdiction, backup.description.places, ()):
            raise Refused("the residency of the backup excludes it")
        if site.transfers.closed_for_s(monotonic_s()):
            raise Refused(f"it {site.transfers.why_waiting()}")

    def _receive(self, backup: Backup, offset: int, piece: bytes) -> int:
        size_bytes = backup.description.size_bytes
        if self._folder.locate(backup).is_intact(rereads=False):
            return size_bytes
        self._folder.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        try:
            if shutil.disk_usage(self._folder.path).free - (size_bytes - offset) < FREE_BYTES_MIN:
                raise Refused(DISK_FULL)  # noqa: TRY301 - every refusal discards the draft
            if not offset:
                self._plan_room(backup)
            received_bytes = self._folder.append(backup, offset, piece)
            if received_bytes < size_bytes:
                return received_bytes
            displaced = self._plan_room(backup)  # other sites may have taken the room meanwhile
        except Refused:
            self._folder.discard_draft(backup)
            raise
        self._folder.complete(backup)
        for stored in displaced:
            stored.delete()
        return size_bytes

    def _plan_room(self, backup: Backup) -> list[StoredBackup]:
        """Return the site's own older backups that give way to this one. Those of other identities never do."""
        hold_mib = self._core.settings.get_section(BackupsSection).hold_mib
        own = {
            stored.backup.description: stored
            for stored in self._list_for(backup.identity)
            if stored.backup.identity.site == backup.identity.site and stored.backup.digest != backup.digest
        }
        others_bytes = self._folder.count_bytes_beside(backup) - sum(description.size_bytes for description in own)
        quota_bytes = hold_mib << 20
        displaced = make_room(own, backup.description, min(quota_bytes // 2, quota_bytes - others_bytes))
        if displaced is None:
            raise Refused(f"its backups.hold_mib of {hold_mib} {NO_ROOM}")
        return [own[description] for description in displaced]

    def _list_for(self, caller: Identity) -> list[StoredBackup]:
        def present_name(site: SiteId) -> str:
            identity = self._core.site.identities.known(site)
            return "" if identity is None else identity.claims.name

        if not self._folder.path.exists():
            return []
        return self._folder.list_for(caller.claims.name, (caller.site, *caller.claims.replaces), present_name)

    def _list_wanted(self, caller: Identity, wanted: BackupsRequest) -> BackupsHeld:
        backups = [
            stored.backup.signed
            for stored in self._list_for(caller)
            if stored.is_intact(rereads=stored.backup.digest == wanted.reread) != wanted.wants_damaged
        ]
        return BackupsHeld(tuple(backups[:BACKUPS_MAX]))

    async def find_newest(self, names: Collection[str]) -> dict[str, float]:
        """Return the time of the newest intact backup of each of these sites, if there is one."""

        def read_times() -> dict[str, float]:
            times = {}
            for name in {folder.stem for folder in self._folder.path.glob("*/")}.intersection(names):
                intact = (stored for stored in self._folder.list_for(name, ()) if stored.is_intact(rereads=False))
                if newest := next(intact, None):
                    times[name] = newest.backup.description.made_at
            return times

        with as_store_fault("the backups of other sites cannot be read"):
            return await asyncio.to_thread(read_times)

    def _read_piece(self, caller: Identity, wanted: BackupPieceRequest) -> BackupPiece:
        for stored in self._list_for(caller):
            if stored.backup.digest == wanted.digest:
                places = stored.backup.description.places
                if not is_within(caller.claims.jurisdiction, places, ()):
                    raise Refused(f"the backup must stay in {', '.join(places)}", mend="recover the site there")
                return BackupPiece(stored.read_piece(wanted.offset))
        raise NotFound("it holds no such backup of this site")

    def _drop(self, caller: Identity, digests: tuple[bytes, ...]) -> None:
        """Spare the last backup of each former identity for a while: the caller may have stolen its token."""
        seen = {caller.site}
        for stored in self._list_for(caller):
            backup = stored.backup
            is_spared = backup.identity.site not in seen and wall_s() - backup.description.made_at < LOSS_KEPT_S
            seen.add(backup.identity.site)
            if not is_spared and (backup.digest in digests or stored.is_damaged()):
                stored.delete()

    async def keep_expiring(self) -> None:
        """Delete abandoned drafts and backups once a day, until cancelled."""
        await asyncio.sleep(DAY_S / 24)  # a shop's machine may never run for a whole day
        while True:
            # The certificate of another site shows that this clock is not years ahead.
            starts = [
                identity.not_before.timestamp()
                for identity in self._core.site.identities.identities()
                if identity.site != self._core.site.me
            ]
            try:
                await self._write(partial(self._expire, min(wall_s(), max(starts, default=0.0))))
            except OSError as error:
                _log.warning("old backups of other sites cannot be deleted: %s", error)
            await asyncio.sleep(DAY_S)

    def _expire(self, now: float) -> None:
        self._folder.delete_written_before("*.draft", now - DRAFT_KEPT_S)
        self._folder.delete_written_before("*.backup*", now - ABANDONED_AFTER_S)

    async def close(self) -> None:
        """End the thread."""
        self._writer.shutdown(wait=False, cancel_futures=True)
