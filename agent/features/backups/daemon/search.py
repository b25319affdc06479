"""Finds and fetches the backups of this site and of its former identities. It needs no setting, and only the mesh."""

import asyncio
import shutil
from dataclasses import dataclass, field
from pathlib import Path

from agent.daemon.api.many_sites import ask_fleet
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.site_names import living_names
from agent.drivers.system.disk_errors import as_store_fault
from agent.features.backups.daemon.destinations import OperatorFolder, OtherSite
from agent.features.backups.drivers.backup_folder import compute_digest
from agent.features.backups.logic.answers import HeldBackup
from agent.features.backups.logic.backup_signing import Backup
from agent.features.backups.settings import BackupsSection
from agent.foundation.errors import AtollError, Corruption, Unreachable
from agent.foundation.fleet_answers import Unanswered

PIECE_TRIES_MAX = 3
"""One lost connection must not undo hours of fetching."""


@dataclass
class FoundBackup:
    """A backup whose signature is verified, and where it is."""

    backup: Backup
    is_revoked: bool
    """Its site is revoked, so a thief may have signed it."""
    holders: list[OtherSite] = field(default_factory=list)
    file: Path | None = None

    def row(self) -> HeldBackup:
        """Describe it for the admin API."""
        row = HeldBackup.merge(self.backup.row())
        row.holders = sorted(holder.name for holder in self.holders)
        row.file = None if self.file is None else str(self.file)
        row.is_revoked = self.is_revoked
        return row


async def search_backups(core: Core) -> tuple[list[FoundBackup], list[Unanswered]]:
    """Ask all sites, and look into ``backups.folder``. Return the backups, newest first, and who has not answered."""
    found: dict[object, FoundBackup] = {}

    def note(backup: Backup) -> FoundBackup:
        is_revoked = backup.identity.site in core.site.trust.revoked()
        return found.setdefault(backup.signed, FoundBackup(backup, is_revoked))

    async def ask(name: str) -> None:
        holder = OtherSite(core, core.questions.member(name).site)
        for backup in await holder.list_backups():
            note(backup).holders.append(holder)

    answers = await ask_fleet(living_names(core.site), ask, offline=core.questions.list_offline(), sites_max=None)
    if folder := core.settings.get_section(BackupsSection).folder:
        try:
            for stored in await OperatorFolder(core, folder).list_files():
                note(stored.backup).file = stored.path
        except AtollError as error:
            answers.add(str(folder), error)
    return sorted(found.values(), key=lambda entry: -entry.backup.description.made_at), answers.list_unanswered()


async def fetch_backup(core: Core, found: FoundBackup, path: Path) -> None:
    """Write the first copy that matches its digest to ``path``; raises ``Unreachable`` if there is none."""
    metered = {member.site for member in core.site.swim.members().values() if member.record.is_metered}
    holders = sorted(found.holders, key=lambda holder: holder.site in metered)
    sources: list[Path | OtherSite] = [found.file, *holders] if found.file else [*holders]
    reasons = []
    for source in sources:
        try:
            with as_store_fault(f"the backup cannot be copied to {path}"):
                await _copy(source, found.backup, path)
        except AtollError as error:
            reasons.append(str(error))
        else:
            return
    raise Unreachable("no intact copy of the backup can be fetched", why="; ".join(reasons))


async def _copy(source: Path | OtherSite, backup: Backup, path: Path) -> None:
    is_intact = False
    try:
        if isinstance(source, Path):
            await asyncio.to_thread(shutil.copyfile, source, path)
        else:
            with await asyncio.to_thread(path.open, "wb") as file:
                offset = 0
                while offset < backup.description.size_bytes and (piece := await _read_piece(source, backup, offset)):
                    offset += await asyncio.to_thread(file.write, piece)
                await asyncio.to_thread(file.flush)
        is_intact = await asyncio.to_thread(compute_digest, path) == backup.digest
    finally:
        if not is_intact:
            await asyncio.to_thread(path.unlink, missing_ok=True)
    if not is_intact:
        raise Corruption(f"the copy at {source.name} is damaged")


async def _read_piece(holder: OtherSite, backup: Backup, offset: int) -> bytes:
    for pause_s in range(1, PIECE_TRIES_MAX):
        try:
            return await holder.read_piece(backup, offset)
        except Unreachable:
            await asyncio.sleep(pause_s)
    return await holder.read_piece(backup, offset)
