"""Keeps the totals of this site's ledgers in its sealed note, so that a restored site has spent no less.

A restored budget continues without its operator only if the last note is *binding*: the site had promised to release
nothing before a witness had the charge. Such a site cannot spend while it is cut off, so only one with scheduled
backups makes the promise. It holds until a witness has a note without it.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Annotated, Final

from agent.config.sections.datasets import DATASETS_MAX
from agent.daemon.core.store_queries import read_meta, read_rows
from agent.daemon.core.witness_records import RecordContributor, WitnessRecords
from agent.drivers.database.store import Store
from agent.features.privacy.daemon.budget_witnesses import BudgetWitnesses
from agent.features.privacy.daemon.privacy_ledgers import PrivacyLedgers
from agent.features.privacy.logic.budget.ledger import NotWitnessed
from agent.features.privacy.logic.budget.summary import LedgerSummary
from agent.foundation.database_write_requests import Delete, Put
from agent.foundation.errors import AtollError
from agent.foundation.frozen_struct import Struct
from agent.logic.site.site import Site
from agent.logic.training.ledger_rows import NOTE_PART, UNREAD_NOTE_KEY
from agent.wire import membership_records
from agent.wire.messagepack_codec import AtMost, pack, unpack

BOUND_KEY: Final = "privacy_bound"
"""The ``meta`` row that says whether a witness may have a binding note."""
WITNESS_S: Final = 20.0
"""A release waits this long for a witness; a request for statistics must not time out meanwhile."""


class _Budgets(Struct):
    site: membership_records.Site
    is_binding: bool
    ledgers: Annotated[tuple[LedgerSummary, ...], AtMost(4 * DATASETS_MAX)]
    """Also those of data sets that have left the settings."""


class BudgetRecord:
    """The part of the note with the ledgers."""

    def __init__(
        self,
        site: Site,
        store: Store,
        ledgers: PrivacyLedgers,
        witnesses: BudgetWitnesses,
        notes: WitnessRecords,
        wants_binding: Callable[[], bool],
    ) -> None:
        """Call ``attach`` next."""
        self._site = site
        self._store = store
        self._ledgers = ledgers
        self._witnesses = witnesses
        self._notes = notes
        self._wants_binding = wants_binding
        self._is_bound = False

    async def attach(self) -> None:
        """Add the part to the note, and have the ledgers report to it."""
        self._is_bound = bool(await read_meta(self._store, BOUND_KEY))
        self._notes.add(
            RecordContributor(NOTE_PART, self._read, self._merge, on_latest=self._resume, on_findable=self._unbind)
        )
        self._ledgers.on_change = self._notes.changed
        self._ledgers.before_charge = self._require_witness
        self._ledgers.after_charge = self._await_witness
        await self._merge_unread()

    async def _merge_unread(self) -> None:
        """Take the totals that a program without ledgers has kept (``agent.daemon.jobs.unread_ledger_totals``)."""
        for row in await read_rows(self._store, "SELECT * FROM meta WHERE key GLOB ?", f"{UNREAD_NOTE_KEY}*"):
            with suppress(AtollError):  # the row stays for the next start
                await self._merge(row["value"])
                await self._store.commit([Delete("meta", (row["key"],))])

    def _require_witness(self) -> None:
        """Waste no budget on a release that cannot be witnessed."""
        if self._is_bound and (self._notes.is_waiting or self._notes.is_cut_off()):
            raise NotWitnessed

    async def _await_witness(self) -> None:
        if (self._is_bound or self._wants_binding()) and not await self._notes.make_findable(NOTE_PART, WITNESS_S):
            raise NotWitnessed

    async def _read(self) -> bytes:
        if is_binding := self._wants_binding():
            await self._store_bound(is_bound=True)
        summaries = tuple(summary for summary in self._ledgers.summarize() if is_binding or any(summary.spent))
        return pack(_Budgets(self._site.me, is_binding, summaries)) if summaries else b""

    async def _merge(self, part: bytes) -> None:
        budgets = unpack(_Budgets, part)
        if budgets.is_binding and self._notes.is_waiting:
            await self._store_bound(is_bound=True)
        for summary in budgets.ledgers:
            await self._ledgers.merge(summary, budgets.site, is_former=budgets.site != self._site.me)

    async def _resume(self, part: bytes) -> None:
        budgets = unpack(_Budgets, part)
        if not budgets.is_binding or self._site.site_jobs.is_barred_for_good:  # a copy of this site has run too
            return
        complete = []
        for summary in budgets.ledgers:
            await self._ledgers.note_former_budget(summary.dataset, summary.budget)
            if summary.is_complete and not self._ledgers.former_budget(summary.dataset):
                complete.append(summary.dataset)
        for dataset in await self._witnesses.find_accounted(complete):
            await self._ledgers.resume(dataset)

    async def _unbind(self, part: bytes) -> None:
        if not self._wants_binding() and not (part and unpack(_Budgets, part).is_binding):
            await self._store_bound(is_bound=False)

    async def _store_bound(self, *, is_bound: bool) -> None:
        if is_bound != self._is_bound:
            await self._store.commit([Put("meta", {"key": BOUND_KEY, "value": int(is_bound)})])
            self._is_bound = is_bound
