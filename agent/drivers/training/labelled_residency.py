"""Keeps readers away from a copy of labelled samples that was written for a narrower residency.

The learning worker rewrites that copy when a data set's residency changes, but it may be busy, or not running yet.
A file beside the copy therefore has a line for each residency whose restricted samples may be in it.
"""

from collections.abc import Sequence
from pathlib import Path

from agent.training.trainer_messages import AttemptFailed
from agent.wire.internal.learning_messages import LABELLED
from agent.wire.residency_matching import stays_within

MARKS = f"{LABELLED}.residency"
OUTDATED = "the data set's residency has changed, and its samples are not sorted out yet"


def read_marks(copy: Path) -> set[tuple[str, ...]]:
    """Return the residencies for which ``copy`` may have been written."""
    try:
        lines = copy.with_name(MARKS).read_text(errors="replace").splitlines() if copy.name == LABELLED else []
    except FileNotFoundError:
        lines = []
    return {tuple(line.split(",")) for line in lines}


def write_marks(copy: Path, residencies: set[tuple[str, ...]]) -> None:
    """Replace the marks in one step."""
    if residencies != read_marks(copy):
        draft = copy.with_name(f"{MARKS}.new")
        draft.write_text("".join(",".join(residency) + "\n" for residency in sorted(residencies)))
        draft.replace(copy.with_name(MARKS))


def is_outdated(copy: Path, residency: Sequence[str]) -> bool:
    """Whether ``copy`` may have samples that ``residency`` does not protect."""
    try:
        return not all(stays_within(residency, mark, ()) for mark in read_marks(copy))
    except OSError:
        return True


def require_current(copy: Path, residency: Sequence[str]) -> None:
    """Raise ``AttemptFailed`` if ``copy`` is outdated."""
    if is_outdated(copy, residency):
        raise AttemptFailed(OUTDATED, mend="try again; if it lasts, see atoll status", summary=OUTDATED)
