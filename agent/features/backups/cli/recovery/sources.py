"""The states from which a site is put together again: what this machine still has, and its backups."""

import asyncio
import shutil
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import mkdtemp

from agent.cli.shared.text_files import unreadable
from agent.config.read import FILE_BYTES_MAX
from agent.config.settings import SiteSettings
from agent.daemon.core.witness_record_state import SECRET_FILE, ensure_note_secret
from agent.drivers.database.store import Store
from agent.drivers.database.store_schema import SCHEMA_VERSION
from agent.drivers.system import keystore
from agent.drivers.system.age_keys import BackupKey
from agent.drivers.system.clock import wall_s
from agent.features.backups.cli.backup_file import STATE, read_about, read_backup
from agent.features.backups.cli.recovery.workspace import Workspace
from agent.features.backups.cli.restore import write_part
from agent.foundation.errors import ConfigError, Corruption
from agent.foundation.ids import Digest
from agent.foundation.state_entries import StateFile, StateFolder

DAMAGED_DATABASES = f"{StateFile.DATABASE}.damaged-*"


@dataclass(frozen=True, slots=True)
class Source:
    """A working copy with the layout of a state folder."""

    folder: Path
    owner: keystore.Certificates | None
    """None if this machine has lost its certificate."""
    made_at: float
    origin: str = ""
    """Where the backup has come from; empty for this machine's own state."""
    settings: str = ""
    is_damaged: bool = False
    """Whether the database has lost rows, now or at an earlier start."""
    is_before_witnesses: bool = False
    """A backup of 0.4 or earlier, whose site has told nobody of its later revocations."""
    has_only_samples: bool = False
    """An older backup, which adds the samples that a newer one lacks."""
    has_only_copies: bool = False
    """A backup with all blobs that no other site had then."""

    @property
    def database(self) -> Path:
        """It is sound, and has this version's tables."""
        return self.folder / StateFile.DATABASE

    @property
    def identity_dir(self) -> Path:
        """It may lack any file."""
        return self.folder / StateFolder.IDENTITY

    @property
    def is_current(self) -> bool:
        """Whether it has everything that the site has committed."""
        return not self.origin and not self.is_damaged

    def list_blobs(self) -> list[Digest]:
        """Return those that a backup has."""
        return [Digest(bytes.fromhex(path.name)) for path in (self.folder / StateFolder.BLOBS).glob("*")]

    def has_admin_key(self) -> bool:
        """Whether it has one that is not damaged."""
        try:
            keystore.load_admin(self.identity_dir / "admin.key")
        except ConfigError:
            return False
        return True

    def read_secret(self) -> bytes:
        """Return the file that opens the site's note at its witnesses; empty if it is lost."""
        path = self.identity_dir / SECRET_FILE
        return path.read_bytes() if path.exists() else b""


def choose_secret(sources: Sequence[Source]) -> bytes:
    """Return the secret of the first source that depends on witnesses. Secrets differ if the site has joined anew."""
    current = next((source.read_secret() for source in sources if source.is_current), b"")
    return next((secret for source in sources if (secret := source.read_secret()) not in (b"", current)), current)


def find_owner(settings: SiteSettings) -> keystore.Certificates | None:
    """Return the certificate on this machine, if there is a readable one."""
    with suppress(ConfigError):
        return keystore.load_certificates(settings.identity_dir)
    return None


def copy_own_state(workspace: Workspace) -> Source | None:
    """Rescue what the database on this machine has, without changing it. None if the disk is new."""
    settings = workspace.settings
    owner = find_owner(settings)
    if not settings.store_path.exists() and not any(settings.identity_dir.glob("*.pem")):
        return None
    folder = Path(mkdtemp(dir=workspace.sources))
    for pattern in (StateFile.DATABASE.value, f"{StateFile.DATABASE}-wal", DAMAGED_DATABASES):
        for path in settings.state_dir.glob(pattern):
            shutil.copy(path, folder)
    if settings.identity_dir.exists():
        shutil.copytree(settings.identity_dir, folder / StateFolder.IDENTITY, symlinks=True)
        ensure_note_secret(folder / StateFolder.IDENTITY)
    asyncio.run(_examine(folder / StateFile.DATABASE))
    is_damaged = not settings.store_path.exists() or any(folder.glob(DAMAGED_DATABASES))
    return Source(folder, owner, wall_s(), is_damaged=is_damaged)


def unpack_backup(workspace: Workspace, path: Path, secret: str | BackupKey, origin: str) -> Source:
    """Decrypt and check a backup; raises as ``read_backup``."""
    folder = Path(mkdtemp(dir=workspace.sources))
    try:
        file = path.open("rb")
    except OSError as error:
        raise unreadable(path, error) from None
    with file:
        parts = read_backup(file, secret)
        about = read_about(next(parts)[1], SCHEMA_VERSION)
        settings = next(parts)[1].text(FILE_BYTES_MAX)
        for name, part in parts:
            write_part(folder / name.removeprefix(STATE), part)
    asyncio.run(_examine(folder / StateFile.DATABASE))
    if any(folder.glob(DAMAGED_DATABASES)):
        raise Corruption(f"the database in the backup from {origin} is damaged", mend="choose an earlier backup")
    identity_dir = folder / StateFolder.IDENTITY
    is_before_witnesses = not (identity_dir / SECRET_FILE).exists()
    ensure_note_secret(identity_dir)
    owner = keystore.load_certificates(identity_dir)
    source = Source(folder, owner, about["made_at"], origin, settings, is_before_witnesses=is_before_witnesses)
    return replace(source, has_only_copies=bool(about.get("has_only_copies")))


def keep_only_samples(backup: Source, datasets: Collection[str]) -> Source:
    """Return a backup that adds nothing but the samples of these data sets. Blocks."""
    for folder in (backup.folder / StateFolder.SAMPLES).glob("*/"):
        if folder.name not in datasets:
            shutil.rmtree(folder)
    return replace(backup, has_only_samples=True)


async def _examine(database: Path) -> None:
    """Opening migrates a database, or moves a damaged one aside and rescues its rows."""
    store = await Store.open(database)
    await store.close()
