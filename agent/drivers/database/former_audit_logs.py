"""Keeps the audit logs that a site has signed with its former keys, as exports in its identity folder and backups.

A chain has one signer, so a site that is recovered with new keys cannot continue the old one. All functions block.
"""

import json
import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from datetime import UTC, datetime
from itertools import chain, islice
from pathlib import Path
from typing import Final

from agent.drivers.database.audit_archive import PAGE_ROWS
from agent.drivers.database.audit_segments import Row, as_json
from agent.drivers.database.sqlite_files import open_copy
from agent.drivers.system.keystore import Certificates
from agent.drivers.system.state_files import move_into_place, open_replacement
from agent.foundation.errors import Corruption, Malformed
from agent.foundation.ids import short
from agent.logic.audit.export_verification import RECEIPTS_MAX, first_line, read_rows
from agent.logic.audit.hash_chain import decoded
from agent.wire.messagepack_codec import pack

FOLDER: Final = "former-audit-logs"


def list_logs(identity_dir: Path) -> list[Path]:
    """Return the files, the oldest identity's first."""
    return sorted((identity_dir / FOLDER).glob("*.jsonl"))


def keep_log(database_copy: Path, owner: Certificates, identity_dir: Path) -> None:
    """Export the entries up to the first damage, unless an export of the same chain has them already."""
    with closing(open_copy(database_copy)) as database:
        rows = _read_intact(database)
        if (first := next(rows, None)) is None:
            return
        folder = identity_dir / FOLDER
        folder.mkdir(0o700, exist_ok=True)
        draft = folder / ".draft"
        with open_replacement(draft) as file:
            file.write(f"{_describe(database, owner)}\n".encode())
            for row in chain([first], rows):
                file.write(f"{json.dumps(as_json(row))}\n".encode())
    began = datetime.fromtimestamp(decoded(first).at_ms / 1000, UTC)
    path = folder / f"{began:%Y%m%d-%H%M%S}-{short(owner.identity.site)}-{decoded(first).sequence}.jsonl"
    if path.exists() and _count_entries(path) >= _count_entries(draft):
        draft.unlink()
    else:
        move_into_place(draft, path)


def read_pages(identity_dir: Path) -> Iterator[list[Row]]:
    """Yield the rows of all files, and each row once. Raises ``Corruption``."""
    last_rows: dict[str, Row] = {}
    for path in list_logs(identity_dir):
        try:
            yield from _read_new_pages(path, last_rows)
        except (Malformed, OSError, UnicodeDecodeError) as error:
            mend = "move it out of that directory; reports then lack its entries"
            raise Corruption(f"the former audit log {path} cannot be read", why=str(error), mend=mend) from None


def _read_new_pages(path: Path, last_rows: dict[str, Row]) -> Iterator[list[Row]]:
    """Old entries leave the database, so a later export of a chain has another name, and overlaps the earlier."""
    owner = path.stem.rpartition("-")[0].rpartition("-")[2]
    rows = _read_file(path)
    if owner in last_rows and last_rows[owner] not in rows:  # the search skips the overlap
        rows = _read_file(path)
    while page := list(islice(rows, PAGE_ROWS)):
        last_rows[owner] = page[-1]
        yield page


def _read_file(path: Path) -> Iterator[Row]:
    with path.open(encoding="utf-8") as file:
        file.readline()
        yield from read_rows(file)


def _count_entries(path: Path) -> int:
    with path.open("rb") as file:
        return sum(1 for _ in file) - 1


def _read_intact(database: sqlite3.Connection) -> Iterator[Row]:
    with suppress(sqlite3.DatabaseError, UnicodeDecodeError, Corruption):
        for sequence, entry, digest in database.execute("SELECT sequence, entry, hash FROM audit ORDER BY sequence"):
            row = {"sequence": sequence, "entry": entry, "hash": digest}
            decoded(row)
            yield row


def _describe(database: sqlite3.Connection, owner: Certificates) -> str:
    receipts = []
    with suppress(sqlite3.DatabaseError, UnicodeDecodeError):
        query = "SELECT receipt, passport FROM receipts JOIN peers ON witness = site LIMIT ?"
        for receipt, passport in database.execute(query, [RECEIPTS_MAX]):
            receipts.append(as_json({"receipt": receipt, "passport": passport}))
    proof = as_json({"site": owner.identity.site.hex(), "root": owner.root, "passport": pack(owner.passport)})
    return first_line(owner.identity.claims.cluster, {**proof, "receipts": receipts})
