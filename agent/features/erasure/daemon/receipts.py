"""The admin API of erasures for the fleet.

======  ========================  ====================================================================================
POST    /1/erasures/draft         ``{dataset, officer, residency, similar, unsearchable}`` -> what the officer seals
POST    /1/erasures               ``{order}``: a packed ``ErasureOrdered`` -> ``{erasure, kept_at}``
POST    /1/erasures/{id}/receipt  ``{wait_s, wants_retry}`` -> the receipt
GET     /1/erasures               the orders, each with this site's own state
======  ========================  ====================================================================================

The command seals the key itself, so not even this agent learns it unless the site takes part.
"""

import asyncio
import sqlite3
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

from aiohttp import web

from agent.daemon.api.json_bodies import answer, read_object
from agent.daemon.api.many_sites import ask_fleet
from agent.daemon.api.requester import requester_of
from agent.daemon.audit.access_log import AccessLog
from agent.daemon.core.feature_interface import Core
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.features.erasure.daemon.exchange import KEEPERS, Exchange
from agent.features.erasure.daemon.order_book import OrderBook
from agent.features.erasure.daemon.participation import OUTSIDE_RESIDENCY, Participation
from agent.features.erasure.logic.answers import ErasureList, ListedErasure, OrderDraft, PlacedOrder
from agent.features.erasure.logic.erasure_orders import (
    find_position,
    find_secret,
    may_have_key,
    order_id,
    read_order,
    roster_digest,
)
from agent.features.erasure.logic.erasure_receipts import Proof, issue_receipt
from agent.features.erasure.settings import ErasureSection
from agent.features.learning.drivers.sample_store import datasets_in, read_key_terms
from agent.foundation.errors import Busy, NotFound, Refused, UsageError
from agent.logic.bundles.column_kinds import column_name
from agent.logic.identity.certificates import Identity
from agent.wire.erasure_messages import (
    SITE_PREFIX_BYTES,
    ErasureOrdered,
    ErasureRecords,
    Order,
    Roster,
    SearchTerms,
    Statement,
)
from agent.wire.messagepack_codec import pack, unpack

ASKING_S_MAX: Final = 120.0
"""For one call to each site. Those that are not reached by then fetch the order themselves."""
FIRST_PAUSE_S: Final = 0.5
PAUSE_S_MAX: Final = 8.0
"""Between two looks at the sites that are still working."""
ID_DIGITS_MIN: Final = 8


class AdminErasures:
    """Takes orders, and gathers receipts."""

    def __init__(
        self, core: Core, book: OrderBook, exchange: Exchange, participation: Participation, access: AccessLog
    ) -> None:
        self._core = core
        self._book = book
        self._exchange = exchange
        self._participation = participation
        self._access = access

    async def draft(self, request: web.Request) -> web.Response:
        """Return the order and the keys of the sites, for the officer to seal."""
        body = await read_object(request, ("dataset", "officer", "residency", "similar", "unsearchable"))
        site = self._core.site
        officer = _from_hex(body.get("officer"))
        self._require_officer(officer)
        dataset = str(body.get("dataset"))
        sites = sorted([site.identity, *self._exchange.list_sites()], key=lambda identity: identity.site)
        column, labels = await asyncio.to_thread(self._read_key_terms, dataset, body.get("residency") or (), sites)
        roster = Roster(tuple((identity.claims.name, identity.site[:SITE_PREFIX_BYTES]) for identity in sites))
        keepers = (site.identity, *self._exchange.list_callable()[:KEEPERS])
        order = Order(
            cluster=self._core.first_keys.cluster,
            at=wall_s(),
            terms=SearchTerms(dataset, column, body.get("similar") or "", bool(body.get("unsearchable"))),
            residencies=tuple(sorted(labels)),
            keepers=tuple(identity.claims.name for identity in keepers),
            roster=roster_digest(roster),
            officer=officer,
        )
        allowed = {identity.site for identity in sites if may_have_key(order, identity, site.trust.groups)}
        if not allowed:
            raise UsageError("the residency of the key allows no site", mend="check --residency with atoll members")
        if self._participation.refusal(order):
            allowed.discard(site.me)
        recipients = [identity.claims.gossip_key.hex() if identity.site in allowed else "" for identity in sites]
        return answer(OrderDraft(order=pack(order).hex(), roster=pack(roster).hex(), recipients=recipients))

    def _read_key_terms(
        self, dataset: str, chosen: Sequence[str], sites: Sequence[Identity]
    ) -> tuple[str, set[tuple[str, ...]]]:
        """Return the column of the key, and the labels that bind it. Blocks."""
        settings = self._core.settings
        columns = {name: part.person for name, part in settings.datasets.items()}
        labels = {name: {part.residency} for name, part in settings.datasets.items()}
        for name in datasets_in(settings.samples_dir):
            try:
                column, stored = read_key_terms(settings.samples_dir / name)
            except sqlite3.Error as error:
                if not chosen:
                    what = f"the residency of the samples of {name} cannot be read"
                    raise Busy(what, why=str(error), mend="say with --residency where the key may go") from None
            else:
                columns.setdefault(name, column)
                labels.setdefault(name, set()).update(stored)
        # A misspelt name must not lift a residency, and the person may be in any data set with this column.
        column = column_name(columns.get(dataset, ""))
        meant = [name for name in columns if name == dataset or _may_share_keys(column, column_name(columns[name]))]
        if not (meant or chosen):
            self._require_one_jurisdiction(dataset, sites)
        return column, {tuple(chosen)} if chosen else {label for name in meant for label in labels[name] if label}

    def _require_one_jurisdiction(self, dataset: str, sites: Sequence[Identity]) -> None:
        if len(places := sorted({identity.claims.jurisdiction for identity in sites})) > 1:
            raise UsageError(
                "it is not known where the person's key may go",
                why=f"this site has no dataset {dataset!r:.80}, whose residency would say that",
                mend=f"name the jurisdictions, such as --residency {','.join(places)}",
            )

    def _require_officer(self, officer: bytes) -> None:
        if not (
            officer in self._core.settings.get_section(ErasureSection).officers_by_key
            or self._participation.find_admin(officer)
        ):
            raise Refused(
                "this key may not order erasures here",
                why="it is no admin's, and is not among the `officers` in this site's [erasure]",
                mend="give another with --admin-key, or run the command at a site that names it",
            )

    async def place_order(self, request: web.Request) -> web.Response:
        """Store a signed order here and at its keepers."""
        message = unpack(ErasureOrdered, _from_hex((await read_object(request, ("order",))).get("order")))
        order = read_order(message.order, self._core.first_keys.cluster)
        self._require_officer(order.officer)
        if len(message.envelopes) != len(message.roster.sites):
            raise UsageError("order: expected an envelope for each site")
        erasure = order_id(message.order)
        detail = f"ordered for the fleet as erasure {erasure.hex()}"
        await self._access.record(await requester_of(request), order.terms.dataset, "forgot", detail)
        await self._book.load()
        me = self._core.site.identity
        position = find_position(message.roster, me)
        if position is not None and not self._participation.refusal(order):
            secret = find_secret(order, message.envelopes[position], [self._core.first_keys.gossip_private])
            await self._book.keep_secrets({erasure: secret} if secret else {})
        await self._exchange.take_order(_for_keeper(message, me))
        keepers = [identity for identity in self._exchange.list_callable() if identity.claims.name in order.keepers]
        kept_at = await self._ask(keepers, lambda keeper: _for_keeper(message, keeper))
        return answer(PlacedOrder(erasure=erasure.hex(), kept_at=[identity.claims.name for identity in kept_at]))

    async def _ask(self, sites: Sequence[Identity], message: Callable[[Identity], ErasureOrdered]) -> list[Identity]:
        """Deliver an order, keep the statements that come back, and return the sites that have answered."""
        by_id = {identity.site.hex(): identity for identity in sites}

        async def ask(site: str) -> None:
            await self._book.keep(await self._exchange.call(by_id[site], message(by_id[site]), ErasureRecords))

        found = await ask_fleet(by_id, ask, wait_s=ASKING_S_MAX, sites_max=None)
        return [by_id[site] for site in found.answers]

    async def issue(self, request: web.Request) -> web.Response:
        """Deliver the order to the sites that are not done, and return a receipt."""
        body = await read_object(request, ("wait_s", "wants_retry"))
        wait_s = body.get("wait_s", 0)
        if not isinstance(wait_s, int | float):
            raise UsageError("wait_s: expected a number of seconds")
        book = self._book
        erasure = await self._find(request.match_info["id"])
        message = ErasureOrdered(book.signed[erasure], await book.read_roster(erasure))
        await self._gather(message, monotonic_s() + wait_s, wants_retry=bool(body.get("wants_retry")))
        statements = await book.run(lambda store: store.read_statements(erasure))
        proof = Proof(
            root=self._core.first_keys.root,
            issuer=book.passport(),
            at=wall_s(),
            order=message.order,
            roster=message.roster,
            statements=tuple(dict.fromkeys(statements.values())),
            excused=self._list_excused(book.orders[erasure], message.roster),
            revoked=self._list_revoked(),
            replaced=tuple(sorted(self._core.identities.retired())),
        )
        return answer(await asyncio.to_thread(issue_receipt, proof, self._core.signer.sign))

    async def _gather(self, message: ErasureOrdered, until: float, *, wants_retry: bool) -> None:
        """Collect statements until no site that answers is still working."""
        erasure = order_id(message.order)
        me = self._core.site.identity
        running = self._exchange.list_callable()
        keepers = [identity for identity in running if identity.claims.name in self._book.orders[erasure].keepers]
        await self._ask(keepers, lambda _: replace(message, wants_all=True))

        first = replace(message, wants_retry=wants_retry)
        await self._exchange.take_order(first)
        states = await self._read_states(erasure)
        asked = await self._ask([site for site in running if states.get(site.site) != "done"], lambda _: first)
        awaited = [site for site in (me, *asked) if find_position(message.roster, site) is not None]
        pause_s = FIRST_PAUSE_S
        while monotonic_s() < until and await self._list_working(erasure, awaited):
            await asyncio.sleep(min(pause_s, until - monotonic_s()))
            pause_s = min(1.5 * pause_s, PAUSE_S_MAX)
            awaited = await self._list_working(erasure, awaited)
            await self._ask([site for site in awaited if site is not me], lambda _: message)

    async def _list_working(self, erasure: bytes, sites: Sequence[Identity]) -> list[Identity]:
        states = await self._read_states(erasure)
        return [identity for identity in sites if states.get(identity.site, "working") == "working"]

    async def _read_states(self, erasure: bytes) -> dict[bytes, str]:
        statements = await self._book.run(lambda store: store.read_statements(erasure))
        return {site: unpack(Statement, signed.body).state for site, signed in statements.items()}

    def _list_revoked(self) -> tuple[str, ...]:
        site = self._core.site
        present = (name for identity in (site.identity, *self._exchange.list_sites()) for name in identity.claims.names)
        return tuple(sorted(site.trust.revoked_names().difference(present)))

    def _list_excused(self, order: Order, roster: Roster) -> tuple[tuple[str, str], ...]:
        too_old = self._exchange.list_too_old()
        sites = self._exchange.list_sites()
        present = {identity.claims.name for identity in (self._core.site.identity, *sites)}
        revoked = {site[:SITE_PREFIX_BYTES] for site in self._core.site.trust.revoked()}
        excused = [
            (name, "it is revoked") for name, prefix in roster.sites if prefix in revoked and name not in present
        ]
        for identity in sites:
            if not may_have_key(order, identity, self._core.site.trust.groups):
                excused.append((identity.claims.name, OUTSIDE_RESIDENCY))
            elif identity.site in too_old:
                excused.append((identity.claims.name, "it runs an older release of Atoll"))
        return tuple(excused)

    async def _find(self, digits: str) -> bytes:
        def list_matches() -> list[bytes]:
            return [erasure for erasure in self._book.orders if erasure.hex().startswith(digits)]

        await self._book.load()
        if not list_matches():
            await self._exchange.compare_orders()
        matches = list_matches()
        if len(digits) < ID_DIGITS_MIN or len(matches) != 1:
            mend = f"give {ID_DIGITS_MIN} or more digits of an id from `atoll erasure list`"
            raise NotFound("no single erasure for the cluster has this id", mend=mend)
        return matches[0]

    async def list_orders(self, _: web.Request) -> web.Response:
        """Return the orders, the oldest first."""
        book = self._book
        await book.load()
        if not book.is_informed:
            await self._exchange.compare_orders()
        rows = [
            ListedErasure(
                erasure=erasure.hex(),
                ordered_at=int(order.at),
                officer=order.officer.hex(),
                dataset=order.terms.dataset,
                state=book.own[erasure].state if erasure in book.own else None,
                reason=book.own[erasure].reason if erasure in book.own else "",
            )
            for erasure, order in sorted(book.orders.items(), key=lambda item: item[1].at)
        ]
        return answer(ErasureList(erasures=rows))


def _may_share_keys(named_column: str, other_column: str) -> bool:
    return bool(other_column) and named_column in ("", other_column)


def _for_keeper(message: ErasureOrdered, keeper: Identity) -> ErasureOrdered:
    """A keeper may not have consented, so it gets all envelopes but its own."""
    own = find_position(message.roster, keeper)
    envelopes = (b"" if position == own else envelope for position, envelope in enumerate(message.envelopes))
    return replace(message, envelopes=tuple(envelopes))


def _from_hex(text: object) -> bytes:
    try:
        return bytes.fromhex(str(text))
    except ValueError:
        raise UsageError("expected hexadecimal digits") from None
