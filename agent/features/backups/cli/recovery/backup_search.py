"""Chooses, fetches and opens the backups of a lost site."""

import argparse
import asyncio
import sys
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path

from agent.cli.shared.output import size, utc
from agent.cli.shared.passphrase import known_passphrase
from agent.daemon.core.feature_interface import Core
from agent.drivers.system.age_keys import BackupKey, WrongKey
from agent.features.backups.cli.backup import BACKUP
from agent.features.backups.cli.backup_file import read_backup_key
from agent.features.backups.cli.recovery.report import Report, listed
from agent.features.backups.cli.recovery.sources import Source, keep_only_samples, unpack_backup
from agent.features.backups.cli.recovery.workspace import Workspace
from agent.features.backups.daemon.search import FoundBackup, fetch_backup, search_backups
from agent.features.backups.drivers.backup_folder import BackupFolder, StoredBackup, read_stored_backup
from agent.features.backups.settings import BackupsSection, locate_default_key
from agent.foundation.errors import AtollError, Corruption, NotFound, Unreachable, UsageError
from agent.foundation.ids import SiteId
from agent.logic.identity.passphrase_normalization import normalized
from agent.wire.backup_messages import SampleSet

_OR_WITHOUT = "--without-backup goes on without one"


class BackupSearch:
    """Looks where ``--from`` says; without it, at other sites, in ``[backups] folder`` and on this machine."""

    def __init__(self, args: argparse.Namespace, workspace: Workspace, report: Report) -> None:
        """Reads the key or asks for the passphrase, so that a mistake costs no token."""
        self._args = args
        self._workspace = workspace
        self._report = report
        self._place: Path | None = vars(args)["from"]
        self._key = read_backup_key(args.backup_key) if args.backup_key else None
        self._passphrase = ""
        self._opened: dict[bytes, Source] = {}
        self._given: Source | None = None
        if self._place is not None and not self._place.exists():
            raise UsageError(f"there is no {self._place}", mend="mount it, or correct --from")
        self.is_asked_for = bool(self._key or self._place or args.backup)
        self.is_single_file = self._place is not None and not self._place.is_dir()
        is_scheduled = Path(f"{self._place}.signed").exists()
        if self.is_single_file and not is_scheduled and (self._key is None or args.backup_passphrase_file):
            self._passphrase = normalized(
                known_passphrase(args.backup_passphrase_file, BACKUP, "--backup-passphrase-file")
            )

    def open_given(self) -> None:
        """Open a file from ``atoll backup``, if that is what ``--from`` names."""
        if self._place is not None and self._passphrase:
            self._given = unpack_backup(self._workspace, self._place, self._passphrase, str(self._place))

    def open_local(self, root: bytes) -> list[Source]:
        """Open the newest backup that needs no other site, to learn where the others are."""
        if self._given is not None:
            return [self._given]
        for stored in self._list_files(root, ()) if self.is_asked_for else ():
            found = FoundBackup(stored.backup, is_revoked=False, file=stored.path)
            if self._is_wanted(found) and stored.is_intact(rereads=True):
                return [self._open(found, stored.path)]
        return []

    async def open_best(self, core: Core, *, has_database: bool) -> list[Source]:
        """Open the newest intact backup of each of the site's databases, the newest first.

        A site that begins a new database after damage goes on making backups, and those lack what it has lost. So
        do those of a site whose samples were damaged or lost, so older backups follow that have only these samples.

        A recovery without a backup may have changed the key. So the backups of a database are left out if they need
        another key, and something as new is at hand: a later backup, or with ``has_database`` this machine's own.
        """
        if self._args.without_backup:
            return []
        if self._given is not None:
            return [self._given]
        return await self._open_histories(core, has_database=has_database)

    async def _open_histories(self, core: Core, *, has_database: bool) -> list[Source]:
        sources: dict[float, Source] = {}
        sample_sources = []
        samples: set[SampleSet] = set()
        failures = []
        locked: set[float] = set()
        for found in await self._find(core):
            description = found.backup.description
            if description.began_at in locked:
                continue
            lacked = {sample_set.dataset for sample_set in description.samples if sample_set not in samples}
            try:
                if description.began_at not in sources:
                    sources[description.began_at] = await self._fetch(core, found)
                elif lacked:
                    backup = await self._fetch(core, found)
                    sample_sources.append(await asyncio.to_thread(keep_only_samples, backup, lacked))
                samples.update(description.samples)
            except (Corruption, Unreachable) as error:
                failures.append(f"the backup {_describe(found)} cannot be used: {error.why or error.what}")
            except WrongKey:
                if description.began_at in sources or not (sources or has_database):
                    raise
                locked.add(description.began_at)
                failures.append(f"the backup {_describe(found)} needs another key, and was not used")
        if failures and not sources:
            raise Unreachable("no backup can be used", why=failures[0], mend=f"try again; {_OR_WITHOUT}")
        self._report.check += failures
        return [*sources.values(), *sample_sources]

    async def _find(self, core: Core) -> list[FoundBackup]:
        identity, revoked = core.site.identity, core.site.trust.revoked()
        files = await asyncio.to_thread(self._list_files, core.first_keys.root, identity.claims.replaces)
        found = [FoundBackup(file.backup, file.backup.identity.site in revoked, file=file.path) for file in files]
        if self._place is None:
            held, unanswered = await search_backups(core)
            found += held
            silent = {site for group in unanswered if group.reason != "too_old" for site in group.sites}
            self._report.unanswered = sorted(silent.union(self._report.unanswered))
        found.sort(key=lambda entry: entry.backup.description.made_at, reverse=True)
        wanted = [entry for entry in found if self._is_wanted(entry)]
        if not wanted and (self.is_asked_for or self._workspace.settings.get_section(BackupsSection).recipients):
            raise self._explain_absence(found)
        if wanted and not self._args.backup:
            await self._report_damaged(wanted)
        return wanted

    async def _report_damaged(self, found: Sequence[FoundBackup]) -> None:
        """Name the newer backups that their holders have, but cannot read. Those disks may be failing."""
        for holder in {holder for entry in found for holder in entry.holders}:
            with suppress(AtollError):
                for backup in await holder.list_damaged():
                    if backup.description.made_at > found[0].backup.description.made_at:
                        newer = _describe(FoundBackup(backup, is_revoked=False))
                        self._report.check.append(
                            f"the newer backup {newer} is damaged at {holder.name}; check its disk"
                        )

    def _explain_absence(self, found: Sequence[FoundBackup]) -> NotFound:
        name = self._report.name
        if found:
            known = listed(list(dict.fromkeys(map(_describe, found))))
            return NotFound(f"{name} has no backup {self._args.backup!r:.80}", why=f"it has {known}")
        reasons = [f"there is none in {folder}" for folder in self._list_folders()[:1]]
        if self._report.unanswered:
            reasons.append(f"no response from {listed(self._report.unanswered)}")
        mend = f"start the sites that hold them, or name their directory with --from; {_OR_WITHOUT}"
        return NotFound(f"no backup of {name} was found", why="; ".join(reasons), mend=mend)

    def _is_wanted(self, found: FoundBackup) -> bool:
        return found.backup.digest.hex().startswith(self._args.backup or "")

    def _list_folders(self) -> list[Path]:
        settings = self._workspace.settings
        if self._place is not None:
            return [self._place]
        folder = settings.get_section(BackupsSection).folder
        folders = [folder] if folder else []
        return [*folders, *settings.backups_dir.glob("own")]

    def _list_files(self, root: bytes, former: Collection[SiteId]) -> list[StoredBackup]:
        if self._args.without_backup:
            return []
        if self._place is not None and self.is_single_file:
            return [read_stored_backup(self._place, root)]
        folders = [BackupFolder(path, root) for path in self._list_folders() if path.is_dir()]
        return [stored for folder in folders for stored in folder.list_for(self._report.name, former)]

    async def _fetch(self, core: Core, found: FoundBackup) -> Source:
        if found.backup.digest not in self._opened:
            self._require_key(found)
            print(
                f"fetching the backup {_describe(found)}: {size(found.backup.description.size_bytes)}", file=sys.stderr
            )
            path = self._workspace.sources / f"{found.backup.digest.hex()[:8]}.backup"
            await fetch_backup(core, found, path)
            await asyncio.to_thread(self._open, found, path)
            await asyncio.to_thread(path.unlink)
        if found.is_revoked:
            text = (
                f"a key that is now revoked has signed the backup {_describe(found)}; check that no thief had it then"
            )
            self._report.check.append(text)
        return self._opened[found.backup.digest]

    def _open(self, found: FoundBackup, path: Path) -> Source:
        origin = str(found.file or ", ".join(sorted(holder.name for holder in found.holders)))
        source = unpack_backup(self._workspace, path, self._require_key(found), origin)
        self._opened[found.backup.digest] = source
        return source

    def _require_key(self, found: FoundBackup) -> BackupKey:
        default = locate_default_key(self._workspace.settings.identity_dir)
        if (
            self._key is None
            and default.exists()
            and not self._workspace.settings.get_section(BackupsSection).recipients
        ):
            self._key = read_backup_key(default)
        if self._key is None:
            raise UsageError(
                f"{self._report.name} has the backup {_describe(found)}, which is encrypted",
                mend=f"repeat the command with --backup-key FILE; {_OR_WITHOUT}",
            )
        return self._key


def _describe(found: FoundBackup) -> str:
    return f"{found.backup.digest.hex()[:8]} of {utc(found.backup.description.made_at)}"
