"""This site's part in the fleet's erasures: it decides on each order, carries it out, and states the result."""

import asyncio
import logging
import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from agent.daemon.api.requester import Requester
from agent.daemon.audit.access_log import AccessLog
from agent.daemon.core.feature_interface import Core
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.features.erasure.daemon.exchange import Exchange, batches
from agent.features.erasure.daemon.order_book import OrderBook
from agent.features.erasure.daemon.site_search import Outcome, SiteSearch
from agent.features.erasure.logic.erasure_orders import may_have_key, open_key
from agent.features.erasure.settings import ErasureSection
from agent.features.learning.daemon.supervisor import LearningSupervisor
from agent.features.learning.drivers.erasure_journal import Entry, Journal
from agent.features.learning.drivers.sample_store import read_oldest_time
from agent.features.learning.logic.sampling import DAY_S
from agent.foundation.errors import AtollError
from agent.logic.audit.sample_access import COMPLETED, of_erasure
from agent.logic.identity.certificates import key_id
from agent.wire.erasure_messages import REASON_CHARS_MAX, Order, SearchTerms, Statement

KEYS_KEPT_S: Final = 400 * DAY_S
"""Longer than a site may stay away, and than samples are kept by default."""
CLOCK_ERROR_S: Final = 3600.0
"""Certificates allow the clocks of two sites to differ by so much."""
SMALL_JOURNAL_ENTRIES: Final = 200
"""Witnesses get the whole journal. A larger one goes at most daily for erasures that have found nothing here."""
OUTSIDE_RESIDENCY: Final = "the residency of the key does not allow its jurisdiction"
_NO_KEY: Final = "no site that it reaches has the key for it"
_FAILED: Final = "an error has ended its attempt; see atoll logs there"

_log = logging.getLogger("atoll.learning")


class Participation:
    """One task calls it."""

    def __init__(
        self, core: Core, book: OrderBook, exchange: Exchange, supervisor: LearningSupervisor, access: AccessLog
    ) -> None:
        self._core = core
        self._book = book
        self._exchange = exchange
        self._supervisor = supervisor
        self._access = access
        self._applied: set[bytes] = set()
        """The orders that were carried out since the start, completely or not."""
        self._without_envelopes: set[bytes] = set()
        self._published_at = -math.inf
        self._is_unpublished = False
        self._regained_at = -math.inf

    def find_admin(self, officer: bytes) -> bytes:
        """Return the id of the present admin who has this public key; empty if there is none."""
        admins = self._core.site.trust.admins()
        return next((admin for admin, key in admins.items() if key.public_bytes_raw() == officer), b"")

    def refusal(self, order: Order) -> str:
        """Say why this site does not take part; empty if it does."""
        consent, site = self._core.settings.get_section(ErasureSection), self._core.site
        if not may_have_key(order, site.identity, site.trust.groups):
            return OUTSIDE_RESIDENCY
        if not consent.is_given:
            return "it has not consented in [erasure]"
        if order.officer in consent.officers_by_key or (consent.admins and self.find_admin(order.officer)):
            return ""
        return "its [erasure] does not allow this officer"

    def list_unapplied(self, since: float) -> list[bytes]:
        """Return the orders that may concern samples from this time on, and have not reached them yet."""
        book = self._book
        return [
            erasure
            for erasure, order in book.orders.items()
            if order.at + CLOCK_ERROR_S >= since
            and erasure not in self._applied
            and not self._is_in_state(erasure, "done")
            and (book.is_addressed(order) or order.at >= since)
            and not self.refusal(order)
        ]

    async def work(self) -> bool:
        """Do what the orders ask for. Return False if something must be tried again."""
        book = self._book
        await self._drop_keys()
        accepted = await self._decide()
        due = [erasure for erasure in accepted if erasure not in self._applied or self._is_in_state(erasure, "working")]
        obtainable = [erasure for erasure in due if not is_expired(book.orders[erasure])]
        if lacking := [erasure for erasure in obtainable if erasure not in book.secrets]:
            await self._exchange.fetch_secrets(lacking)
        await self._state_incomplete([erasure for erasure in due if erasure not in book.secrets], _NO_KEY)

        await self._close_superseded()
        due = [erasure for erasure in due if not self._is_in_state(erasure, "done")]
        by_terms: defaultdict[SearchTerms, list[bytes]] = defaultdict(list)
        for erasure in book.secrets.keys() & due:
            by_terms[book.orders[erasure].terms].append(erasure)
        for terms, ids in by_terms.items():
            for batch in batches(ids):
                try:
                    await self._carry_out(batch, terms)
                except AtollError as error:
                    _log.error("an erasure for the cluster has failed, and is tried again: %s", error)
                    self._applied.difference_update(batch)
                    await self._state_incomplete(batch, _FAILED)
        await self._close_superseded()
        await self._regain_secrets()
        if self._is_unpublished and monotonic_s() > self._published_at + DAY_S:
            self._publish()
        return all(erasure in self._applied or self._is_in_state(erasure, "done") for erasure in obtainable)

    def _is_in_state(self, erasure: bytes, state: str) -> bool:
        return erasure in self._book.own and self._book.own[erasure].state == state

    async def _decide(self) -> list[bytes]:
        """State what needs no search, and return the other orders that are not done."""
        book = self._book
        done_at = {entry.order: entry.at for entry in self._supervisor.journal.journal.entries}
        oldest_at = await asyncio.to_thread(read_oldest_time, self._core.settings.samples_dir)
        statements = []
        accepted = []
        for erasure, order in book.orders.items():
            # A site that has joined since is concerned only if a backup has brought it older samples.
            is_concerned = book.is_addressed(order) or erasure in book.own or order.at >= oldest_at
            if self._is_in_state(erasure, "done") or not is_concerned:
                continue
            if erasure in done_at:  # on a disk that is lost
                statements.append(self._make_done_statement(erasure))
            elif refusal := self.refusal(order):
                statements.append(Statement(erasure, wall_s(), "declined", reason=refusal))
                self._applied.discard(erasure)
            else:
                accepted.append(erasure)
        await book.state(statements)
        return accepted

    def _make_done_statement(self, erasure: bytes) -> Statement:
        limits = SiteSearch(self._core, self._supervisor, (), (), self._book.orders[erasure].terms).describe_limits()
        return Statement(erasure, wall_s(), "done", reason=limits[:REASON_CHARS_MAX])

    async def _close_superseded(self) -> None:
        """An officer decides on other spellings with a second order. Once that is done, so is the first."""
        book, entries = self._book, self._supervisor.journal.journal.entries
        done: defaultdict[tuple[bytes, ...], list[Order]] = defaultdict(list)
        for entry in entries:
            if entry.order in book.orders:
                done[entry.persons].append(book.orders[entry.order])
        closed = []
        for entry in {entry.attempted: entry for entry in entries}.values():
            if self._is_in_state(entry.attempted, "incomplete"):
                order = book.orders[entry.attempted]
                if any(_supersedes(later, order) for later in done[entry.persons]):
                    closed.append(replace(entry, order=entry.attempted, attempted=b"", ids=()))
        if not closed:
            return
        await self._add_to_journal([Journal(entries=tuple(closed))])
        self._publish()
        for entry in closed:
            await self._record(entry.order, Outcome(Journal()))
        await book.state([self._make_done_statement(entry.order) for entry in closed])

    async def _regain_secrets(self) -> None:
        """A recovered site needs no secret for what it has done. But others may, after the loss of their own disks."""
        book = self._book
        if not book.is_informed or monotonic_s() < self._regained_at + DAY_S:
            return
        lost = [
            erasure
            for erasure, order in book.orders.items()
            if self._is_in_state(erasure, "done")
            and not (erasure in book.secrets or is_expired(order) or self.refusal(order))
        ]
        if lost:
            self._regained_at = monotonic_s()
            await self._exchange.fetch_secrets(lost)

    async def _drop_keys(self) -> None:
        book = self._book
        expired = {erasure for erasure, order in book.orders.items() if is_expired(order)}
        held = book.secrets.keys() & book.orders.keys()
        if unwanted := [erasure for erasure in held if erasure in expired or self.refusal(book.orders[erasure])]:
            await book.run(lambda store: store.remove_secrets(unwanted))
            for erasure in unwanted:
                del book.secrets[erasure]
        if expired != self._without_envelopes:
            await book.run(lambda store: store.remove_envelopes(expired - self._without_envelopes))
            self._without_envelopes = expired

    async def _carry_out(self, ids: Sequence[bytes], terms: SearchTerms) -> None:
        book = self._book
        keys = [open_key(book.orders[erasure], book.secrets[erasure]) for erasure in ids]
        attempted_at = {entry.attempted: entry.at for entry in self._supervisor.journal.journal.entries}
        # The person may have come back since, and sites that were done at once keep that too.
        until = [min(book.orders[erasure].at + CLOCK_ERROR_S, attempted_at.get(erasure, math.inf)) for erasure in ids]
        search = SiteSearch(self._core, self._supervisor, keys, until, terms)
        await search.find()
        outcomes = dict(zip(ids, search.outcomes, strict=True))
        # First, because after a crash nothing would be found again.
        found = [erasure for erasure, outcome in outcomes.items() if outcome.erased]
        await self._add_to_journal([_mark_attempt(outcomes[erasure].addition, erasure) for erasure in found])
        await book.state(
            [Statement(erasure, wall_s(), "working", was_found=True, reason="it is erasing") for erasure in found]
        )

        await search.erase(is_repeated=self._applied.issuperset(ids))

        statements = []
        additions = []
        for erasure, outcome in outcomes.items():
            reason = "; ".join(dict.fromkeys(outcome.obstacles)) or search.describe_limits()
            was_found = outcome.was_found or self._was_found_by_open_order(erasure, outcome.addition.entries[0])
            statement = Statement(erasure, wall_s(), "incomplete", was_found, reason[:REASON_CHARS_MAX])
            if not outcome.obstacles:
                statement = replace(statement, state="done")
                additions.append(Journal(entries=(replace(outcome.addition.entries[0], order=erasure, ids=()),)))
            elif erasure not in attempted_at:
                additions.append(_mark_attempt(outcome.addition, erasure))
            statements.append(statement)
            await self._record(erasure, outcome)
        await self._add_to_journal(additions)
        if found or len(self._supervisor.journal.journal.entries) <= SMALL_JOURNAL_ENTRIES:
            self._publish()
        await book.state(statements)
        self._applied.update(ids)

    def _was_found_by_open_order(self, erasure: bytes, entry: Entry) -> bool:
        """An order that only completes another finds nothing itself, but its key is not mistyped."""
        book = self._book
        return any(
            earlier.persons == entry.persons
            and self._is_in_state(earlier.attempted, "incomplete")
            and book.own[earlier.attempted].was_found
            and _supersedes(book.orders[erasure], book.orders[earlier.attempted])
            for earlier in self._supervisor.journal.journal.entries
        )

    async def _add_to_journal(self, additions: Sequence[Journal]) -> None:
        if additions:
            entries = tuple(entry for addition in additions for entry in addition.entries)
            complete_since = max(addition.complete_since for addition in additions)
            await self._supervisor.journal.add(Journal(entries=entries, complete_since=complete_since))
            self._is_unpublished = True

    def _publish(self) -> None:
        """If the witnesses miss an entry, a recovered site carries out its order again."""
        self._core.notes.changed()
        self._is_unpublished = False
        self._published_at = monotonic_s()

    async def _record(self, erasure: bytes, outcome: Outcome) -> None:
        order = self._book.orders[erasure]
        if name := self._core.settings.get_section(ErasureSection).officers_by_key.get(order.officer):
            officer = Requester(f"officer {name} ({order.officer.hex()[:8]})")
        else:
            officer = Requester("", key_id(Ed25519PublicKey.from_public_bytes(order.officer)))
        details = [(dataset, f"{count} by person, for the fleet") for dataset, count in outcome.erased.items()]
        details.append(
            (order.terms.dataset, f"NOT COMPLETE, {outcome.obstacles[0]}" if outcome.obstacles else COMPLETED)
        )
        for dataset, detail in details:
            await self._access.record(officer, dataset, "forgot", of_erasure(erasure.hex(), detail))

    async def _state_incomplete(self, ids: Sequence[bytes], reason: str) -> None:
        await self._book.state([Statement(erasure, wall_s(), "incomplete", reason=reason) for erasure in ids])


def _mark_attempt(addition: Journal, erasure: bytes) -> Journal:
    return replace(addition, entries=(replace(addition.entries[0], attempted=erasure),))


def _supersedes(later: Order, order: Order) -> bool:
    """Whether it searches at least where the other order for the same person does."""
    is_same_search = (later.terms.dataset, later.terms.column) == (order.terms.dataset, order.terms.column)
    return later.at > order.at and is_same_search


def is_expired(order: Order) -> bool:
    """Whether all sites have deleted the person's key."""
    return wall_s() > order.at + KEYS_KEPT_S
