"""Stores what the gateway has counted, and answers the questions about the ledgers at this site."""

import asyncio
import base64
import logging
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, TypeVar

from agent.daemon.api.data_provenance import RECIPIENT
from agent.daemon.core.findings import Finding
from agent.drivers.database.sqlite_files import damaged_path
from agent.drivers.system.clock import wall_s
from agent.drivers.system.disk_errors import as_store_fault
from agent.drivers.system.shielding import shield
from agent.features.applications.drivers.usage_store import DamagedUsage, UsageStore
from agent.features.applications.logic.usage.query import UsageQuery, read_query
from agent.features.applications.logic.usage.sums import add_figures
from agent.foundation.errors import Busy, Malformed, StoreFault, Withheld
from agent.logic.training.origin_policy import WITHHELD, Recipient
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.question_types import Packed
from agent.wire.residency_matching import Group
from agent.wire.usage_records import LEDGERS_MAX, Figures, Ledger, LedgerList, LedgersRequest, RowKey, UsageSumsRequest

T = TypeVar("T")
WRITE_EVERY_S: Final = 2.0
"""With the second for which the gateway counts, this is what a kill or a power cut can lose."""
EXPIRE_EVERY_S: Final = 86_400.0
UNWRITTEN_MAX: Final = 100_000
"""Rows that wait for a failing disk, about 50 MB: a day of 1,000 busy applications."""
WAITING_MAX: Final = 64
"""Calls that wait for the disk. A hub keeps the copies of many sites."""

_log = logging.getLogger("atoll.usage")


def pack_json(message: object) -> Packed:
    """Return a record as the arguments or the answer of a question."""
    return {"packed": base64.b64encode(pack(message)).decode()}


def unpack_json(kind: type[T], given: Mapping[str, Any]) -> T:
    """Undo ``pack_json``, or raise ``Malformed``."""
    try:
        return unpack(kind, base64.b64decode(given["packed"]))
    except (KeyError, TypeError, ValueError):
        raise Malformed("packed: expected a record in base64") from None


class SiteUsage:
    """The site's store of usage. One thread uses it, in the order of the calls."""

    def __init__(self, path: Path, list_groups: Callable[[], tuple[Group, ...]] = tuple) -> None:
        self._list_groups = list_groups
        self._path = path
        self._store = UsageStore(path)
        self._thread = ThreadPoolExecutor(1, "usage")
        self._waiting: set[asyncio.Future[Any]] = set()
        self._unwritten: dict[tuple[Ledger, RowKey], Figures] = {}
        self._has_unwritten = asyncio.Event()
        self._fault = ""
        self._dropped = 0
        self.has_file = path.exists()
        """A site without usage starts no thread for it."""

    def note(self, ledger: Ledger, key: RowKey, figures: Figures) -> None:
        """Add figures to one of this site's ledgers, which has no id yet."""
        if len(self._unwritten) < UNWRITTEN_MAX or (ledger, key) in self._unwritten:
            add_figures(self._unwritten, (ledger, key), figures)
            self._has_unwritten.set()
        else:
            self._dropped += figures[0]

    async def keep_writing(self) -> None:
        """Write until cancelled."""
        while await self._has_unwritten.wait():
            await self.write()
            await asyncio.sleep(WRITE_EVERY_S)

    async def keep_expiring(self) -> None:
        """Delete old ledgers until cancelled."""
        while True:
            if self.has_file:
                with suppress(StoreFault, Busy):  # the next write reports it
                    await self.use(lambda store: store.expire(wall_s()))
            await asyncio.sleep(EXPIRE_EVERY_S)

    async def write(self) -> None:
        """Write the figures that are in memory. If the disk refuses, they stay there."""
        if not self._unwritten or len(self._waiting) > 2 * WAITING_MAX:
            return
        rows = self._unwritten
        self._unwritten = {}
        self._has_unwritten.clear()
        counted: dict[Ledger, dict[RowKey, Figures]] = {}
        for (ledger, key), figures in rows.items():
            counted.setdefault(ledger, {})[key] = figures

        def finish(written: asyncio.Future[None]) -> None:
            error = written.exception()
            if error is None:
                self._fault = ""
                return
            if not self._fault:
                _log.warning("%s; the latest usage is kept in memory meanwhile", error)
            self._fault = str(error)
            for (ledger, key), figures in rows.items():
                self.note(ledger, key, figures)

        written = self._submit(lambda store: store.add(counted, wall_s()))
        written.add_done_callback(finish)  # also if the caller gives up
        await asyncio.wait([written])

    async def use(self, work: Callable[[UsageStore], T]) -> T:
        """Run ``work`` in the store's thread; raises ``StoreFault`` or ``Busy``."""
        if len(self._waiting) >= WAITING_MAX:
            raise Busy("the disk with the usage is busy", mend="try again later")
        return await shield(self._submit(work))

    def _submit(self, work: Callable[[UsageStore], T]) -> asyncio.Future[T]:
        done = asyncio.get_running_loop().run_in_executor(self._thread, self._run, work)
        self._waiting.add(done)
        done.add_done_callback(self._forget)
        return done

    def _forget(self, done: asyncio.Future[Any]) -> None:
        self._waiting.discard(done)
        done.exception()  # one that nobody takes would reach the loop, whose handler stops the site

    def _run(self, work: Callable[[UsageStore], T]) -> T:
        try:
            return work(self._store)
        except DamagedUsage:
            with as_store_fault("the damaged file of usage cannot be quarantined"):
                self._store.set_aside()
            return work(self._store)
        finally:
            self.has_file = self.has_file or self._path.exists()

    async def list_ledgers(self, arguments: Mapping[str, Any], _by: str = "") -> Packed:
        """Answer ``usage-ledgers``."""
        wanted = unpack_json(LedgersRequest, arguments)
        query = read_query(dict(wanted.query), wall_s())
        recipient = RECIPIENT.get()
        earlier = [Recipient("elsewhere", place, self._list_groups()) for place in wanted.reported_in]
        await self.write()

        def read(store: UsageStore) -> Packed:
            page = _list_page(store, query, wanted.after, recipient, earlier)
            problem = self._describe_loss()
            if damaged_path(self._path).exists():
                problem = "its file was damaged, so only what other sites had copied is left of the time before"
            return pack_json(replace(page, problem=problem))

        return await self.use(read)

    async def sum_ledgers(self, arguments: Mapping[str, Any], _by: str = "") -> Packed:
        """Answer ``usage-sums``."""
        wanted = unpack_json(UsageSumsRequest, arguments)
        query = read_query(dict(wanted.query), wall_s())
        recipient = RECIPIENT.get()
        ids = set(wanted.ledgers)

        def read(store: UsageStore) -> Packed:
            if not all(_may_get(recipient, head.ledger) for head in store.list_heads() if head.ledger.id in ids):
                raise Withheld(f"the usage is {WITHHELD}")
            return pack_json(store.sum_rows(query, list(ids), wanted.after))

        return await self.use(read)

    def check(self) -> Iterator[Finding]:
        """Yield a problem if usage is not written."""
        if self._fault or self._dropped:
            remedy = "repair this site's disk or make room on it, before you restart the site"
            yield Finding("usage", "problem", self._fault or self._describe_loss(), remedy)

    def _describe_loss(self) -> str:
        if self._dropped:
            return "some usage is lost, because the disk has failed for too long"
        return "its latest usage waits for a failing disk" if self._fault else ""


def _list_page(
    store: UsageStore, query: UsageQuery, after: bytes, recipient: Recipient, earlier: list[Recipient]
) -> LedgerList:
    heads = {head.ledger.id: head for head in store.list_heads() if head.ledger.gap or query.overlaps(head.ledger)}
    ids = sorted(key for key, head in heads.items() if key > after and head.ledger.receipt_for not in heads)
    page = ids[:LEDGERS_MAX]
    told = []
    unlisted = []
    receipts = []
    gaps = []
    withheld = set()
    applications: set[str] = set()
    for ledger in (heads[key].ledger for key in page):
        if ledger.gap is not None:
            gaps.append(heads[ledger.id])
        elif ledger.receipt_for is not None:
            receipts.append(ledger)
        elif any(_may_get(other, ledger) for other in earlier):
            unlisted.append(ledger.id)
        elif _may_get(recipient, ledger):
            told.append(heads[ledger.id])
        else:
            unlisted.append(ledger.id)
            if names := store.list_applications(ledger.id, query):  # days would tell when there were requests
                applications.update(names)
                withheld.add(ledger.home)
    return LedgerList(
        tuple(told),
        has_more=len(ids) > len(page),
        withheld=tuple(sorted(withheld)),
        withheld_applications=tuple(sorted(applications)),
        unlisted=tuple(unlisted),
        receipts=tuple(receipts),
        last=max(page, default=after),
        gaps=tuple(gaps),
    )


def _may_get(recipient: Recipient, ledger: Ledger) -> bool:
    return (recipient.site, recipient.jurisdiction) == ledger.home or recipient.may_get(ledger.origins, "load")
