"""The files of the audit log's archive. Each is an export of consecutive entries, compressed with gzip.

A file's name says what it has, so that a reader opens only those that it needs. All functions block.
"""

import gzip
import json
import re
import zlib
from base64 import b64encode
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from agent.drivers.system.directory_fsync_and_listing import synced
from agent.drivers.system.state_files import move_into_place, open_replacement
from agent.foundation.database_write_requests import Scalar
from agent.foundation.errors import Corruption, Malformed
from agent.foundation.ids import SiteId, short
from agent.logic.audit.hash_chain import decoded

Row = Mapping[str, Scalar]

INTERRUPTED: Final = "interrupted"
"""The folder for segments that the site's present log does not continue, as after a damaged database."""
_NAME: Final = re.compile(r"([0-9a-f]+)-(\d+)-(\d+)-(\d+)-([0-9a-f]{16})\.jsonl\.gz")


class Segment(NamedTuple):
    """One file."""

    owner: str
    """The short id of the site that has signed it."""
    first: int
    last: int
    newest_ms: int
    """The latest time of any of its entries."""
    end: str
    """See ``mark_of``; of its last entry."""
    path: Path


def mark_of(row: Row) -> str:
    """Return the beginning of an entry's hash, which tells it from one with the same number in another log."""
    digest = row["hash"]
    return (digest if isinstance(digest, bytes) else b"").hex()[:16].ljust(16, "0")


def as_json(row: Row) -> Row:
    """Return a row as an export has it."""
    return {key: b64encode(value).decode() if isinstance(value, bytes) else value for key, value in row.items()}


def list_segments(folder: Path) -> list[Segment]:
    """Return all of them, also the interrupted ones, by their owners and numbers."""
    return sorted(
        Segment(name[1], int(name[2]), int(name[3]), int(name[4]), name[5], path)
        for path in (*folder.glob("*.gz"), *folder.glob(f"{INTERRUPTED}/*.gz"))
        if (name := _NAME.fullmatch(path.name))
    )


def write_segment(folder: Path, owner: SiteId, first_line: str, rows: Sequence[Row]) -> Segment:
    """Write the rows durably, damaged ones as they are. Raises ``OSError``."""
    newest_ms = 0
    for row in rows:
        with suppress(Corruption):
            newest_ms = max(newest_ms, decoded(row).at_ms)
    first, last, end = int(str(rows[0]["sequence"])), int(str(rows[-1]["sequence"])), mark_of(rows[-1])
    path = folder / f"{short(owner)}-{first:012}-{last:012}-{newest_ms}-{end}.jsonl.gz"
    _make_folder(folder)
    with open_replacement(path, draft=folder / ".draft") as file, gzip.open(file, "wt", encoding="utf-8") as text:
        text.write(f"{first_line}\n")
        text.writelines(f"{json.dumps(as_json(row))}\n" for row in rows)
    return Segment(short(owner), first, last, newest_ms, end, path)


def read_segment(segment: Segment) -> list[Row]:
    """Return its rows. Raises ``Corruption``, and ``FileNotFoundError`` if it was deleted."""
    from agent.logic.audit.export_verification import read_rows  # noqa: PLC0415 - loaded on first use

    try:
        with gzip.open(segment.path, "rt", encoding="utf-8") as text:
            rows: list[Row] = [*read_rows(islice(text, 1, None))]
        if not rows or rows[-1]["sequence"] != segment.last:
            raise Malformed(f"it does not end with entry {segment.last}")  # noqa: TRY301 - as any other damage
    except FileNotFoundError:
        raise
    except (Malformed, OSError, EOFError, zlib.error, UnicodeDecodeError) as error:
        mend = "replace it with that of a backup, or move it away and restart the agent; the log then lacks its entries"
        raise Corruption(f"{segment.path} of the audit log cannot be read", why=str(error), mend=mend) from None
    return rows


def set_aside(segment: Segment, owner: SiteId, stored: Sequence[Row]) -> None:
    """Move it among the interrupted ones, without the rows that are still ``stored``, or reports would count both."""
    _make_folder(folder := segment.path.parent / INTERRUPTED)
    with suppress(Corruption):
        marks, rows = {*map(mark_of, stored)}, read_segment(segment) if stored else []
        if 0 < len(rest := [row for row in rows if mark_of(row) not in marks]) < len(rows):
            with gzip.open(segment.path, "rt", encoding="utf-8") as text:
                write_segment(folder, owner, text.readline().rstrip(), rest)
            segment.path.unlink()
            return
    move_into_place(segment.path, folder / segment.path.name)


def restore_segments(unpacked: Path, folder: Path) -> None:
    """Move a backup's segments into the archive. They were read back, so they also replace damaged ones."""
    for segment in list_segments(unpacked):
        path = folder / segment.path.relative_to(unpacked)
        _make_folder(folder)
        _make_folder(path.parent)
        move_into_place(segment.path, path)


def select_newest(segments: Sequence[Segment], bytes_max: int) -> Iterator[Segment]:
    """Yield the newest segments that fit together. Each log among them has no gap up to its end."""
    left_bytes, cut_logs = bytes_max, set[tuple[str, Path]]()
    latest: dict[tuple[str, Path], int] = {}
    for segment in segments:
        log = segment.owner, segment.path.parent
        latest[log] = max(latest.get(log, 0), segment.newest_ms)
    for segment in sorted(
        segments, key=lambda segment: (latest[segment.owner, segment.path.parent], segment.last), reverse=True
    ):
        log = segment.owner, segment.path.parent
        with suppress(FileNotFoundError):
            size_bytes = segment.path.stat().st_size
            if log in cut_logs or size_bytes > left_bytes:
                cut_logs.add(log)
            else:
                left_bytes -= size_bytes
                yield segment


def _make_folder(folder: Path) -> None:
    if not folder.exists():
        folder.mkdir(0o700)
        synced(folder.parent)
