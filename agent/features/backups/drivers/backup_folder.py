"""A folder of scheduled backups: the operator's, or the one in which a site holds those of others.

Each identity has a folder ``NAME.ID``. A backup in it is ``TIME-DIGEST.backup``, and counts only with its description,
``TIME-DIGEST.backup.signed``, which is written last. All functions block, and may raise ``OSError``.
"""

import hashlib
import logging
import os
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from agent.drivers.system.state_files import move_into_place, replace_file, sync_path
from agent.features.backups.logic.backup_signing import Backup, verify_backup
from agent.foundation.errors import AtollError, Corruption
from agent.foundation.ids import SiteId
from agent.wire.backup_messages import DESCRIPTION_BYTES_MAX, SignedBackup
from agent.wire.limits import CHUNK_BYTES
from agent.wire.messagepack_codec import pack, unpack

SIGNED_BYTES_MAX: Final = 2 * DESCRIPTION_BYTES_MAX
"""A description with its certificates."""
_ID_CHARS: Final = 16

_log = logging.getLogger("atoll.backups")


@dataclass(frozen=True, slots=True)
class StoredBackup:
    """A backup and its encrypted file."""

    backup: Backup
    path: Path

    def is_intact(self, *, rereads: bool) -> bool:
        """Whether the file matches its description. Without ``rereads``, it is read only if it was written to since."""
        try:
            return self._matches(rereads=rereads)
        except OSError:
            return False

    def is_damaged(self) -> bool:
        """Whether the file is known to be gone or changed. One that cannot be read now may still be intact."""
        try:
            return not self._matches(rereads=False)
        except OSError as error:
            return isinstance(error, FileNotFoundError)

    def _matches(self, *, rereads: bool) -> bool:
        status = self.path.stat()
        if status.st_size != self.backup.description.size_bytes:
            return False
        is_touched = status.st_mtime_ns > _signed_path(self.path).stat().st_mtime_ns
        if (rereads or is_touched) and compute_digest(self.path) != self.backup.digest:
            os.utime(self.path)  # so that every later look reads it too
            return False
        return True

    def read_piece(self, offset: int) -> bytes:
        """Return as much as one call carries."""
        with self.path.open("rb") as file:
            file.seek(min(offset, self.backup.description.size_bytes))
            return file.read(CHUNK_BYTES)

    def delete(self) -> None:
        """Delete the file first, so that an interruption leaves no data that no description names."""
        self.path.unlink(missing_ok=True)
        _signed_path(self.path).unlink(missing_ok=True)


class BackupFolder:
    """It never creates the folder itself, whose absence may mean that a disk is not mounted."""

    def __init__(self, path: Path, root_der: bytes) -> None:
        self.path = path
        self._root = root_der

    def list_all(self) -> list[StoredBackup]:
        """Return every backup with a valid description, the newest first. The files are not checked."""
        return _newest_first(self._read_folders(self.path.glob("*/")))

    def list_for(
        self, name: str, sites: Collection[SiteId], present_name: Callable[[SiteId], str] = lambda _: ""
    ) -> list[StoredBackup]:
        """As ``list_all``, for ``sites``, the identities that were last called ``name``, and all that these replace.

        The name matters because no certificate lists a revoked identity. ``present_name`` may know of a later rename.
        """
        folders = [*self.path.iterdir()]

        def read_site(site: SiteId) -> list[StoredBackup]:
            own = (folder for folder in folders if folder.suffix == f".{site.hex()[:_ID_CHARS]}")
            backups = self._read_folders([self.path, *own])
            return _newest_first(stored for stored in backups if stored.backup.identity.site == site)

        # The operator may name a site's own folder, or one into which a backup was copied.
        named = self._read_folders([self.path, *(folder for folder in folders if folder.stem == name)])
        waiting = set(sites)
        for site in {stored.backup.identity.site for stored in named} - waiting:
            backups = read_site(site)
            if backups and (present_name(site) or backups[0].backup.identity.claims.name) == name:
                waiting.add(site)

        found: dict[SiteId, list[StoredBackup]] = {}
        while waiting:
            site = waiting.pop()
            found[site] = read_site(site)
            for stored in found[site]:
                waiting.update(set(stored.backup.identity.claims.replaces) - found.keys())
        return _newest_first(stored for backups in found.values() for stored in backups)

    def _read_folders(self, folders: Iterable[Path]) -> Iterator[StoredBackup]:
        for folder in folders:
            for signed in folder.glob("*.signed"):
                try:
                    yield _read_description(signed.with_suffix(""), self._root)
                except Corruption as error:
                    _log.debug("%s", error)

    def locate(self, backup: Backup) -> StoredBackup:
        """Return where a backup belongs."""
        identity = backup.identity
        folder = self.path / f"{identity.claims.name}.{identity.site.hex()[:_ID_CHARS]}"
        made = datetime.fromtimestamp(backup.description.made_at, UTC)
        return StoredBackup(backup, folder / f"{made:%Y%m%dT%H%M%SZ}-{backup.digest.hex()[:8]}.backup")

    def append(self, backup: Backup, offset: int, piece: bytes) -> int:
        """Add a piece to the draft if it continues that, and return the draft's size. A site has only one draft."""
        draft = self._draft_path(backup)
        if not draft.exists():
            draft.parent.mkdir(mode=0o700, exist_ok=True)
            for abandoned in draft.parent.glob("*.draft"):
                abandoned.unlink()
        try:
            with draft.open("ab") as file:
                if file.tell() == offset and offset + len(piece) <= backup.description.size_bytes:
                    file.write(piece)
                return file.tell()
        except OSError:
            self.discard_draft(backup)  # it must not keep a disk full
            raise

    def discard_draft(self, backup: Backup) -> None:
        """Delete what has arrived of a backup."""
        with suppress(OSError):
            self._draft_path(backup).unlink()

    def complete(self, backup: Backup, draft: Path | None = None) -> StoredBackup:
        """Make the draft a backup, durably. Raises ``Corruption``, and deletes it, if the disk gives other bytes."""
        draft = draft or self._draft_path(backup)
        stored = self.locate(backup)
        sync_path(draft)
        if compute_digest(draft) != backup.digest:
            draft.unlink()
            raise Corruption("the copy of the backup differs from its description", mend="check the disks")
        stored.path.parent.mkdir(mode=0o700, exist_ok=True)
        try:
            move_into_place(draft, stored.path)
            replace_file(_signed_path(stored.path), pack(backup.signed))
            sync_path(self.path)
        except OSError:
            stored.delete()
            raise
        return stored

    def _draft_path(self, backup: Backup) -> Path:
        return self.locate(backup).path.with_suffix(".draft")

    def count_bytes_beside(self, backup: Backup) -> int:
        """Return the size of all backups and drafts, without the draft of this backup's site."""
        own = self.locate(backup).path.parent
        total = 0
        for path in self.path.glob("*/*"):
            if path.suffix == ".backup" or (path.suffix == ".draft" and path.parent != own):
                with suppress(FileNotFoundError):
                    total += path.stat().st_size
        return total

    def delete_written_before(self, pattern: str, before: float) -> None:
        """Delete the matching files of all sites that are older than this Unix time."""
        for path in self.path.glob(f"*/{pattern}"):
            if path.stat().st_mtime < before:
                path.unlink()


def find_backups(folder: Path, root_der: bytes, name: str, sites: Collection[SiteId] = ()) -> list[StoredBackup]:
    """Return the backups of ``BackupFolder.list_for`` whose files match their digests, the newest first."""
    backups = BackupFolder(folder, root_der).list_for(name, sites)
    return [stored for stored in backups if stored.is_intact(rereads=True)]


def read_stored_backup(path: Path, root_der: bytes) -> StoredBackup:
    """Verify one backup against the description beside it; raises ``Corruption``."""
    stored = _read_description(path, root_der)
    if not stored.is_intact(rereads=True):
        raise Corruption(f"{path} is not the file that its site has signed", mend="use another copy of it")
    return stored


def compute_digest(path: Path) -> bytes:
    """Return the SHA-256 of what the disk has, and not of what the kernel remembers."""
    with path.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        return hashlib.file_digest(file, "sha256").digest()


def _read_description(path: Path, root_der: bytes) -> StoredBackup:
    try:
        with _signed_path(path).open("rb") as file:
            signed = unpack(SignedBackup, file.read(SIGNED_BYTES_MAX), SIGNED_BYTES_MAX)
        return StoredBackup(verify_backup(signed, root_der), path)
    except (OSError, AtollError) as error:
        raise Corruption(
            f"nothing shows that a site of this cluster has made {path}",
            why=str(error),
            mend=f"copy {_signed_path(path).name} along with it",
        ) from None


def _signed_path(path: Path) -> Path:
    return path.with_name(f"{path.name}.signed")


def _newest_first(backups: Iterable[StoredBackup]) -> list[StoredBackup]:
    return sorted(backups, key=lambda stored: -stored.backup.description.made_at)
