"""The task that catches up with the fleet's orders, carries them out, reports, and unlocks restored samples."""

import asyncio
import logging
import math
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from agent.daemon.core.feature_interface import Core
from agent.daemon.core.findings import Finding, for_each
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.former_keys import keep_former_key
from agent.features.erasure.daemon.exchange import PARTNERS, Exchange
from agent.features.erasure.daemon.order_book import OrderBook
from agent.features.erasure.daemon.participation import Participation, is_expired
from agent.features.erasure.daemon.restored_samples import RestoredSamples
from agent.features.erasure.settings import ErasureSection
from agent.foundation.errors import AtollError

LOOK_EVERY_S: Final = 3.0
"""At the members in memory, to notice that a partner is back. This sends nothing."""
COMPARE_EVERY_S: Final = 3600.0
"""Orders are delivered at once, so this only repairs. A metered link can afford it."""

_log = logging.getLogger("atoll.learning")


class Upkeep:
    """It sleeps at a site without consent, orders or locked samples."""

    def __init__(
        self, core: Core, book: OrderBook, exchange: Exchange, participation: Participation, restored: RestoredSamples
    ) -> None:
        self._core = core
        self._book = book
        self._exchange = exchange
        self._participation = participation
        self._restored = restored
        self._compare_at = -math.inf
        self._retry_s = LOOK_EVERY_S

    async def run(self) -> None:
        """Work whenever there is a reason, for ever."""
        while True:
            self._book.changed.clear()
            partners = self._list_partners()
            try:
                is_finished = await self._work()
            except (AtollError, OSError) as error:
                _log.error("the work on erasures is tried again later: %s", error)
                is_finished = False
            self._retry_s = LOOK_EVERY_S if is_finished else min(1.5 * self._retry_s, COMPARE_EVERY_S)
            if is_finished and not (self._is_involved() or self._restored.locked):
                await self._book.changed.wait()
            else:
                await self._rest(COMPARE_EVERY_S if is_finished else self._retry_s, partners)

    def _is_involved(self) -> bool:
        return self._core.settings.get_section(ErasureSection).is_given or bool(self._book.orders)

    def _list_partners(self) -> list[bytes]:
        return [identity.site for identity in self._exchange.list_callable()[:PARTNERS]]

    async def _rest(self, pause_s: float, partners: list[bytes]) -> None:
        until = monotonic_s() + pause_s
        while monotonic_s() < until and not self._book.changed.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout(LOOK_EVERY_S):
                    await self._book.changed.wait()
            await self._restored.refresh()
            if self._list_partners() != partners:
                self._compare_at = -math.inf
                self._retry_s = LOOK_EVERY_S
                return

    async def _work(self) -> bool:
        """Return False if something must be tried again."""
        core, book, exchange = self._core, self._book, self._exchange
        await book.load()
        await self._restored.refresh()
        has_consented = core.settings.get_section(ErasureSection).is_given
        if has_consented:
            await asyncio.to_thread(keep_former_key, core.settings.identity_dir, core.first_keys.gossip_private)
        # The journal says which orders this site has carried out on a disk that is lost.
        await core.notes.wait_until_merged()
        is_finished = True
        if self._is_involved() and (monotonic_s() >= self._compare_at or not book.is_informed):
            is_finished = await exchange.compare_orders()
            if is_finished:
                self._compare_at = monotonic_s() + COMPARE_EVERY_S
        if book.orders:
            is_finished &= await self._participation.work()
        has_all_orders = book.is_informed or not has_consented or not exchange.list_sites()
        await self._restored.unlock(has_all_orders=has_all_orders)
        is_finished &= await exchange.report()
        return is_finished and has_all_orders

    def checks(self) -> Iterator[Finding]:
        """Report erasures that are not complete here, and why restored samples are still locked."""
        book = self._book
        incomplete = [
            erasure
            for erasure, statement in book.own.items()
            if statement.state == "incomplete" and erasure in book.orders and not is_expired(book.orders[erasure])
        ]
        if incomplete:
            first = incomplete[0]
            evidence = (
                f"erasures of the cluster that are not complete here: {len(incomplete)}; {book.own[first].reason}"
            )
            yield Finding(
                "open-erasures", "advice", evidence, f"correct that, then: atoll erasure receipt {first.hex()}"
            )
        settings = self._core.settings
        if unknown := ", ".join(
            sorted(set(settings.get_section(ErasureSection).except_datasets) - settings.datasets.keys())
        ):
            evidence = f"erasure.except_datasets has names that no dataset of the settings has: {unknown}"
            yield Finding("erasure-exceptions", "advice", evidence, "correct them, or erasures reach those datasets")
        for name, obstacle in self._restored.locked.items():
            evidence = f"the restored samples of data set {name} are locked, because {obstacle}"
            remedy = f"if that lasts, repeat the erasures since the backup, and run `atoll dataset release {name}`"
            yield from for_each("restored-samples", "advice", [evidence], remedy)
