"""Keeps a second copy of the trust log and of the documents that forbid something, such as policies.

A site that loses rows of its database would otherwise allow everything until another site has sent them again. While
the database is sound, it alone counts.
"""

import asyncio
import hashlib
import logging
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

import msgpack

from agent.drivers.database.sqlite_utils_light_import import Database
from agent.drivers.database.store import Store
from agent.drivers.system.keystore import SiteKeys
from agent.drivers.system.state_files import read_state_file, replace_file
from agent.foundation.database_write_requests import Put, Write
from agent.foundation.frozen_struct import Struct
from agent.foundation.state_entries import StateFile
from agent.wire.catalog_documents import Document, Stamp
from agent.wire.documents.kinds import KINDS
from agent.wire.messagepack_codec import unpack

_MEND_WITHOUT_DATABASE: Final = (
    "the database is damaged too, so restore a backup; or delete this file, and the site runs without its policies and"
    " revocations until another site or `atoll apply` has brought them"
)
_CHECKSUM_BYTES: Final = 32
_RESTRICTING: Final = [kind.name for kind in KINDS.values() if kind.effect in ("restricts", "grants")]
"""A token or key is revoked by a later document of the kind that has granted it."""
_ROW_KINDS: Final = (*_RESTRICTING, *(f"orphan {name}" for name in _RESTRICTING))

_log = logging.getLogger("atoll.daemon")


class Restrictions(Struct):
    """Rows of the tables ``trust`` and ``documents``."""

    cluster: bytes
    trust: list[dict[str, Any]]
    documents: list[dict[str, Any]]


class RestrictionsCopy:
    """Commits the site's rows, and keeps the copy equal to the database."""

    def __init__(self, state_dir: Path, store: Store, cluster: bytes) -> None:
        """Nothing is written before ``refresh`` or ``commit``."""
        self._path = state_dir / StateFile.RESTRICTIONS
        self._store = store
        self._cluster = cluster
        self._is_behind = False

    async def commit(self, writes: Sequence[Write]) -> None:
        """As ``Store.commit``. Call it once at a time."""
        await self._store.commit(writes)
        if self._is_behind or any(_is_copied(write) for write in writes):
            await self.refresh()

    async def refresh(self) -> None:
        """Write the copy. If the disk refuses, the next commit tries again."""
        restrictions = await _read_database(self._store, self._cluster)
        content = msgpack.packb(asdict(restrictions))
        try:
            await asyncio.to_thread(replace_file, self._path, hashlib.sha256(content).digest() + content)
        except OSError as error:
            if not self._is_behind:
                _log.error("the second copy of policies and revocations cannot be written: %s", error)
            self._is_behind = True
        else:
            self._is_behind = False


def read_copy(
    state_dir: Path, mend: str = "restart the agent, which writes it again from its database"
) -> Restrictions | None:
    """Return None if the site has never written a copy, and raise ``Corruption`` if it is damaged. Blocks."""
    return read_state_file(state_dir / StateFile.RESTRICTIONS, _decode, mend)


def mark_missing_database(path: Path, cluster: bytes) -> None:
    """Put an empty file, which counts as damaged, where the copy proves that there was a database. Blocks."""
    if path.exists():
        return
    copy = read_copy(path.parent, _MEND_WITHOUT_DATABASE)
    if copy is not None and copy.cluster == cluster:
        replace_file(path, b"")


async def apply_restrictions(state_dir: Path, store: Store, keys: SiteKeys) -> None:
    """Add to a rescued or restored database what it lacks of the copy; raise ``Corruption`` if that is damaged."""
    copy = await asyncio.to_thread(read_copy, state_dir, _MEND_WITHOUT_DATABASE)
    if copy is None or copy.cluster != keys.cluster:
        return
    stored = await _read_database(store, keys.cluster)
    await store.commit([*_find_lost_trust(copy, stored), *_find_lost_documents(copy, stored)])


def _find_lost_trust(copy: Restrictions, stored: Restrictions) -> list[Write]:
    known = {row["entry"] for row in stored.trust}
    numbers = {row["height"] for row in stored.trust}
    writes: list[Write] = []
    for row in copy.trust:
        if row["entry"] in known:
            continue
        number = row["height"]
        if number in numbers:  # as in ``TrustLog``, a second entry of a height gets a negative number
            number = min(0, *numbers) - 1
        numbers.add(number)
        writes.append(Put("trust", {"height": number, "entry": row["entry"]}))
    return writes


def _find_lost_documents(copy: Restrictions, stored: Restrictions) -> list[Write]:
    stamps = {(row["kind"], row["name"]): _read_stamp(row) for row in stored.documents}
    writes: list[Write] = []
    for row in copy.documents:
        known = stamps.get((row["kind"], row["name"]))
        if known is None or known < _read_stamp(row):
            writes.append(Put("documents", row))
    return writes


def _read_stamp(row: dict[str, Any]) -> Stamp:
    return unpack(Document, row["document"]).stamp


async def _read_database(store: Store, cluster: bytes) -> Restrictions:
    def read(database: Database) -> Restrictions:
        trust = list(database.query("SELECT height, entry FROM trust"))
        documents: list[dict[str, Any]] = []
        for kind in _ROW_KINDS:
            documents += database.query("SELECT kind, name, document FROM documents WHERE kind = ?", [kind])
        return Restrictions(cluster, trust, documents)

    return await store.read(read)


def _is_copied(write: Write) -> bool:
    if write.table != "documents":
        return write.table == "trust"
    if isinstance(write, Put):
        return write.row["kind"] in _ROW_KINDS
    return write.key[0] in _ROW_KINDS


def _decode(data: bytes) -> Restrictions:
    content = data[_CHECKSUM_BYTES:]
    if hashlib.sha256(content).digest() != data[:_CHECKSUM_BYTES]:
        raise ValueError("wrong checksum")
    return Restrictions(**msgpack.unpackb(content))
