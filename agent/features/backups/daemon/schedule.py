"""Keeps this site backed up.

Each round asks the destinations what they hold, makes a backup if one is due, sends the newest to those that lack it,
and only then drops older ones. A backup counts only while a destination says that it has it.
"""

import asyncio
import hmac
import logging
import math
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Final

import orjson

from agent.config.read import DEFAULT_PATH, text_of
from agent.daemon.core.feature_interface import Core
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.drivers.system.disk_errors import as_store_fault
from agent.features.backups.daemon.backup_creation import HOLDERS_TRIED_MAX, BackupMaker
from agent.features.backups.daemon.backup_metadata import BackupMetadata, save_memory
from agent.features.backups.daemon.backup_status import BackupStatus, Round, judge
from agent.features.backups.daemon.destinations import Destination, OperatorFolder, OtherSite
from agent.features.backups.daemon.file_search import list_file_labels, observe_files
from agent.features.backups.daemon.held_backups import DISK_FULL, NO_ROOM
from agent.features.backups.daemon.residency import list_labels
from agent.features.backups.daemon.search import search_backups
from agent.features.backups.drivers.backup_folder import StoredBackup
from agent.features.backups.logic.backup_plan import Holder, find_period, rank_holders, select_surplus
from agent.features.backups.logic.backup_signing import Backup
from agent.features.backups.logic.file_selection import FileLabels
from agent.features.backups.settings import BackupsSection, has_made_key, locate_default_key
from agent.foundation.backoff import Backoff
from agent.foundation.errors import AtollError, Busy, Malformed, Refused, StoreFault
from agent.foundation.ids import SiteId
from agent.logic.membership.roster import LOST
from agent.wire.capability_levels import Capability, supports
from agent.wire.residency_matching import is_within

LOOK_S: Final = 2.0
"""How often to look, without asking any destination, whether a round is needed."""
FOLDER_CHECK_S: Final = 60.0
SITES_CHECK_S: Final = 6 * 3600.0
"""A check costs some 30 kB for each holder. A holder that goes or comes back causes one at once."""
REREAD_S: Final = 6 * 3600.0
NEW_FILES_WAIT_S: Final = 20.0
"""A new file often gets a copy at another site by then, and further pushes share one backup."""
INTERIM_PAUSE_S: Final = 300.0
"""Between two backups for new files, since each is a full one."""
RETRY: Final = Backoff(first_s=10.0, max_s=3600.0)
HOLDERS_REMEMBERED_MAX: Final = 32
"""More only come together if holders keep leaving for good."""
FOREIGN_KEY: Final = (
    "backups.default_recipient is from another disk, and its key may be lost; set backups.recipients to a key that you"
    " have (`atoll backups key FILE` makes one)"
)

_log = logging.getLogger("atoll.backups")


class BackupSchedule:
    """Runs one round at a time."""

    def __init__(self, core: Core, maker: BackupMaker, memory: BackupMetadata) -> None:
        self._core = core
        self._maker = maker
        self._memory = memory
        self._one_at_a_time = asyncio.Lock()
        self._last: Round | None = None
        self._declined: dict[SiteId, float] = {}
        """When each site has last failed to take a backup. Others are asked first."""
        self._labels: set[tuple[str, ...]] = set()
        self._file_labels = FileLabels()
        """As at the start of the last round."""
        self._circumstances: object = None
        self._started_at = monotonic_s()
        self._next_at = 0.0
        self._retry_s = RETRY.first_s
        self._reread_at = -math.inf
        self._has_searched = False
        self._files_seen: object = None
        self._interim_at: float | None = None
        """When a backup of the new files is due."""
        self._interim_allowed_at = 0.0

    def standing(self) -> BackupStatus:
        """Judge the last round. It reads only memory."""
        site = self._core.site
        every_s = self._core.settings.get_section(BackupsSection).every_hours * 3600
        if site.transfers.text:
            every_s = max(every_s, 86_400)
        return judge(self._last, self._memory.began_at, every_s, wall_s(), monotonic_s() - self._started_at)

    async def keep_running(self) -> None:
        """Run rounds while the setting is on, until cancelled."""
        while True:
            await asyncio.sleep(LOOK_S)
            async with self._one_at_a_time:
                if not self._core.settings.get_section(BackupsSection).list_recipients():
                    self._last = self._circumstances = None
                    self._started_at = monotonic_s()
                elif (
                    monotonic_s() >= self._next_at
                    or self._circumstances != self._observe()
                    or self._has_narrower_files()
                    or await self._has_new_files()
                ):
                    await self._run_round(is_ordered=False)

    async def back_up_now(self) -> Backup:
        """Make a backup, also outside the hours for transfers. Raises ``Refused`` unless a destination holds it."""
        async with self._one_at_a_time:
            outcome = await self._run_round(is_ordered=True)
        if outcome.newest is None or not outcome.find_holders(outcome.newest):
            raise Refused("the site is not backed up", why="; ".join(outcome.failures))
        return outcome.newest

    def check_soon(self) -> None:
        """Run a round without waiting for its time."""
        self._next_at = 0.0

    def _observe(self) -> object:
        """Return the things whose change calls for a round."""
        site = self._core.site
        members = site.swim.members()
        watched = [*self._memory.holders]
        if self._last is not None and self._last.lacks_holders:
            watched += [holder.site for holder in self._rank_members()]
        living = {other for other in watched if other in members and members[other].state not in LOST}
        is_closed = site.transfers.closed_for_s(monotonic_s()) > 0
        starts = {other: members[other].record.boot_epoch for other in living}  # a holder may have been recovered
        period = self._find_period(wall_s())
        return self._core.reloading.wanted, site.identity.claims, period, is_closed, starts, self._find_unclaimed_key()

    def _has_narrower_files(self) -> bool:
        """Whether a residency has changed since the last round, and now excludes the holder of a backup."""
        held = {} if self._last is None else self._last.held
        if not any(backup.description.subjects for backups in held.values() for backup in backups):
            return False
        labels = list_file_labels(self._core.site)
        return labels != self._file_labels and any(
            self._is_excluded(destination, backup, labels)
            and not self._is_excluded(destination, backup, self._file_labels)
            for destination, backups in held.items()
            for backup in backups
        )

    def _is_excluded(self, destination: Destination, backup: Backup, labels: FileLabels) -> bool:
        """Whether a residency forbids the backup there. The operator's folder counts as a part of this site."""
        if not isinstance(destination, OtherSite):
            return False
        identity = self._core.site.identities.get(destination.site)
        place = "" if identity is None else identity.claims.jurisdiction
        return self._is_outside(destination.site) or labels.excludes(backup.description, place)

    async def _has_new_files(self) -> bool:
        """Look without a round, so that a file with other copies causes no calls to the holders."""
        seen, self._files_seen = self._files_seen, observe_files(self._core)
        if seen == self._files_seen or self._last is None or self._last.newest is None:
            return False
        try:
            return await self._maker.find_new_files(self._last.newest) != self._last.new_files
        except (AtollError, OSError):
            return True  # the round reports it

    def _find_unclaimed_key(self) -> str:
        settings = self._core.settings
        path = locate_default_key(settings.identity_dir)
        is_used = not settings.get_section(BackupsSection).recipients
        return str(path) if is_used and os.path.exists(path) else ""  # noqa: PTH110 - never raises

    def _has_foreign_key(self) -> bool:
        settings = self._core.settings
        part = settings.get_section(BackupsSection)
        return not part.recipients and not has_made_key(settings.identity_dir, part.default_recipient)

    def _find_period(self, at: float) -> int:
        every_s = self._core.settings.get_section(BackupsSection).every_hours * 3600
        return find_period(self._core.site.identity.claims.name, every_s, at)

    async def _run_round(self, *, is_ordered: bool) -> Round:
        circumstances, self._files_seen = self._observe(), observe_files(self._core)
        self._file_labels = list_file_labels(self._core.site)
        outcome = Round(unclaimed_key=self._find_unclaimed_key(), warnings=[FOREIGN_KEY] * self._has_foreign_key())
        try:
            with as_store_fault("the backup cannot be made"):
                await self._reconcile(outcome, is_ordered=is_ordered)
        except AtollError as error:
            outcome.failures.append(str(error))
        if outcome.failures and (self._last is None or self._last.failures != outcome.failures):
            _log.warning("the scheduled backup is incomplete; atoll doctor says why")
        self._last = outcome
        self._circumstances = circumstances
        wait_s = FOLDER_CHECK_S if self._core.settings.get_section(BackupsSection).folder else SITES_CHECK_S
        if outcome.failures:
            wait_s = self._retry_s
        elif self._interim_at is not None:
            wait_s = NEW_FILES_WAIT_S
        self._retry_s = RETRY.next_s(self._retry_s) if outcome.failures else RETRY.first_s
        self._next_at = monotonic_s() + wait_s
        return outcome

    async def _reconcile(self, outcome: Round, *, is_ordered: bool) -> None:
        core, settings = self._core, self._core.settings.get_section(BackupsSection)
        began_at = self._memory.began_at or wall_s()
        await self._remember(replace(self._memory, began_at=began_at, holders=self._list_holders()))
        rereads = monotonic_s() - self._reread_at >= REREAD_S
        if rereads:
            self._reread_at = monotonic_s()
        newest = await asyncio.to_thread(self._maker.find_newest, rereads=rereads)
        reread = newest.backup.digest if newest and rereads else None
        # With a folder, the sites that were holders before are seldom asked, only to drop their old backups.
        if not settings.folder or rereads or is_ordered:
            await asyncio.gather(*(self._ask_holder(outcome, site, reread) for site in self._memory.holders))

        self._remark_on_samples_left_out(outcome)
        labels = self._labels = await list_labels(core)
        holders: list[Holder] = []
        folders: list[Destination] = []
        if settings.folder:
            folder = await self._check_folder(outcome, settings.folder)
            outcome.held[folder] = await folder.list_backups(reread)
            folders = [folder]
        else:
            holders = self._choose_holders(outcome)

        is_closed = not (is_ordered or settings.folder) and core.site.transfers.closed_for_s(monotonic_s()) > 0
        is_new_machine = newest is None and holders and core.site.identity.claims.replaces
        if is_new_machine and not (is_closed and self._has_searched):  # a metered site pays for each search
            await self._find_former_holders(outcome)
        terms = self._compute_terms(labels, await asyncio.to_thread(self._digest_settings_file))
        if is_closed:
            await self._note_waiting(outcome, newest, terms)
            return
        is_due = newest is None or is_ordered or self._is_due(newest.backup, terms, holders)
        if newest is not None and not is_due:
            outcome.new_files = await self._maker.find_new_files(newest.backup)
        is_interim = self._plan_interim(outcome)
        make = partial(self._maker.make, self._memory.began_at, terms, holders, has_residency=bool(labels))
        if newest is None or is_due or is_interim:
            newest = await make(is_interim=is_interim)
            outcome.new_files = []
        await self._deliver(outcome, newest, folders or self._address(outcome, newest, holders), is_ordered=is_ordered)
        # The database must not go without a backup because the files or the samples are too large.
        for with_samples in (True, False) if settings.samples is None else (True,):
            description = newest.backup.description
            if (description.has_files if with_samples else description.samples) and _lacks_room(outcome, newest.backup):
                outcome.failures.clear()
                newest = await make(is_interim=description.is_interim, with_files=False, with_samples=with_samples)
                await self._deliver(outcome, newest, self._address(outcome, newest, holders), is_ordered=is_ordered)
        outcome.warnings += _describe_omissions(newest.backup)

    def _plan_interim(self, outcome: Round) -> bool:
        """Return whether to back up now for the new files. A metered site would pay for that, so it stays at risk."""
        now, core = monotonic_s(), self._core
        if not outcome.new_files or (
            core.site.swim.is_metered and not core.settings.get_section(BackupsSection).folder
        ):
            self._interim_at = None
        elif self._interim_at is None:
            self._interim_at = max(now + NEW_FILES_WAIT_S, self._interim_allowed_at)
        elif now >= self._interim_at:
            self._interim_at, self._interim_allowed_at = None, now + INTERIM_PAUSE_S
            return True
        return False

    def _address(self, outcome: Round, newest: StoredBackup, holders: Sequence[Holder]) -> list[Destination]:
        """Return the sites to which the backup may be offered, and note how many are to take it."""
        allowed = [holder for holder in holders if is_within(holder.place, newest.backup.description.places, ())]
        outcome.copies_wanted = min(self._core.settings.get_section(BackupsSection).copies, len(allowed))
        return [OtherSite(self._core, holder.site) for holder in allowed[:HOLDERS_TRIED_MAX]]

    def _has_samples(self) -> bool:
        settings = self._core.settings
        return settings.get_section(BackupsSection).has_samples(settings.fleet)

    def _remark_on_samples_left_out(self, outcome: Round) -> None:
        datasets = self._core.settings.datasets
        collecting = ", ".join(name for name, dataset in datasets.items() if dataset.collect)
        if collecting and not self._has_samples():
            outcome.remark = f"without the samples and labels of {collecting}; backups.samples = true adds them"

    async def _note_waiting(self, outcome: Round, newest: StoredBackup | None, terms: bytes) -> None:
        """Say why nothing is transferred now, and warn if the newest backup is outdated meanwhile."""
        outcome.waiting = f"this site {self._core.site.transfers.why_waiting()}"
        self._interim_at = None
        if newest is None:
            return
        outcome.newest, outcome.new_files = newest.backup, await self._maker.find_new_files(newest.backup)
        outcome.warnings += _describe_omissions(newest.backup)
        if newest.backup.description.terms != terms:
            outcome.warnings.append(f"its place or its settings have changed since, and {outcome.waiting}")

    def _digest_settings_file(self) -> str:
        """The digest is keyed, because holders see the terms, and the file may have a password. Blocks."""
        key = self._core.first_keys.gossip_private.private_bytes_raw()
        return hmac.new(key, text_of(self._core.config or DEFAULT_PATH).encode(), "sha256").hexdigest()

    def _compute_terms(self, labels: set[tuple[str, ...]], settings_file: str) -> bytes:
        settings, claims = self._core.settings.get_section(BackupsSection), self._core.site.identity.claims
        site = (claims.name, claims.jurisdiction, self._memory.began_at)
        residency = (sorted(labels), self._core.site.trust.groups, bool(settings.folder))
        return sha256(
            orjson.dumps([settings.list_recipients(), self._has_samples(), site, residency, settings_file])
        ).digest()

    def _is_due(self, newest: Backup, terms: bytes, holders: Sequence[Holder]) -> bool:
        description = newest.description
        places = {holder.place for holder in holders if is_within(holder.place, description.places, ())}
        if (holders and not places) or any(self._file_labels.excludes(description, place) for place in places):
            return True
        return description.terms != terms or self._find_period(description.made_at) != self._find_period(wall_s())

    async def _check_folder(self, outcome: Round, path: Path) -> OperatorFolder:
        folder = OperatorFolder(self._core, path)
        if not await asyncio.to_thread(folder.is_on_own_disk):
            await self._remember(replace(self._memory, mounted_folder=folder.name))
        elif self._memory.mounted_folder == folder.name:
            raise StoreFault(f"the disk of {path} is not mounted", mend="mount it, or name another backups.folder")
        else:
            outcome.warnings.append(f"{path} is on this machine's own disk, and is lost with it; mount another there")
        return folder

    def _rank_members(self) -> list[Holder]:
        """Return the sites that may hold a backup, those that run first."""
        site, settings = self._core.site, self._core.settings.get_section(BackupsSection)
        allowed = []
        for member in site.swim.members().values():
            identity, record = site.identities.get(member.site), member.record
            if identity is None or not supports(record, Capability.RECOVERY):
                continue
            claims = identity.claims
            is_named = bool(settings.sites) and claims.is_among(settings.sites)
            is_reachable = is_named or not site.planner.is_cut_off_by_residency(member.site)
            if is_reachable and not self._is_outside(member.site):
                holder = Holder(
                    member.site,
                    claims.name,
                    claims.jurisdiction,
                    is_alive=member.state not in LOST,
                    is_hidden=bool(record.closed or record.homes),
                    is_metered=record.is_metered,
                    is_named=is_named,
                    declined_at=self._declined.get(member.site, 0.0),
                )
                allowed.append(holder)
        own = site.identity.claims
        return rank_holders(allowed, own.name, own.jurisdiction, self._memory.holders, only_named=bool(settings.sites))

    def _choose_holders(self, outcome: Round) -> list[Holder]:
        """As ``_rank_members``, but raise ``Refused`` if none of them runs."""
        settings = self._core.settings.get_section(BackupsSection)
        holders = self._rank_members()
        outcome.lacks_holders = sum(holder.is_alive for holder in holders) < settings.copies
        if not any(holder.is_alive for holder in holders):
            within = "".join(f", be within {' or '.join(label)}" for label in sorted(self._labels))
            raise Refused(
                "no running site may hold this site's backups",
                why=f"it must have this release{within}, and be "
                + ("in backups.sites" if settings.sites else "unmetered or in backups.sites"),
                mend="start such a site, or set backups.folder",
            )
        return holders

    def _is_outside(self, other: SiteId) -> bool:
        site = self._core.site
        identity = site.identities.get(other)
        place = "" if identity is None else identity.claims.jurisdiction
        return not all(is_within(place, label, site.trust.groups) for label in self._labels)

    async def _ask_holder(self, outcome: Round, site: SiteId, reread: bytes | None) -> None:
        holder = OtherSite(self._core, site)
        try:
            outcome.held[holder] = await holder.list_backups(reread)
        except AtollError:
            outcome.silent.append(holder.name)

    async def _deliver(
        self, outcome: Round, newest: StoredBackup, destinations: Sequence[Destination], *, is_ordered: bool
    ) -> None:
        backup = outcome.newest = newest.backup
        failures = []
        copies = len(set(outcome.find_holders(backup)).intersection(destinations))
        has_sent = False
        for destination in destinations:
            if copies >= outcome.copies_wanted or destination in outcome.find_holders(backup):
                continue
            try:
                await self._send(newest, destination, is_ordered=is_ordered)
                outcome.held.pop(destination, None)
                await self._remember_holders(outcome, destination)
                outcome.held[destination] = await destination.list_backups()
            except AtollError as error:
                failures.append(str(error))
                if isinstance(destination, OtherSite):
                    self._declined[destination.site] = monotonic_s()
            else:
                copies += destination in outcome.find_holders(backup)
                has_sent = True
        if copies < outcome.copies_wanted:
            outcome.failures += failures or ["a destination has lost the backup that it has just got"]
        if copies:
            await self._drop_surplus(outcome, backup, has_sent=has_sent)
            await self._remember_holders(outcome)

    async def _send(self, stored: StoredBackup, destination: Destination, *, is_ordered: bool) -> None:
        """Continue where an earlier attempt has ended."""
        backup, transfers = stored.backup, self._core.site.transfers
        settings = self._core.settings
        offset = await destination.append(backup, 0, b"")
        while offset < backup.description.size_bytes:
            if self._core.settings != settings:
                raise Busy("the settings have changed while the backup was being sent")
            if isinstance(destination, OtherSite) and not is_ordered and transfers.closed_for_s(monotonic_s()):
                raise Busy(f"this site {transfers.why_waiting()}")
            piece = await asyncio.to_thread(stored.read_piece, offset)
            received_bytes = await destination.append(backup, offset, piece)
            if not piece or received_bytes < offset + len(piece):
                raise Malformed(f"{destination.name} has not kept a piece of the backup")
            offset = received_bytes

    async def _drop_surplus(self, outcome: Round, newest: Backup, *, has_sent: bool) -> None:
        settings = self._core.settings.get_section(BackupsSection)
        everywhere = (backup.description for backups in outcome.held.values() for backup in backups)
        # The samples of a removed data set are not lost when they have expired.
        collecting = (name for name, dataset in self._core.settings.datasets.items() if dataset.collect)
        wanted = (
            {*collecting, *newest.description.omitted, *newest.description.damaged} if self._has_samples() else set()
        )
        surplus = select_surplus(everywhere, newest.description, settings.keep, wanted)
        for destination, backups in outcome.held.items():
            # A backup of another history may have all that is left of a lost database, so it stays for its time.
            continued = (backup for backup in backups if backup.description.began_at == newest.description.began_at)
            excluded = [backup for backup in continued if self._is_excluded(destination, backup, self._file_labels)]
            digests = [backup.digest for backup in backups if backup.description in surplus or backup in excluded]
            if digests or has_sent:
                with suppress(AtollError):  # the next round finds them again
                    await destination.drop(digests)

    def _list_holders(self) -> tuple[SiteId, ...]:
        """Return the remembered holders. One that was recovered on its old disk has the backups under its new id."""
        site = self._core.site
        identities = filter(None, map(site.identities.known, site.swim.members()))
        successors = {former: identity.site for identity in identities for former in identity.claims.replaces}
        return tuple(dict.fromkeys(successors.get(holder, holder) for holder in self._memory.holders))

    async def _find_former_holders(self, outcome: Round) -> None:
        """A recovered site remembers only the holders from before its backup was made."""
        found, unanswered = await search_backups(self._core)
        self._has_searched = bool(found) or not unanswered
        forgotten = {holder for entry in found for holder in entry.holders if holder not in outcome.held}
        for holder in forgotten:
            await self._ask_holder(outcome, holder.site, None)
            await self._remember_holders(outcome, holder)

    async def _remember_holders(self, outcome: Round, new: Destination | None = None) -> None:
        """Keep the sites that have backups or have not answered, so that their old backups are dropped one day."""
        core = self._core
        holders = [
            site
            for site in self._list_holders()
            if outcome.held.get(OtherSite(core, site)) != [] and not core.site.identities.is_gone(site)
        ]
        if isinstance(new, OtherSite):
            self._declined.pop(new.site, None)
            holders.append(new.site)
        await self._remember(replace(self._memory, holders=tuple(dict.fromkeys(holders))[-HOLDERS_REMEMBERED_MAX:]))

    async def _remember(self, memory: BackupMetadata) -> None:
        if memory != self._memory:
            await save_memory(self._core.store, memory)
            self._memory = memory


def _lacks_room(outcome: Round, backup: Backup) -> bool:
    is_refused = any(failure.endswith((DISK_FULL, NO_ROOM)) for failure in outcome.failures)
    return is_refused and not outcome.find_holders(backup)


def _describe_omissions(backup: Backup) -> Iterator[str]:
    description = backup.description
    if names := ", ".join(description.omitted):
        yield f"it lacks the samples of {names}, which have no room here, or at a running holder within their residency"
    if names := ", ".join(description.damaged):
        yield f"it lacks the samples of {names}, which are damaged; see docs/operate/recover.md"
    if description.lacking:
        yield f"it lacks what only this site has: {description.lacking}; `atoll backup FILE` has no limit"
