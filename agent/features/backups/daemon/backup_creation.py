"""Makes and signs this site's backups. The newest stays in the state folder, from where lost copies are replaced."""

import asyncio
import shutil
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from agent.config.read import DEFAULT_PATH
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.store_queries import read_meta
from agent.daemon.state.stores import get_dataset_store, list_backed_up_stores, require_readable
from agent.drivers.database.audit_log import AuditLog
from agent.drivers.system.clock import wall_s
from agent.drivers.system.keystore import SiteKeys
from agent.drivers.system.python_command import module_command
from agent.drivers.system.short_process import run_process_async
from agent.features.backups.daemon.file_search import list_file_groups
from agent.features.backups.drivers.backup_folder import BackupFolder, StoredBackup, compute_digest
from agent.features.backups.logic.backup_order import BackupOrder, BackupWritten
from agent.features.backups.logic.backup_plan import Holder
from agent.features.backups.logic.backup_signing import Backup, sign_backup
from agent.features.backups.logic.file_selection import MARK_BYTES, FileSelection, list_new_files, select_files
from agent.features.backups.settings import BackupsSection
from agent.foundation.database_write_requests import Put
from agent.foundation.disk_space import FREE_BYTES_MIN, RESERVE_BYTES
from agent.foundation.errors import Busy, StoreFault
from agent.foundation.state_entries import StateFolder
from agent.logic.audit.sample_access import access_decision
from agent.wire.backup_messages import LACKING_CHARS_MAX, BackupDescription, SampleSet
from agent.wire.membership_records import CertificateChain
from agent.wire.messagepack_codec import pack, unpack

WRITE_S_MAX: Final = 4 * 3600.0
"""Enough for 100 GB on a slow disk."""
HOLDERS_TRIED_MAX: Final = 8
"""Sites that are offered a backup in one attempt: the most copies, and some spare ones."""
FILES_MIB: Final = 512
"""Every backup is a full one, and a holder has 5 GiB for the seven of one site."""
METERED_FILES_MIB: Final = 16
MARKS_KEY: Final = "backup_files"
"""A row of ``meta``: the digest of the last backup, followed by its ``FileSelection.marks``."""


class BackupMaker:
    """Its methods raise ``AtollError`` or ``OSError``."""

    def __init__(self, core: Core, audit: AuditLog, keys: Callable[[], SiteKeys]) -> None:
        self._core = core
        self._audit = audit
        self._keys = keys
        self._folder = BackupFolder(core.settings.backups_dir / "own", core.first_keys.root)

    def find_newest(self, *, rereads: bool) -> StoredBackup | None:
        """Return the last backup of this identity, if it is intact. Blocks."""
        own = (stored for stored in self._folder.list_all() if stored.backup.identity.site == self._core.site.me)
        return next((stored for stored in own if stored.is_intact(rereads=rereads)), None)

    async def find_new_files(self, backup: Backup) -> list[str]:
        """Name what only this site has, and has got or relabelled since its newest backup."""
        stored: bytes = await read_meta(self._core.store, MARKS_KEY) or b""
        starts = range(len(backup.digest), len(stored), MARK_BYTES) if stored.startswith(backup.digest) else ()
        marks = {stored[start : start + MARK_BYTES] for start in starts}
        return list_new_files(await list_file_groups(self._core), marks)

    async def make(
        self,
        began_at: float,
        terms: bytes,
        holders: Sequence[Holder],
        *,
        has_residency: bool,
        is_interim: bool,
        with_files: bool = True,
        with_samples: bool = True,
    ) -> StoredBackup:
        """Make a backup that the first of ``holders`` may get. Without any, it is for a folder and has everything."""
        core, settings = self._core, self._core.settings
        wanted, damaged = await asyncio.to_thread(self._list_samples)
        samples, places = await self._choose_samples(wanted if with_samples else [], holders)
        draft, spare_bytes = await asyncio.to_thread(self._prepare_draft)
        samples_bytes = await asyncio.to_thread(self._measure_samples, samples)
        if samples_bytes > spare_bytes and not self._needs_samples():
            samples, places = await self._choose_samples([], holders)
        else:
            spare_bytes -= samples_bytes
        if spare_bytes < 0:  # a backup must not fill the disk on which the site runs
            mend = f"make {1 + (-spare_bytes >> 20)} MiB more free at {settings.state_dir}"
            raise StoreFault("there is no room to write a backup", mend=mend)
        datasets = tuple(sample_set.dataset for sample_set in samples)
        room = self._find_room(spare_bytes) if with_files else (0, "the room of the holders (backups.hold_mib)")
        files = await self._choose_files(room, [holder for holder in holders if holder.place in places])
        if files.has_residency:
            places = files.places
        for dataset in datasets:
            decision = access_decision(dataset, "backed up", "the schedule of backups", core.site.me)
            await self._audit.write(decision, int(wall_s() * 1000))
        order = BackupOrder(
            file=str(draft),
            config=str(core.config or DEFAULT_PATH),
            state_dir=str(settings.state_dir),
            socket=str(settings.admin_socket),
            recipients=settings.get_section(BackupsSection).list_recipients(),
            datasets=datasets,
            places=tuple(sorted(places)),
            groups=core.site.trust.groups,
            blobs=tuple(files.sizes),
            has_only_copies=not files.lacking,
            audit_bytes_max=room[0] - sum(files.sizes.values()),
        )
        outcome = await run_process_async(
            module_command("agent.features.backups.cli.backup_writer"), WRITE_S_MAX, stdin=pack(order)
        )
        if outcome.failure:
            raise StoreFault("the backup cannot be written", why=outcome.reason)
        written = unpack(BackupWritten, outcome.output)
        if core.settings != settings:
            raise Busy("the settings have changed during the backup")
        for dataset in datasets:
            if await get_dataset_store().select_places(core, dataset, places) != places:
                raise Busy("the residency of the samples has changed during the backup")

        files.lacking[:0] = _describe_unwritten(written, room[1])
        keys = self._keys()
        is_restricted = has_residency or bool(samples) or files.has_residency or written.has_labelled_usage
        description = BackupDescription(
            digest=await asyncio.to_thread(compute_digest, draft),
            size_bytes=(await asyncio.to_thread(draft.stat)).st_size,
            made_at=written.made_at,
            began_at=began_at,
            terms=terms,
            samples=tuple(samples),
            places=tuple(sorted({keys.identity.claims.jurisdiction, *places})) if is_restricted else (),
            omitted=tuple(sample_set.dataset for sample_set in wanted if sample_set not in samples),
            damaged=tuple(damaged),
            has_files=written.has_files,
            lacking=files.describe_lacking()[:LACKING_CHARS_MAX],
            is_interim=is_interim,
            subjects=b"".join(files.subjects),
        )
        await core.store.commit([Put("meta", {"key": MARKS_KEY, "value": description.digest + b"".join(files.marks)})])
        signed = sign_backup(description, core.signer.sign, CertificateChain(keys.chain))
        return await asyncio.to_thread(self._replace_former, Backup(description, keys.identity, signed), draft)

    def _list_samples(self) -> tuple[list[SampleSet], list[str]]:
        """Return the intact data sets that the backup should have, and the names of the damaged ones. Blocks."""
        settings = self._core.settings
        if not settings.get_section(BackupsSection).has_samples(settings.fleet):
            return [], []
        require_readable(settings.state_dir, [StateFolder.SAMPLES], "set backups.samples = false")
        return get_dataset_store().list_sample_sets(settings.samples_dir)

    async def _choose_samples(
        self, wanted: list[SampleSet], holders: Sequence[Holder]
    ) -> tuple[list[SampleSet], set[str]]:
        """Return what to include, and where the backup then goes. Samples that no holder may get stay out."""
        if not holders:
            return wanted, set()
        included = []
        for sample_set in wanted:
            places = await get_dataset_store().select_places(
                self._core, sample_set.dataset, {holder.place for holder in holders}
            )
            allowed = [holder for holder in holders if holder.place in places]
            if any(holder.is_alive or self._needs_samples() for holder in allowed):
                included.append(sample_set)
                holders = allowed
        return included, {holder.place for holder in holders[:HOLDERS_TRIED_MAX]}

    def _needs_samples(self) -> bool:
        """Unless the operator insists on them, a backup without the samples is better than none."""
        return self._core.settings.get_section(BackupsSection).samples is True

    def _measure_samples(self, samples: Sequence[SampleSet]) -> int:
        folders = (self._core.settings.samples_dir / sample_set.dataset for sample_set in samples)
        return sum(_measure_file(path) for folder in folders for path in folder.rglob("*"))

    def _find_room(self, spare_bytes: int) -> tuple[int, str]:
        """Return the bytes that files may take, and what limits them."""
        part = self._core.settings.get_section(BackupsSection)
        # The site keeps this backup while it writes the next.
        rooms = [(max(0, spare_bytes - FREE_BYTES_MIN) // 2, "the free space of this site's disk")]
        if part.files_mib is not None:
            rooms.append((part.files_mib << 20, "backups.files_mib"))
        elif not part.folder:
            rooms.append(((METERED_FILES_MIB if self._is_metered() else FILES_MIB) << 20, "backups.files_mib"))
        return min(rooms)

    def _is_metered(self) -> bool:
        return self._core.site.swim.is_metered and not self._core.settings.get_section(BackupsSection).folder

    async def _choose_files(self, room: tuple[int, str], holders: Sequence[Holder]) -> FileSelection:
        """A residency must not restrict the backup to holders that are off."""
        groups = await list_file_groups(self._core)
        wanted = [group for group in groups if group.is_only_copy or not self._is_metered()]
        running = [holder for holder in holders if holder.is_alive] or holders
        site, places = self._core.site, {holder.place for holder in running}
        return select_files(wanted, *room, places, site.trust.groups, site.identity.claims.jurisdiction)

    def _prepare_draft(self) -> tuple[Path, int]:
        """Return its path, and the bytes that stay free beside the databases."""
        settings = self._core.settings
        self._folder.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        draft = self._folder.path / "draft"
        for left in self._folder.path.glob(f"*{draft.name}*"):
            if left.is_file():
                left.unlink()
        # The database is copied first, so it counts twice.
        files = [settings.store_path, settings.store_path]
        files += [settings.state_dir / store.entry for store in list_backed_up_stores()]
        return draft, shutil.disk_usage(self._folder.path).free - RESERVE_BYTES - sum(map(_measure_file, files))

    def _replace_former(self, backup: Backup, draft: Path) -> StoredBackup:
        newest = self._folder.complete(backup, draft)
        for stored in self._folder.list_all():
            if stored.path != newest.path:
                stored.delete()
        return newest


def _describe_unwritten(written: BackupWritten, limit: str) -> Iterator[str]:
    if written.damaged_files:
        yield f"{written.damaged_files} damaged files (atoll blobs verify names them)"
    if written.audit_files_left_out:
        yield f"the {written.audit_files_left_out} oldest files of the audit log (they do not fit into {limit})"


def _measure_file(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0
