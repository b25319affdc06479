"""The fleet's orders and this site's statements in memory, in front of their store."""

import asyncio
import hashlib
import sqlite3
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final, TypeVar

from agent.daemon.core.feature_interface import Core
from agent.drivers.database.sqlite_files import damaged_path, set_aside
from agent.drivers.system.shielding import shield
from agent.drivers.system.state_files import replace_file
from agent.features.erasure.drivers.erasure_order_store import FORMAT, OrderStore, order_store_path
from agent.features.erasure.logic.erasure_orders import (
    find_position,
    open_key,
    order_id,
    read_order,
    read_statement,
    roster_digest,
    sign_statement,
)
from agent.foundation.errors import Busy, Malformed, Refused, StoreFault
from agent.wire.erasure_messages import (
    ORDERS_MAX,
    ErasureRecords,
    Order,
    Roster,
    SignedOrder,
    SignedStatement,
    Statement,
)
from agent.wire.membership_records import CertificateChain

T = TypeVar("T")
PAGE_SITES_MAX: Final = 10_000
"""In all rosters of one call, which then has less than 2 MB."""


class OrderBook:
    """All keys are the ids of orders. Its methods raise ``StoreFault`` for trouble with the disk."""

    def __init__(self, core: Core, passport: Callable[[], CertificateChain]) -> None:
        self._core = core
        self.passport = passport
        self._path = order_store_path(core.settings.state_dir)
        self._store: OrderStore | None = None
        self._turn = asyncio.Lock()
        self.changed = asyncio.Event()
        """Set when there may be new work."""
        self._clear()

    def _clear(self) -> None:
        self.orders: dict[bytes, Order] = {}
        self.signed: dict[bytes, SignedOrder] = {}
        self.secrets: dict[bytes, bytes] = {}
        self.own: dict[bytes, Statement] = {}
        self.unreported: set[bytes] = set()
        self._own_rosters: set[bytes] = set()
        self._is_loaded = False
        self.is_informed = False
        """As in ``OrderList``."""

    async def load(self) -> None:
        """Read the store once. Call this before using anything else."""
        if not self._is_loaded and self._path.exists():
            await self.run(self._load)
        self._is_loaded = True

    def _load(self, store: OrderStore) -> None:
        if self._is_loaded:
            return
        signed = {order_id(order): order for order in store.read_orders()}
        orders = {erasure: read_order(order, self._core.first_keys.cluster) for erasure, order in signed.items()}
        self._note_rosters(map(store.read_roster, {order.roster for order in orders.values()}))
        self.own = {statement.order: statement for statement in store.read_statements_of(self._core.site.me)}
        self.unreported = store.read_unreported() & self.own.keys()
        self.secrets = {
            erasure: secret
            for erasure, secret in store.read_secrets().items()
            if erasure in orders and open_key(orders[erasure], secret)
        }
        self.signed, self.orders = signed, orders
        self._is_loaded = True

    async def run(self, work: Callable[[OrderStore], T]) -> T:
        """Use the store in a thread."""
        # A cancelled caller must not let the next one in while the thread still works.
        outcome = await shield(self._run_in_turn(work))
        if isinstance(outcome, StoreFault):
            raise outcome
        return outcome

    def _open_store(self) -> OrderStore:
        if self._store is None:
            self._store = OrderStore(self._path)
        return self._store

    async def _run_in_turn(self, work: Callable[[OrderStore], T]) -> T | StoreFault:
        async with self._turn:
            try:
                return await asyncio.to_thread(lambda: work(self._open_store()))
            except (sqlite3.Error, OSError, UnicodeDecodeError, Malformed, Refused) as error:
                if isinstance(error, Malformed | Refused) or FORMAT.is_damage(error):
                    with suppress(OSError):  # the next use tries again
                        await asyncio.to_thread(self._discard)
                    self._clear()
                    self.changed.set()
                return StoreFault(
                    "the orders of erasures cannot be stored or read", why=str(error), mend="check the disk"
                )

    def _discard(self) -> None:
        if self._store:
            self._store.close()
        self._store = None
        set_aside(self._path, FORMAT)
        replace_file(damaged_path(self._path), b"")  # its secrets would never expire; the name tells the doctor

    async def close(self) -> None:
        """Close the store."""
        async with self._turn:
            if self._store:
                self._store.close()

    def digest(self) -> bytes:
        """Return what is equal at sites with the same orders."""
        return hashlib.sha256(b"".join(sorted(self.orders))).digest()

    def is_addressed(self, order: Order) -> bool:
        """Whether the order's roster has this site."""
        return order.roster in self._own_rosters

    def _note_rosters(self, rosters: Iterable[Roster]) -> None:
        for roster in rosters:
            if find_position(roster, self._core.site.identity) is not None:
                self._own_rosters.add(roster_digest(roster))

    async def keep(self, records: ErasureRecords) -> None:
        """Verify and store what another site has sent; also raises ``Refused``, ``Malformed`` and ``Busy``."""
        if new := {order_id(order): order for order in records.orders if order_id(order) not in self.orders}:
            await self._keep_orders(new, records.rosters)
        if records.statements:
            verified = await asyncio.to_thread(self._verify, records.statements)
            await self.run(lambda store: store.add_statements(verified))

    async def _keep_orders(self, new: Mapping[bytes, SignedOrder], rosters: Sequence[Roster]) -> None:
        if len(self.orders) + len(new) > ORDERS_MAX:
            raise Busy(f"this site already keeps {ORDERS_MAX:,} erasures", mend="forget the person at each site")
        cluster = self._core.first_keys.cluster
        orders = await asyncio.to_thread(lambda: {erasure: read_order(new[erasure], cluster) for erasure in new})
        by_digest = {roster_digest(roster): roster for roster in rosters}
        needed = {order.roster for order in orders.values()}
        if not needed <= by_digest.keys():
            raise Malformed("an order of an erasure came without its list of sites")
        used = [by_digest[digest] for digest in needed]
        await self.run(lambda store: store.add_orders(new.values(), used))
        self._note_rosters(used)
        self.signed.update(new)
        self.orders.update(orders)
        self.changed.set()

    def _verify(self, statements: Iterable[SignedStatement]) -> list[tuple[bytes, SignedStatement]]:
        verified: list[tuple[bytes, SignedStatement]] = []
        for signed in statements:
            identity, statement = read_statement(signed, self._core.first_keys.root)
            if statement.order not in self.orders:
                raise Refused("a statement is about an erasure that this site does not know")
            # A restored site must not take its own earlier word for what is on its disk now.
            is_own = identity.site == self._core.site.me
            verified.append((b"returned " + identity.site if is_own else identity.site, signed))
        return verified

    async def read_roster(self, erasure: bytes) -> Roster:
        """Return the sites of an order."""
        digest = self.orders[erasure].roster
        return await self.run(lambda store: store.read_roster(digest))

    async def read_page(self, ids: Iterable[bytes]) -> ErasureRecords:
        """Return the first of these orders that fit into one call."""
        orders = []
        rosters: dict[bytes, Roster] = {}
        for erasure in ids:
            if (order := self.orders.get(erasure)) is None:
                continue
            if order.roster not in rosters:
                if sum(len(roster.sites) for roster in rosters.values()) > PAGE_SITES_MAX:
                    break
                rosters[order.roster] = await self.read_roster(erasure)
            orders.append(self.signed[erasure])
        return ErasureRecords(tuple(orders), tuple(rosters.values()))

    async def keep_secrets(self, secrets: Mapping[bytes, bytes]) -> None:
        """Store secrets that this site may have."""
        if secrets:
            await self.run(lambda store: store.add_secrets(secrets))
            self.secrets.update(secrets)

    def sign(self, statement: Statement) -> SignedStatement:
        """Sign in this site's name."""
        return sign_statement(statement, self._core.signer.sign, self.passport())

    async def state(self, statements: Sequence[Statement]) -> None:
        """Store those of this site's statements that say something new."""
        new = []
        for statement in statements:
            former = self.own.get(statement.order)
            if former is None:
                new.append(statement)
                continue
            changed = replace(statement, at=former.at, was_found=statement.was_found or former.was_found)
            if former.state != "done" and changed != former:
                # The latest counts, also if the clock was set back.
                new.append(replace(changed, at=max(statement.at, former.at + 0.001)))
        if new:
            me = self._core.site.me
            signed = ((me, self.sign(statement)) for statement in new)
            await self.run(lambda store: store.add_statements(signed, are_own=True))
            self.own.update((statement.order, statement) for statement in new)
            self.unreported.update(statement.order for statement in new)
