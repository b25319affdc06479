"""The folder with all versions of the agent on this machine (``/opt/atoll``), which belongs to root.

=======================  ==================================================================
``versions/VERSION/``    a complete version
``versions/.new/``       one that is being unpacked
``current``              link to the version that runs
``proven``               link to one that is known to work; the installer runs from there
``upgrade.journal``      ``wire.installer_messages.Journal``
=======================  ==================================================================
"""

import logging
import os
import shutil
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO

from agent.drivers.system.directory_fsync_and_listing import synced
from agent.drivers.system.installer_files import JOURNAL, VERSIONS, load_journal
from agent.drivers.system.release_archive import contents, read_index
from agent.drivers.system.state_files import PUBLIC, replace_file
from agent.foundation.disk_space import RESERVE_BYTES
from agent.foundation.errors import Corruption, StoreFault
from agent.logic.upgrades.version_switch import KeepOnly, SetSymlink, StoreJournal
from agent.wire.installer_messages import Journal, Phase
from agent.wire.messagepack_codec import pack

CURRENT = "current"

_log = logging.getLogger("atoll.installer")


class VersionFolders:
    """Reads and changes ``root``; every change is on disk when a method returns."""

    def __init__(self, root: Path) -> None:
        """``root``: usually ``/opt/atoll``."""
        self.root = root
        self.staged = root / VERSIONS / ".new"

    @property
    def present(self) -> str:
        """The version that ``current`` points to."""
        return (self.root / CURRENT).resolve(strict=True).name

    def journal(self) -> Journal:
        """The stored journal; an empty one if there is none, or it cannot be read.

        A package that was installed by hand has removed all other versions. So it has ended what was under way, and
        without the former version nothing can go back to it.
        """
        try:
            found = load_journal(self.root)
        except Corruption as error:
            _log.error("%s, so the last upgrade cannot be taken back: %s", error.what, error.why)
            return Journal()
        if not self._has(found.former):
            return replace(found, phase=Phase.NONE, former="")
        if not found.is_settled and not self._has(found.version):
            return replace(found, phase=Phase.RETURNED, reason="it was installed by hand again")
        return found

    def _has(self, version: str) -> bool:
        return (self.root / VERSIONS / version).is_dir()

    def store(self, effect: StoreJournal) -> None:
        """Replace the journal, which everybody may read."""
        replace_file(self.root / JOURNAL, pack(effect.journal), mode=PUBLIC)

    def link(self, effect: SetSymlink) -> None:
        """Let a link point to another version, by one rename."""
        fresh = self.root / f".{effect.name}.new"
        fresh.unlink(missing_ok=True)
        fresh.symlink_to(f"{VERSIONS}/{effect.version}" if effect.version else CURRENT)
        fresh.rename(self.root / effect.name)
        synced(self.root)

    def keep_only(self, effect: KeepOnly) -> None:
        """Remove all other versions."""
        for folder in (self.root / VERSIONS).iterdir():
            if folder.name not in effect.versions:
                shutil.rmtree(folder, ignore_errors=True)

    def require_room(self, needed: int) -> None:
        """Check that so many bytes can be written.

        Raises:
            StoreFault: they cannot.
        """
        if (free := shutil.disk_usage(self.root).free) < needed + RESERVE_BYTES:
            raise StoreFault(
                "there is no room for the new version",
                why=f"it needs {needed >> 20} MiB at {self.root}, and {free >> 20} are free",
                mend="free some space there",
            )

    def unpack(self, archive: BinaryIO, version: str) -> None:
        """Unpack a version beside the others; it gets its name when it is complete.

        Raises:
            Malformed: the package is damaged or not allowed.
            StoreFault: there is no room for it.
        """
        files = read_index(archive)
        shutil.rmtree(self.staged, ignore_errors=True)
        self.require_room(sum(packed.size for packed in files))
        self.staged.mkdir(parents=True)
        for packed in files:
            path = self.staged / packed.path
            path.parent.mkdir(parents=True, exist_ok=True)
            if packed.link:
                path.symlink_to(packed.link)
                continue
            with path.open("xb") as file:
                for piece in contents(archive, packed):
                    file.write(piece)
                # Nobody but root may write it, whatever the package says.
                os.fchmod(file.fileno(), 0o755 if packed.mode & 0o100 else 0o644)
            os.utime(path, (packed.mtime_s, packed.mtime_s))
        for folder, _, _ in os.walk(self.staged):
            Path(folder).chmod(0o755)
        os.sync()  # one call for thousands of files
        place = self.root / VERSIONS / version
        # Not in use: the version is newer than the present one.
        shutil.rmtree(place, ignore_errors=True)
        self.staged.rename(place)
        synced(place.parent)
