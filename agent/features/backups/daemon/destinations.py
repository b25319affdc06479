"""The two kinds of places that keep this site's backups: another site, and the operator's folder."""

import asyncio
import errno
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TypeVar

from agent.daemon.core.feature_interface import Core
from agent.daemon.core.site_names import name_of
from agent.features.backups.drivers.backup_folder import BackupFolder, StoredBackup
from agent.features.backups.logic.backup_signing import Backup, select_own, verify_backup
from agent.foundation.errors import AtollError, Refused, StoreFault, TooOld, Unreachable
from agent.foundation.ids import SiteId
from agent.logic.membership.roster import LOST
from agent.wire.backup_messages import (
    BackupCall,
    BackupPiece,
    BackupPieceRequest,
    BackupProgress,
    BackupsHeld,
    BackupsRequest,
    DropBackups,
    HoldBackup,
)
from agent.wire.capability_levels import Capability, supports
from agent.wire.mesh_calls import Declined, Done

T = TypeVar("T")

LIST_TIMEOUT_S: Final = 15.0
PIECE_TIMEOUT_S: Final = 90.0
"""Enough for a piece at 32 kbit/s, or for the holder to read some gigabytes."""


@dataclass(frozen=True)
class OtherSite:
    """A member that holds backups of this site, or is asked to."""

    core: Core
    site: SiteId

    @property
    def name(self) -> str:
        """What the operator calls it."""
        return name_of(self.core.site, self.site)

    async def list_backups(self, reread: bytes | None = None) -> list[Backup]:
        """Return the intact backups of this site and its former identities; ``reread``: see ``BackupsRequest``."""
        reply = await self._call(BackupsRequest(reread), BackupsHeld, PIECE_TIMEOUT_S if reread else LIST_TIMEOUT_S)
        return await asyncio.to_thread(self._verify, reply)

    async def list_damaged(self) -> list[Backup]:
        """Return those whose files it can no longer read as they were."""
        reply = await self._call(BackupsRequest(wants_damaged=True), BackupsHeld, LIST_TIMEOUT_S)
        return await asyncio.to_thread(self._verify, reply)

    def _verify(self, reply: BackupsHeld) -> list[Backup]:
        backups = []
        for signed in reply.backups:
            with suppress(AtollError):
                backups.append(verify_backup(signed, self.core.first_keys.root))
        # A holder could offer a backup that it has signed itself, or that of a third site.
        return select_own(backups, self.core.site.identity)

    async def append(self, backup: Backup, offset: int, piece: bytes) -> int:
        """Return how many bytes it has; all only once it has verified them."""
        reply = await self._call(HoldBackup(backup.signed, offset, piece), BackupProgress, PIECE_TIMEOUT_S)
        return reply.received_bytes

    async def read_piece(self, backup: Backup, offset: int) -> bytes:
        """Return the next part of the file."""
        return (await self._call(BackupPieceRequest(backup.digest, offset), BackupPiece, PIECE_TIMEOUT_S)).piece

    async def drop(self, digests: Collection[bytes]) -> None:
        """Delete these backups, and damaged ones."""
        await self._call(DropBackups(tuple(digests)), Done, LIST_TIMEOUT_S)

    async def _call(self, message: BackupCall, kind: type[T], timeout_s: float) -> T:
        member = self.core.site.swim.members().get(self.site)
        if member is None or member.state in LOST:
            raise Unreachable(f"{self.name} does not respond", why="it is offline")
        if not supports(member.record, Capability.RECOVERY):
            raise TooOld(f"{self.name} holds no backups", why="it runs an older version of Atoll")
        _, reply = await self.core.mesh.call(self.site, member.record.endpoint, message, timeout_s)
        if isinstance(reply, kind):
            return reply
        why = reply.reason if isinstance(reply, Declined) else "its response is of another kind"
        raise Refused(f"{self.name} declines", why=why)


@dataclass(frozen=True)
class OperatorFolder:
    """``backups.folder``, with the methods of ``OtherSite``."""

    core: Core
    path: Path

    @property
    def name(self) -> str:
        """What the operator calls it."""
        return str(self.path)

    async def list_backups(self, reread: bytes | None = None) -> list[Backup]:
        """As ``OtherSite.list_backups``."""
        return [stored.backup for stored in await self.list_files(reread)]

    async def list_files(self, reread: bytes | None = None) -> list[StoredBackup]:
        """The same with their paths."""

        def list_intact() -> list[StoredBackup]:
            return [stored for stored in self._list() if stored.is_intact(rereads=stored.backup.digest == reread)]

        return await asyncio.to_thread(list_intact)

    async def append(self, backup: Backup, offset: int, piece: bytes) -> int:
        """As ``OtherSite.append``."""

        def write() -> int:
            with self._open() as folder:
                received_bytes = folder.append(backup, offset, piece)
                if received_bytes >= backup.description.size_bytes:
                    folder.complete(backup)
                return received_bytes

        return await asyncio.to_thread(write)

    async def drop(self, digests: Collection[bytes]) -> None:
        """As ``OtherSite.drop``."""

        def delete() -> None:
            with self._open():
                for stored in self._list():
                    if stored.backup.digest in digests or stored.is_damaged():
                        stored.delete()

        await asyncio.to_thread(delete)

    def is_on_own_disk(self) -> bool:
        """Whether it shares a file system with the state folder or the system, as an unmounted folder does. Blocks."""
        with self._open():
            return self.path.stat().st_dev in {path.stat().st_dev for path in (self.core.settings.state_dir, Path("/"))}

    def _list(self) -> list[StoredBackup]:
        identity = self.core.site.identity
        with self._open() as folder:
            return folder.list_for(identity.claims.name, (identity.site, *identity.claims.replaces))

    @contextmanager
    def _open(self) -> Iterator[BackupFolder]:
        try:
            yield BackupFolder(self.path, self.core.first_keys.root)
        except OSError as error:
            remedies: dict[int | None, str] = {
                errno.ENOENT: "mount its disk, or create it",
                errno.ENOSPC: "free some space there",
                errno.EROFS: f"if its disk is writable, add ReadWritePaths=-{self.path} with `systemctl edit atoll`",
                errno.EACCES: "let the agent's user write there",
            }
            mend = remedies.get(error.errno, "check its disk")
            raise StoreFault(f"{self.path} cannot be used", why=error.strerror or str(error), mend=mend) from error


Destination = OtherSite | OperatorFolder
