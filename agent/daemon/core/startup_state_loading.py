"""Loads the durable state at start, before the first packet is sent.

The boot epoch is raised and committed first, because nonces, sequences and proposer names contain
it and must never repeat.
"""

import json
import logging
from collections import defaultdict
from collections.abc import Callable, Container, Iterable
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, TypeVar

from agent.config.field_validators import split_host_port
from agent.daemon.core.store_queries import read_meta, read_rows
from agent.daemon.core.witness_record_state import AWAITED_KEY, await_witnesses
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.database.store import Store
from agent.drivers.database.store_opening import FINDING
from agent.drivers.system.clock import wall, wall_s
from agent.foundation.database_write_requests import Delete, Put, Write
from agent.foundation.errors import AtollError, Malformed
from agent.foundation.ids import BOOT_EPOCH_JUMP, Digest, JobId, SiteId
from agent.logic.audit.gaps import GAPS_KEY, Gap, read_gaps, store_gaps
from agent.logic.catalog.history import TABLE as FORMER
from agent.logic.catalog.own_versions import OWN_VERSION_KEY, OwnVersion
from agent.logic.catalog.rollout import FAILED_COUNTS_KEY, OBSERVATION_KEY, RolloutState
from agent.logic.catalog.rollout_checks import NO_COUNTS, RequestCounts
from agent.logic.catalog.rollout_observation import NO_OBSERVATION, Observation
from agent.logic.federation.job_state_machine import Restored
from agent.logic.federation.record_losses import RecordLoss
from agent.logic.federation.rounds.participant import COUNTS_KEY, DATA_KEY, WORK_KEY, Update, UpdateWork
from agent.logic.federation.standby import RECOVERY_KEY, RecoveryState
from agent.logic.federation.state import tombstone
from agent.logic.federation.state.history import read_back
from agent.logic.federation.state.job_register_transitions import Contributions, JobValue
from agent.logic.federation.state.sum_memory import SUM_KEY, StoredSums
from agent.logic.membership.coordinates import Coordinate
from agent.logic.site.code_permission import APPROVED_KEY, REFUSED_KEY
from agent.logic.site.jobs import TERMS_KEY
from agent.logic.site.mesh.duplicate_identities import COPIED, DUPLICATE, MEND
from agent.logic.site.model_load_overrides import ModelOverride
from agent.logic.site.models.interim_versions import LAST_SERVED_KEY
from agent.logic.site.models.spare_files import SPARE_KEY
from agent.logic.site.restored_state import (
    COORDINATE_KEY,
    LOST_AT_KEY,
    PLAIN_JOBS_KEY,
    VOTING_BARRED_KEY,
    StoredState,
    lost_at,
)
from agent.logic.site.upgrade import MEMORY_KEY as UPGRADE_KEY
from agent.logic.training.ledger_rows import FORMER_KEY, LOSS_KEY
from agent.wire.catalog_documents import RANGES_MAX, Document, Job, Key, ModelVersion, Stamp
from agent.wire.data_report import DataReport
from agent.wire.documents.kinds import BODIES
from agent.wire.membership_records import CertificateChain, FailedCheck, Signed, Stage
from agent.wire.mesh_calls import Introduction, MetricCounts, UpdateParts
from agent.wire.messagepack_codec import unpack

Row = dict[str, Any]
T = TypeVar("T")
USAGE_EPOCH = "usage_epoch"
"""The last boot epoch of a release that keeps usage."""
USAGE_SINCE = "usage_since"
"""The Unix time at which such a release has last followed an older one."""
BOOT_EPOCH = "boot_epoch"
JOIN_SEEDS = "token_seeds"
PAGE_SESSIONS = "page"
"""The web UI's sessions while the agent restarts. A recovery drops them, also in a program without the web UI."""
RESTORED = "restored"
"""Reason for barring an identity from voting, as stored in the row ``VOTING_BARRED_KEY``."""

CUT_BYTES_MAX = 64 * RANGES_MAX
"""Largest blob that lists an update's parts: 34 bytes for each."""

_log = logging.getLogger("atoll.daemon")


async def raise_boot_epoch(store: Store, me: SiteId, *, has_joined_again: bool = False, used: int = 0) -> int:
    """Store and return a boot epoch that was never used before; below 2**32.

    If the database was damaged, the same transaction bars ``me`` from voting, because its
    promises may be lost. A new identity in the same folder may vote. ``has_joined_again``: the site replaces one of its
    name. ``used``: an epoch that a damaged database may have lost.
    """
    last = int(await read_meta(store, BOOT_EPOCH) or 0)
    jump = BOOT_EPOCH_JUMP + max(0, used - last) if store.findings else 1
    writes: list[Write] = [Put("meta", {"key": BOOT_EPOCH, "value": last + jump})]
    if store.findings:
        writes.append(Put("meta", {"key": VOTING_BARRED_KEY, "value": f"{me.hex()} {wall():%Y-%m-%d}"}))
        writes.append(Put("meta", {"key": LOSS_KEY, "value": last + jump}))
        writes.append(await_witnesses(0))
        writes.append(RecordLoss(0.0, wall_s()).row())
        writes.append(Delete("meta", (FINDING,)))
    if store.findings or (has_joined_again and not last):
        writes += [lost_at(wall_s()), store_gaps([Gap(0.0, wall_s())])]
    writes += await _note_usage_epoch(store, last + jump)
    await store.commit(writes)
    return last + jump


async def _note_usage_epoch(store: Store, epoch: int) -> list[Write]:
    """An older release raises only the boot epoch, which shows that it has run."""
    writes: list[Write] = [Put("meta", {"key": USAGE_EPOCH, "value": epoch})]
    if await read_meta(store, USAGE_EPOCH) != await read_meta(store, BOOT_EPOCH):
        writes.append(Put("meta", {"key": USAGE_SINCE, "value": int(wall_s())}))
    return writes


async def mark_restored(
    store: Store, me: SiteId, made_at: float, used: int = 0, *, former: SiteId | None = None
) -> None:
    """Make the database of a backup safe to run, though others rely on what this site has told them since.

    ``me`` is barred from voting, and its boot epoch gets beyond any that was used, also by an earlier restoration
    of the same backup: no site starts once a second. Tokens for new sites are deleted, as they may have been used.
    The site waits for its witnesses, its ledgers are in doubt, and earlier jobs with secure sums get nothing more.

    Args:
        store: of the backup.
        me: the site that will run with it.
        made_at: when the backup was made, Unix time.
        used: the last boot epoch on this machine, which the restoration of an older backup may have made higher.
        former: the site of the backup, if ``me`` is a new identity.
    """
    since_s = max(0, int(wall_s() - made_at))
    epoch = max(int(await read_meta(store, BOOT_EPOCH) or 0) + since_s, used) + BOOT_EPOCH_JUMP
    tokens = await store.read(lambda database: [row["id"] for row in database["tokens"].rows])
    barred = f"{me.hex()} {wall():%Y-%m-%d} {RESTORED}"
    # The backup may be of a site that was still waiting itself.
    awaited = await read_meta(store, AWAITED_KEY)
    gaps = read_gaps(await read_meta(store, GAPS_KEY))
    continued = [Put("meta", {"key": FORMER_KEY, "value": former})] if former and former != me else []
    await store.commit(
        [
            Put("meta", {"key": BOOT_EPOCH, "value": epoch}),
            Put("meta", {"key": VOTING_BARRED_KEY, "value": barred}),
            Put("meta", {"key": LOSS_KEY, "value": epoch}),
            lost_at(wall_s()),
            RecordLoss(made_at, wall_s()).row(),
            store_gaps([*gaps, Gap(made_at, wall_s())]),
            await_witnesses(made_at if awaited is None else float(awaited)),
            *continued,
            *await _note_usage_epoch(store, epoch),
            *(Delete("tokens", (token,)) for token in tokens),
        ]
    )


async def barred_because(store: Store, me: SiteId) -> str:
    """Why ``me`` must not vote in registers that it has not rejoined; empty if it may."""
    stored = str(await read_meta(store, VOTING_BARRED_KEY) or "")
    barred, day, why, *_ = (*stored.split(" "), "", "", "")
    if barred != me.hex():
        return ""
    if why == COPIED:
        return (
            f"{DUPLICATE}: on {day} another process was found to use this site's key; this"
            " one does not know how the other has voted, so it votes in no training job;"
            f" {MEND}"
        )
    if why == RESTORED:
        return (
            "this site does not vote in training jobs until it has fetched their state from other sites: it was"
            f" restored from a backup on {day}, and the backup does not know how it has voted since"
        )
    return (
        "this site does not vote in training jobs until it has fetched their state from other sites: its database was"
        f" damaged and quarantined on {day}, and with it the record of its votes"
    )


async def _lost_s(store: Store) -> float:
    """Return ``StoredState.lost_s``.

    Earlier releases stored only the day of the loss, so the end of that day is used.
    """
    if (known := await read_meta(store, LOST_AT_KEY)) is not None:
        return float(known)
    if (barred := await read_meta(store, VOTING_BARRED_KEY)) is None:
        return 0.0
    day = datetime.fromisoformat(str(barred).split(" ")[1]).replace(tzinfo=UTC)
    return min((day + timedelta(days=1)).timestamp(), wall_s())


async def read_plain_jobs(store: Store, documents: Iterable[Document], datasets: Container[str]) -> frozenset[JobId]:
    """Return ``StoredState.plain_jobs``. The first start that finds no such row writes it, so no later job gets in."""
    known = await read_meta(store, PLAIN_JOBS_KEY)
    if known is None:
        bodies = _decoded(documents, lambda document: BODIES.unpack(document.body))
        known = " ".join(body.id for body in bodies if isinstance(body, Job) and body.dataset in datasets)
        await store.commit([Put("meta", {"key": PLAIN_JOBS_KEY, "value": known})])
    return frozenset(map(JobId, str(known).split()))


async def token_seeds(store: Store) -> tuple[tuple[str, int], ...]:
    """Addresses (host, mesh port) from the join token, stored by ``atoll join``."""
    text = str(await read_meta(store, JOIN_SEEDS) or "")
    pairs = (split_host_port(part) for part in text.split())
    return tuple(pair for pair in pairs if pair is not None)


async def restore(store: Store, blobs: BlobStore, me: SiteId, datasets: Container[str] = ()) -> StoredState:
    """Load all durable state; rows that do not decode are logged and left out. ``datasets``: those of the site."""
    tables = ("peers", "documents", "jobs", "register", "updates", "models", "overrides", tombstone.TABLE)
    rows = {name: await read_rows(store, f"SELECT * FROM {name}") for name in tables}  # noqa: S608 - constants
    # Leave out who was counted: for many jobs that is more data than everything else.
    rows["rounds"] = await read_rows(store, "SELECT job, round, contributions FROM rounds")
    rows["counts"] = await read_rows(store, "SELECT * FROM meta WHERE key LIKE ?", f"{COUNTS_KEY}%")
    rows["reports"] = await read_rows(store, "SELECT * FROM meta WHERE key LIKE ?", f"{DATA_KEY}%")
    rows["work"] = await read_rows(store, "SELECT * FROM meta WHERE key LIKE ?", f"{WORK_KEY}%")
    rows["sums"] = await read_rows(store, "SELECT * FROM meta WHERE key LIKE ?", f"{SUM_KEY}%")
    rows["recovery"] = await read_rows(store, "SELECT * FROM meta WHERE key LIKE ?", f"{RECOVERY_KEY}%")
    rows["terms"] = await read_rows(store, "SELECT * FROM meta WHERE key LIKE ?", f"{TERMS_KEY}%")
    rows["own"] = await read_rows(store, "SELECT * FROM meta WHERE key LIKE ?", f"{OWN_VERSION_KEY}%")
    rows["served"] = await read_rows(store, "SELECT * FROM meta WHERE key LIKE ?", f"{LAST_SERVED_KEY}%")
    rows["spare"] = await read_rows(store, "SELECT * FROM meta WHERE key LIKE ?", f"{SPARE_KEY}%")
    rows["rollouts"] = await read_rows(
        store,
        "SELECT *, (SELECT value FROM meta WHERE key = ? || model) AS counts,"
        " (SELECT value FROM meta WHERE key = ? || model) AS observation FROM rollouts",
        FAILED_COUNTS_KEY,
        OBSERVATION_KEY,
    )
    peers = _decoded(
        rows["peers"],
        lambda row: Introduction(unpack(CertificateChain, row["passport"]), Signed(row["record"], row["signature"])),
    )
    documents = _decoded(rows["documents"], lambda row: unpack(Document, row["document"]))
    held = frozenset(blobs.list())
    return StoredState(
        peers=tuple(peers),
        documents=tuple(documents),
        history=await _history(store),
        jobs=_jobs(rows, blobs, held),
        tombstones=dict(_decoded(rows[tombstone.TABLE], tombstone.read)),
        crashes={row["key"]: row["crashes"] for row in rows["models"]},
        overrides=tuple(map(_override, rows["overrides"])),
        rollouts=dict(_decoded(rows["rollouts"], _rollout_state)),
        own_versions=tuple(_decoded(rows["own"], lambda row: unpack(OwnVersion, row["value"]))),
        last_served=tuple(_decoded(rows["served"], lambda row: unpack(ModelVersion, row["value"]))),
        blobs=held,
        spare_files=frozenset(Digest(row["value"]) for row in rows["spare"] if isinstance(row["value"], bytes)),
        parts=frozenset(blobs.list_partial()),
        coordinate=await _coordinate(store),
        upgrade=bytes(await read_meta(store, UPGRADE_KEY) or b""),
        barred_because=await barred_because(store, me),
        awaits_witnesses=await read_meta(store, AWAITED_KEY) is not None,
        lost_s=await _lost_s(store),
        plain_jobs=await read_plain_jobs(store, documents, datasets),
        approved_code=await read_decided_code(store, APPROVED_KEY),
        refused_code=frozenset(await read_decided_code(store, REFUSED_KEY)),
    )


def _override(row: Row) -> ModelOverride:
    return ModelOverride(row["name"], row["version"], bool(row["is_served"]), row["who"], row["at_s"])


def _rollout_state(row: Row) -> tuple[str, tuple[bytes, RolloutState]]:
    counts = unpack(RequestCounts, row["counts"]) if row["counts"] else NO_COUNTS
    observation = unpack(Observation, row["observation"]) if row["observation"] else NO_OBSERVATION
    try:
        state = RolloutState(Stage(row["stage"]), FailedCheck(row["gate"]), row["reason"], counts, observation)
    except ValueError as error:
        raise Malformed(f"rollout of {row['model']}", why=str(error)) from None
    return row["model"], (row["rollout"], state)


async def _history(store: Store) -> tuple[tuple[Key, int, Stamp], ...]:
    query = f"SELECT kind, name, slot, wall_ms, count FROM {FORMER}"  # noqa: S608 - constant
    rows = await read_rows(store, query)
    return tuple((Key(row["kind"], row["name"]), row["slot"], Stamp(row["wall_ms"], row["count"])) for row in rows)


async def read_decided_code(store: Store, key: str) -> dict[Digest, float]:
    """Return the Unix time of each approval or revocation; ``key`` is ``APPROVED_KEY`` or ``REFUSED_KEY``."""
    rows = await read_rows(store, "SELECT key, value FROM meta WHERE key LIKE ?", f"{key}%")
    return {Digest(bytes.fromhex(row["key"].removeprefix(key))): float(row["value"]) for row in rows}


async def _coordinate(store: Store) -> bytes:
    value = await read_meta(store, COORDINATE_KEY)
    # Ignore an invalid one; a site without a coordinate finds one in a minute.
    is_place = isinstance(value, bytes) and Coordinate.unpack(value) is not None
    return bytes(value) if is_place else b""


def _jobs(rows: dict[str, list[Row]], blobs: BlobStore, held: frozenset[Digest]) -> dict[JobId, Restored]:
    values = {row["job"]: row["value"] for row in rows["jobs"] if row["value"] is not None}
    registers = {row["job"]: row for row in rows["register"]}
    updates = {row["job"]: row for row in rows["updates"] if row["state"] == "open"}
    counts = {row["key"].removeprefix(COUNTS_KEY): row["value"] for row in rows["counts"]}
    reports = {row["key"].removeprefix(DATA_KEY): row["value"] for row in rows["reports"]}
    work = {row["key"].removeprefix(WORK_KEY): row["value"] for row in rows["work"]}
    sums = {row["key"].removeprefix(SUM_KEY): row["value"] for row in rows["sums"]}
    recovery = dict(_decoded(rows["recovery"], _recovery))
    firsts = {job.id: job for job in _decoded(rows["terms"], lambda row: unpack(Job, row["value"]))}
    rounds: defaultdict[str, dict[int, Digest]] = defaultdict(dict)
    for row in rows["rounds"]:
        if row["contributions"] in held:
            rounds[row["job"]][row["round"]] = Digest(row["contributions"])
    found: dict[JobId, Restored] = {}
    for name in sorted({*values, *registers, *updates, *firsts, *recovery}):
        value = _decoded([values[name]] if name in values else [], _value)
        last = value[0] if value else None
        counted = read_back(rounds.get(name, {}), last, partial(_read_contributions, name, blobs))
        register, update = registers.get(name), updates.get(name)
        found[JobId(name)] = Restored(
            last,
            {key: register[key] for key in register if key != "row_hash"} if register else None,
            None if update is None else _update(update, blobs, counts.get(name), reports.get(name), work.get(name)),
            counted,
            sums=next(iter(_decoded([sums[name]] if name in sums else [], _sums)), None),
            first=firsts.get(JobId(name)),
            recovery=recovery.get(name),
        )
    return found


def _value(data: bytes) -> JobValue:
    return unpack(JobValue, data)


def _recovery(row: Row) -> tuple[str, RecoveryState]:
    return row["key"].removeprefix(RECOVERY_KEY), unpack(RecoveryState, row["value"])


def _sums(data: bytes) -> StoredSums:
    return unpack(StoredSums, data)


def read_small_blob(digest: Digest, blobs: BlobStore) -> bytes:
    """Read a whole blob into memory, checking each chunk."""
    chunks = range(len(blobs.manifest(digest).chunks))
    return b"".join(blobs.read_chunk(digest, index) for index in chunks)


def _read_contributions(job: str, blobs: BlobStore, digest: Digest) -> Contributions | None:
    try:
        return unpack(Contributions, read_small_blob(digest, blobs))
    except AtollError as error:
        _log.warning("a round of %s is fetched again: %s", job, error)
        return None


def _update(row: Row, blobs: BlobStore, packed: bytes | None, report: bytes | None, work: bytes | None) -> Update:
    metrics = tuple((str(name), float(value)) for name, value in json.loads(row["metrics"]))
    counts = _decoded([packed] if packed else [], partial(unpack, MetricCounts))
    trained_on = next(iter(_decoded([work] if work else [], partial(unpack, UpdateWork))), UpdateWork())
    digest = Digest(row["digest"])
    parts = _parts(digest, blobs) if blobs.is_held(digest) else ()
    return Update(
        row["round"],
        Digest(row["base"]),
        digest,
        row["samples"],
        metrics,
        parts,
        next(iter(counts), None),
        next(iter(_decoded([report] if report else [], partial(unpack, DataReport))), None),
        trained_on.spans,
        trained_on.work,
    )


def _parts(digest: Digest, blobs: BlobStore) -> tuple[Digest, ...]:
    """The parts of an update that is divided; its blob then holds an ``UpdateParts`` and not parameters."""
    try:
        if blobs.size(digest) > CUT_BYTES_MAX:
            return ()
        return unpack(UpdateParts, read_small_blob(digest, blobs)).parts
    except AtollError:
        return ()


def _decoded(rows: Iterable[Any], decode: Callable[[Any], T]) -> list[T]:
    found: list[T] = []
    for row in rows:
        try:
            found.append(decode(row))
        except AtollError as error:
            _log.warning("a stored row cannot be read and is left out: %s", error)
    return found
