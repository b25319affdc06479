"""Exchanges orders, secrets and statements with other sites.

Every site keeps every order. All sites rank the others alike, and compare their orders with the first few, so an order
reaches a site that was off without the ordering site. A secret goes only to a site that asks, within the residency.
"""

import asyncio
import hashlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final, TypeVar

from agent.daemon.core.feature_interface import Core
from agent.daemon.core.site_questions import REASON_CHARS_MAX
from agent.drivers.database.audit_log import AuditLog
from agent.drivers.system.clock import wall_s
from agent.drivers.system.former_keys import read_former_keys
from agent.features.erasure.daemon.order_book import OrderBook
from agent.features.erasure.logic.erasure_orders import find_position, find_secret, may_have_key, order_id
from agent.foundation.errors import AtollError, Malformed, Refused, Unreachable
from agent.foundation.ids import SiteId
from agent.logic.audit.hash_chain import Decision
from agent.logic.identity.certificates import Identity
from agent.logic.identity.claims import TIERS
from agent.logic.membership.roster import LOST
from agent.wire.capability_levels import Capability, supports
from agent.wire.erasure_messages import (
    BATCH_MAX,
    STATEMENTS_MAX,
    ErasureCall,
    ErasureOrdered,
    ErasureRecords,
    OrderList,
    OrderSecrets,
    OrdersRequest,
    SecretsRequest,
)
from agent.wire.mesh_calls import Declined, Reply

R = TypeVar("R")
TIMEOUT_S: Final = 20.0
KEEPERS: Final = 4
"""Of each order, besides the ordering site."""
PARTNERS: Final = 8
"""Sites with which orders are compared."""
QUORUM: Final = PARTNERS - KEEPERS + 1
"""So many of the partners include a keeper."""
SEARCHED_MAX: Final = 32
"""Sites besides the keepers that are asked for a secret in one attempt. The next attempt asks others."""


class Exchange:
    """Makes and answers the calls of ``agent.wire.erasure_messages``."""

    def __init__(self, core: Core, book: OrderBook, audit: AuditLog) -> None:
        self._core = core
        self._book = book
        self._audit = audit
        self._searched = 0

    def list_sites(self) -> list[Identity]:
        """Return all other sites, also those that are off: the higher tiers first, and metered sites last."""
        site = self._core.site
        members = site.swim.members()
        known = {identity.site: identity for identity, _ in self._core.away()}
        known.update((other, identity) for other in site.identities if (identity := site.identities.get(other)))
        known.pop(site.me, None)

        def rank(identity: Identity) -> tuple[bool, int, bytes]:
            is_metered = identity.site in members and members[identity.site].record.is_metered
            lot = hashlib.sha256(identity.claims.name.encode()).digest()
            return is_metered, -TIERS.index(identity.claims.tier), lot

        return sorted(known.values(), key=rank)

    def list_too_old(self) -> set[SiteId]:
        """Return the sites whose release knows no erasures for the fleet."""
        members = self._core.site.swim.members().values()
        return {member.site for member in members if not supports(member.record, Capability.RECOVERY)}

    def list_callable(self) -> list[Identity]:
        """Return those of ``list_sites`` that can be asked now."""
        members = self._core.site.swim.members().values()
        running = {member.site for member in members if member.state not in LOST} - self.list_too_old()
        return [identity for identity in self.list_sites() if identity.site in running]

    async def call(self, other: Identity, message: ErasureCall, expected: type[R]) -> R:
        """Return the reply, or raise an ``AtollError``."""
        member = self._core.site.swim.members().get(other.site)
        if member is None:
            raise Unreachable(f"{other.claims.name} is no member now")
        _, reply = await self._core.mesh.call(other.site, member.record.endpoint, message, TIMEOUT_S)
        if not isinstance(reply, expected):
            why = reply.reason if isinstance(reply, Declined) else "its response is of another kind"
            raise Refused(f"{other.claims.name} declines to answer", why=why)
        return reply

    async def compare_orders(self) -> bool:
        """Fetch the orders that this site lacks, and pass on its own. Return whether all who were called answered."""
        too_old = self.list_too_old()
        partners = [identity.site for identity in self.list_sites() if identity.site not in too_old][:PARTNERS]
        answered = set()
        has_failed = False
        informed = 0
        for other in self.list_callable()[:PARTNERS]:
            try:
                informed += await self._compare_with(other)
                answered.add(other.site)
            except AtollError:
                has_failed = True
            if informed > 1:  # one alone may have been cut off
                break
        if informed or (partners and len(answered.intersection(partners)) >= min(QUORUM, len(partners))):
            self._book.is_informed = True
        return not has_failed

    async def _compare_with(self, other: Identity) -> bool:
        book = self._book
        listed = await self.call(other, OrdersRequest(digest=book.digest()), OrderList)
        if listed.ids is None:
            return listed.is_informed
        while lacking := [erasure for erasure in listed.ids if erasure not in book.orders]:
            await book.keep(await self.call(other, OrdersRequest(tuple(lacking[:BATCH_MAX])), ErasureRecords))
            if lacking[0] not in book.orders:
                raise Malformed(f"{other.claims.name} lists an erasure that it does not send")
        unsent = sorted(book.orders.keys() - set(listed.ids))
        while (page := await book.read_page(unsent[:BATCH_MAX])).orders:
            await self.call(other, page, ErasureRecords)
            del unsent[: len(page.orders)]
        return listed.is_informed

    async def fetch_secrets(self, ids: Sequence[bytes]) -> None:
        """Ask the keepers, and then other sites, for the secrets of orders to which this site consents."""
        book = self._book
        keepers = {name for erasure in ids for name in book.orders[erasure].keepers}
        sites = self.list_callable()
        others = [identity for identity in sites if identity.claims.name not in keepers]
        start = self._searched % len(others) if others else 0
        self._searched += SEARCHED_MAX
        asked = [identity for identity in sites if identity.claims.name in keepers]
        for other in asked + (others[start:] + others[:start])[:SEARCHED_MAX]:
            with suppress(Unreachable, Refused, Malformed):
                for batch in batches([erasure for erasure in ids if erasure not in book.secrets]):
                    reply = await self.call(other, SecretsRequest(batch), OrderSecrets)
                    await self._open_envelopes({erasure: sent for erasure, sent in reply.secrets if erasure in batch})

    async def _open_envelopes(self, received: dict[bytes, bytes]) -> None:
        """Keep the secrets that are right."""
        orders = self._book.orders

        def open_all() -> dict[bytes, bytes]:
            keys = [self._core.first_keys.gossip_private, *read_former_keys(self._core.settings.identity_dir)]
            opened = {erasure: find_secret(orders[erasure], sent, keys) for erasure, sent in received.items()}
            return {erasure: secret for erasure, secret in opened.items() if secret}

        await self._book.keep_secrets(await asyncio.to_thread(open_all))

    async def report(self) -> bool:
        """Give this site's new statements to the keepers that run. Return whether all of those have them."""
        book = self._book
        statements = {erasure: book.own[erasure] for erasure in book.unreported}
        by_keeper: dict[str, list[bytes]] = {}
        for erasure in statements:
            for name in book.orders[erasure].keepers:
                by_keeper.setdefault(name, []).append(erasure)
        delivered = set[bytes]()
        failed = set[bytes]()
        for other in self.list_callable() if by_keeper else ():
            ids = by_keeper.get(other.claims.name, [])
            try:
                for batch in batches(ids):
                    signed = tuple(book.sign(statements[erasure]) for erasure in batch)
                    await self._send_statements(other, ErasureRecords(statements=signed))
                delivered.update(ids)
            except AtollError:
                failed.update(ids)
        if reported := {erasure for erasure in delivered - failed if book.own.get(erasure) is statements[erasure]}:
            book.unreported -= reported
            await book.run(lambda store: store.mark_reported(reported))
        return not failed

    async def _send_statements(self, keeper: Identity, records: ErasureRecords) -> None:
        try:
            await self.call(keeper, records, ErasureRecords)
        except Refused:  # it has lost its orders, or has not got this one yet
            await self._compare_with(keeper)
            await self.call(keeper, records, ErasureRecords)

    async def handle(self, sender: SiteId, message: ErasureCall) -> Reply:
        """Answer another site."""
        try:
            await self._book.load()
            return await self._answer(sender, message)
        except AtollError as error:
            return Declined(str(error)[:REASON_CHARS_MAX])

    async def _answer(self, sender: SiteId, message: ErasureCall) -> Reply:
        book = self._book
        match message:
            case ErasureOrdered():
                return await self.take_order(message)
            case ErasureRecords():
                await book.keep(message)
                return ErasureRecords()
            case SecretsRequest():
                return await self._give_secrets(sender, message.ids)
            case OrdersRequest():
                if message.ids:
                    return await book.read_page(message.ids)
                return OrderList(None if message.digest == book.digest() else tuple(book.orders), book.is_informed)

    async def take_order(self, message: ErasureOrdered) -> ErasureRecords:
        """Store an order, and return the statements that the caller wants."""
        book = self._book
        erasure = order_id(message.order)
        await book.keep(ErasureRecords((message.order,), (message.roster,)))
        if message.envelopes:
            await book.run(lambda store: store.add_envelopes(erasure, message.envelopes))
        own = book.own.get(erasure)
        if message.wants_retry and own and own.state == "incomplete":
            await book.state([replace(own, at=wall_s(), state="working", reason="it is searching again")])
            book.changed.set()
        if message.wants_all:
            stored = await book.run(lambda store: store.read_statements(erasure))
            return ErasureRecords(statements=tuple(stored.values())[:STATEMENTS_MAX])
        return ErasureRecords(statements=(book.sign(book.own[erasure]),) if erasure in book.own else ())

    async def _give_secrets(self, sender: SiteId, ids: Sequence[bytes]) -> OrderSecrets:
        site, book = self._core.site, self._book
        identity = site.identities.get(sender)
        if identity is None:
            raise Refused("the caller is not known here yet")
        given = []
        sizes: dict[tuple[str, ...], int] = {}
        for erasure in ids:
            order = book.orders.get(erasure)
            if order is None or not may_have_key(order, identity, site.trust.groups):
                continue
            if secret := book.secrets.get(erasure) or await self._read_envelope(erasure, identity):
                given.append((erasure, secret))
                label = min(order.residencies, key=len, default=())
                sizes[label] = sizes.get(label, 0) + len(secret)
        for label, size in sizes.items():
            decision = Decision("other", "erasure for the fleet", sender, label, size, "keys of persons")
            await self._audit.write(decision, int(wall_s() * 1000))
        return OrderSecrets(tuple(given))

    async def _read_envelope(self, erasure: bytes, identity: Identity) -> bytes:
        position = find_position(await self._book.read_roster(erasure), identity)
        return await self._book.run(lambda store: store.read_envelope(erasure, position))


def batches(ids: Sequence[bytes]) -> Iterator[tuple[bytes, ...]]:
    """Split the ids of orders into as many as one call or one search takes."""
    for start in range(0, len(ids), BATCH_MAX):
        yield tuple(ids[start : start + BATCH_MAX])
