"""Keeps readers away from a copy of labelled samples that was written for a narrower residency.

The learning worker rewrites that copy when a data set's residency changes, but it may be busy, or not running yet.
A file beside the copy therefore has a line for each residency whose restricted samples may be in it.

Without restrictions there is no file. Release 0.4 left an empty one, but so can a power cut. An empty or damaged file
therefore keeps all readers away until the worker has checked the copy, which it does at its start.
"""

import logging
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from agent.drivers.system.state_files import read_state_file, remove_file, replace_file, sync_path
from agent.foundation.errors import Corruption
from agent.logic.training.trainer_messages import AttemptFailed
from agent.wire.internal.collected_data import LABELLED
from agent.wire.residency_matching import stays_within

MARKS = f"{LABELLED}.residency"
OUTDATED = "the dataset's residency has changed, and its samples are not sorted out yet"
REWRITE = "restart the agent while the dataset has `collect`, which writes the file anew"

_log = logging.getLogger("atoll.learning")


def read_marks(copy: Path) -> set[tuple[str, ...]] | None:
    """Return the residencies for which ``copy`` may have been written; None if the file is empty.

    Raises:
        Corruption: it is damaged or cannot be read.
    """
    if copy.name != LABELLED:
        return set()
    marks = read_state_file(copy.with_name(MARKS), _decode, REWRITE)
    if marks is None:
        return set()
    return marks or None


def _decode(content: bytes) -> set[tuple[str, ...]]:
    *lines, rest = content.decode().split("\n")
    if rest or not all(line and line.isprintable() for line in lines):
        raise ValueError("not lines of names")
    return {tuple(line.split(",")) for line in lines}


def add_marks(copy: Path, residencies: set[tuple[str, ...]]) -> bool:
    """Mark a copy before it is written. Return whether it may also have samples of other residencies."""
    try:
        before = read_marks(copy)
    except Corruption as error:
        _log.error("the residency of labelled samples is unknown, so they are sorted out again: %s", error.what)
        return True
    if before is None:
        return True
    if residencies - before:
        write_marks(copy, before | residencies)
    return bool(before - residencies)


def write_marks(copy: Path, residencies: set[tuple[str, ...]]) -> None:
    """Replace the marks durably. The copy is synced first, or a power cut could bring back samples without a mark."""
    for path in (*copy.glob("*"), copy, copy.parent):
        with suppress(FileNotFoundError):
            sync_path(path)
    if residencies:
        lines = "".join(",".join(residency) + "\n" for residency in sorted(residencies))
        replace_file(copy.with_name(MARKS), lines.encode())
    else:
        remove_file(copy.with_name(MARKS))


def is_outdated(copy: Path, residency: Sequence[str]) -> bool:
    """Whether ``copy`` may have samples that ``residency`` does not protect."""
    try:
        marks = read_marks(copy)
    except Corruption as error:
        _log.error("%s", error)
        return True
    return marks is None or not all(stays_within(residency, mark, ()) for mark in marks)


def require_current(copy: Path, residency: Sequence[str]) -> None:
    """Raise ``AttemptFailed`` if ``copy`` is outdated."""
    if is_outdated(copy, residency):
        raise AttemptFailed(OUTDATED, mend="try again; if it lasts, see atoll doctor", summary=OUTDATED)
