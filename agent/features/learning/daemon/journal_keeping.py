"""Keeps the journal of erasures on disk, and in the sealed note that other sites hold for this one."""

import asyncio
import logging
import os
from dataclasses import replace

from agent.daemon.core.feature_interface import Core
from agent.daemon.core.witness_records import RecordContributor
from agent.drivers.system.disk_errors import as_store_fault
from agent.drivers.system.state_files import remove_file
from agent.features.learning.drivers.erasure_journal import Journal, journal_path, read_journal, write_journal
from agent.foundation.errors import Corruption
from agent.wire.messagepack_codec import pack, unpack

_log = logging.getLogger("atoll.learning")


class JournalKeeper:
    """The only writer of the journal."""

    def __init__(self, core: Core) -> None:
        """Read the file, which blocks."""
        self._core = core
        self._writing = asyncio.Lock()
        stored = None
        try:
            stored = read_journal(core.settings.state_dir)
        except Corruption as error:
            _log.error("the journal of erasures is lost, so samples of earlier backups will be locked: %s", error.what)
        self._is_in_use = stored is not None
        self.journal = stored or Journal(eras=(os.urandom(8).hex(),))

    def note_part(self) -> RecordContributor:
        """Return the journal's share of the sealed note."""
        return RecordContributor("erasures", read=self._read, merge=self._merge, conclude=self._conclude)

    async def begin(self) -> None:
        """Store the era, once the site has samples."""
        if not self._is_in_use:
            await self.add(Journal())
            self._core.notes.changed()

    async def add(self, addition: Journal) -> None:
        """Store entries. The caller decides when the witnesses get them."""
        async with self._writing:
            await self._store(await asyncio.to_thread(self.journal.merge, addition))

    async def _read(self) -> bytes:
        return pack(self.journal) if self._is_in_use else b""

    async def _merge(self, part: bytes) -> None:
        if part:
            heard = await asyncio.to_thread(unpack, Journal, part)
            # The note may be stale, so its eras count only once the witnesses have vouched for it.
            await self.add(replace(heard, eras=(), unconfirmed_eras=heard.eras if self._core.notes.is_waiting else ()))

    async def _conclude(self, is_witnessed: bool) -> None:  # noqa: FBT001 - as ``RecordContributor`` calls it
        async with self._writing:
            if heard := self.journal.unconfirmed_eras:
                confirmed = Journal(eras=heard if is_witnessed else ())
                await self._store(replace(self.journal, unconfirmed_eras=()).merge(confirmed))
                self._core.notes.changed()

    async def _store(self, journal: Journal) -> None:
        """A full disk must not prevent an erasure, and must not leave a journal that lacks it."""
        state_dir = self._core.settings.state_dir
        self.journal = journal
        self._is_in_use = True
        try:
            await asyncio.to_thread(write_journal, state_dir, journal)
        except OSError as error:
            _log.error("the journal of erasures cannot be stored: %s", error)
            with as_store_fault("the outdated journal of erasures cannot be deleted"):
                await asyncio.to_thread(remove_file, journal_path(state_dir))
