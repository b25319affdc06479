"""Adds the rows of a site's former databases to the database of its new identity."""

from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Final

from agent.daemon.core.startup_state_loading import BOOT_EPOCH, JOIN_SEEDS, PAGE_SESSIONS, USAGE_EPOCH
from agent.daemon.core.store_queries import read_meta, read_rows
from agent.daemon.core.witness_record_state import STATE_KEY as NOTE_STATE
from agent.drivers.database.audit_log import JOURNALED
from agent.drivers.database.store import Store
from agent.drivers.database.store_opening import FINDING
from agent.drivers.database.store_schema import TABLES
from agent.drivers.system.clock import wall, wall_s
from agent.features.backups.cli.recovery.sources import Source, choose_secret
from agent.features.backups.daemon.dormant import MEMORY_KEY as BACKUPS_KEY
from agent.foundation.database_write_requests import Put, Write
from agent.foundation.errors import AtollError
from agent.logic.audit.gaps import GAPS_KEY, Gap, intersect, read_gaps
from agent.logic.federation.standby import RECOVERY_KEY
from agent.logic.federation.state.sum_memory import SUM_KEY
from agent.logic.identity.expired_certificate_instructions import may_keep_state
from agent.logic.identity.trust_log import TrustLog
from agent.logic.site.code_permission import APPROVED_KEY, REFUSED_KEY
from agent.logic.site.mesh.state_sync import TRUST_DOUBTED
from agent.logic.site.upgrade import MEMORY_KEY as UPGRADE_KEY
from agent.logic.training.ledger_rows import ACCOUNT_KEY, CORRECTION, RECOVERED
from agent.wire.catalog_documents import Document, ModelVersion
from agent.wire.documents.kinds import BODIES
from agent.wire.messagepack_codec import unpack

Row = dict[str, Any]

OF_THE_SITE: Final = ("application_tokens", "overrides", "once_keys", "tombstones", "witnessed")
OF_THE_FLEET: Final = ("documents", "former_documents", "jobs", "rounds", "rollouts")
OF_THE_MESH: Final = ("peers", "trust")
OF_THE_FORMER_MACHINE: Final = ("register", "updates", "tokens", "audit", "receipts", "models")
"""Votes, updates and signatures hold only for the former keys, and the new machine may run a model that crashed."""

_META_OF_THE_FORMER_MACHINE: Final = frozenset(
    {BOOT_EPOCH, USAGE_EPOCH, JOIN_SEEDS, JOURNALED, FINDING, TRUST_DOUBTED, UPGRADE_KEY, PAGE_SESSIONS}
)


@asynccontextmanager
async def opened(path: Path) -> AsyncIterator[Store]:
    """Open the database until the block ends."""
    store = await Store.open(path)
    try:
        yield store
    finally:
        await store.close()


async def add_mesh(path: Path, sources: Iterable[Source], cluster: bytes) -> None:
    """Add whom the sources trust, and where they have called."""
    async with opened(path) as store:
        log = TrustLog.salvaged(cluster, await _read_trust(store))
        for source in sources:
            async with opened(source.database) as former:
                writes = await _find_missing(store, former, "peers")
                for entry in TrustLog.salvaged(cluster, await _read_trust(former)).entries():
                    with suppress(AtollError):  # the fleet has removed its signer since
                        writes += log.append(entry)
                seeds = await read_meta(store, JOIN_SEEDS) or await read_meta(former, JOIN_SEEDS) or ""
                await store.commit([*writes, Put("meta", {"key": JOIN_SEEDS, "value": seeds})])


async def add_state(store: Store, sources: Sequence[Source], *, has_fleet: bool) -> None:
    """Add everything else. Of two rows with one key, that of the source listed first wins."""
    decided = set(_META_OF_THE_FORMER_MACHINE)
    for source in sources:
        # The fleet forgets in the end that it has removed a model or a job, and would take it again.
        is_outdated = has_fleet and source.owner is not None and not may_keep_state(source.owner.identity, wall())
        async with opened(source.database) as former:
            for table in OF_THE_SITE if is_outdated else (*OF_THE_SITE, *OF_THE_FLEET):
                if table != "overrides" or source is sources[0]:  # a row that only a backup has was deleted
                    await store.commit(await _find_missing(store, former, table))
            rows = await _read(former, "meta")
        summed_up = _list_summed_up(await _read(store, "meta"), rows)
        rows = [row for row in rows if _subject(row["key"]) not in decided and not row["key"].startswith(summed_up)]
        if source.read_secret() != choose_secret(sources):
            rows = [row for row in rows if row["key"] != NOTE_STATE]
        # Further backups continue those of the oldest database, since this one has its rows again.
        decided.update(_subject(row["key"]) for row in rows if row["key"] != BACKUPS_KEY)
        await store.commit([Put("meta", row) for row in rows if not row["key"].startswith((SUM_KEY, RECOVERY_KEY))])


async def find_audit_gaps(sources: Sequence[Source]) -> list[Gap]:
    """Return the periods that the audit log of no source covers."""
    now = wall_s()
    gaps = [Gap(0.0, now)]
    for source in sources:
        async with opened(source.database) as store:
            lacked = read_gaps(await read_meta(store, GAPS_KEY))
            is_newly_damaged = source.is_damaged and (not lacked or await read_meta(store, FINDING) is not None)
        if source.origin:
            lacked.append(Gap(source.made_at, now))
        if source.owner is not None and not is_newly_damaged:  # a log is kept only with its signer's certificate
            gaps = intersect(gaps, lacked)
    return gaps


async def read_versions(source: Source) -> list[ModelVersion]:
    """Return the model versions in a source's catalog."""
    async with opened(source.database) as store:
        rows = await read_rows(store, "SELECT document FROM documents WHERE kind = 'model'")
    return [BODIES.unpack(unpack(Document, row["document"]).body) for row in rows]


def _list_summed_up(later: Sequence[Row], earlier: Sequence[Row]) -> tuple[str, ...]:
    """Return how the keys begin of those ledgers whose earlier accounts a later database has got back as one sum."""
    return tuple(
        row["key"].removesuffix(account)
        for row in later
        for account in (RECOVERED, CORRECTION)
        if row["key"].startswith(ACCOUNT_KEY) and row["key"].endswith(account) and row not in earlier
    )


def _subject(key: str) -> str:
    """The approval and the revocation of some code are two rows, of which only the later may stay."""
    return APPROVED_KEY + key.removeprefix(REFUSED_KEY) if key.startswith(REFUSED_KEY) else key


async def _find_missing(store: Store, former: Store, table: str) -> list[Write]:
    columns = TABLES[table].key
    present = {tuple(row[column] for column in columns): row for row in await _read(store, table)}
    writes: list[Write] = []
    for row in await _read(former, table):
        known = present.get(tuple(row[column] for column in columns))
        if known is None or (table == "documents" and _is_newer(row, known)):
            writes.append(Put(table, row))
    return writes


def _is_newer(row: Row, known: Row) -> bool:
    return unpack(Document, row["document"]).stamp > unpack(Document, known["document"]).stamp


async def _read_trust(store: Store) -> list[tuple[int, bytes]]:
    return [(row["height"], row["entry"]) for row in await _read(store, "trust")]


async def _read(store: Store, table: str) -> list[Row]:
    return await read_rows(store, f"SELECT {', '.join(TABLES[table].columns)} FROM {table}")  # noqa: S608 - constants
