"""Makes the report that other sites get about the columns that a job's code has read.

The code runs in the process that tells which columns it has read. So that process gives only numbers of columns. Their
names and kinds are from the time before the code ran, and the code cannot put text of its own into a report.
"""

from collections.abc import Sequence
from dataclasses import replace
from hashlib import sha256

from agent.logic.bundles.code_bundle import Words
from agent.logic.bundles.column_kinds import DATES, EMPTY, NUMBERS
from agent.logic.bundles.notation import Notation
from agent.logic.training.egress_policy import GUARDED, EgressPolicy
from agent.logic.training.trainer_messages import UseReply
from agent.wire.data_report import COLUMNS_MAX, ColumnInfo, DataReport

LOOKED_UP_MAX = 2000
"""As many columns as an exported model can name."""
DROPPED_MAX = 4
"""Code that copies the table and names more columns than this lists its features, and not what it leaves out."""


def data_report(
    columns: Sequence[ColumnInfo], use: UseReply, words: Words | None, policy: EgressPolicy = GUARDED
) -> DataReport:
    """Return what may leave the site.

    Args:
        columns: all columns of the data.
        use: the trainer's answer, which is not trusted.
        words: those of the job's own code; None for a recipe, which reads only columns that the job names.
        policy: says which names and warnings may leave.
    """
    by_name = set(use.by_name)
    places = [*dict.fromkeys(at for at in use.read if at < len(columns))]
    told = told_columns(columns, use, words, policy)
    read: list[ColumnInfo] = []
    unnamed: list[int] = []
    for at in places:
        one = told[at]
        if not one.is_named and at not in by_name:
            unnamed.append(len(read))
        read.append(replace(one, is_named=one.is_named and at in by_name))
    if use.is_copied and len(read) - len(unnamed) > min(DROPPED_MAX, len(unnamed)):
        for at in unnamed:
            read[at] = replace(read[at], seems_unused=True)
    if rest := read[COLUMNS_MAX:]:
        digest = sha256(repr([(info.name, info.kind) for info in rest]).encode()).hexdigest()[:16]
        caveat = next((info.caveat for info in rest if info.caveat), "")
        read[COLUMNS_MAX:] = [ColumnInfo(f"{len(rest)} more, digest {digest}", "several", caveat)]
    if policy.has_privacy:
        return DataReport(tuple(read), use.gpu)
    return DataReport(tuple(read), use.gpu, skipped_percent=use.skipped_percent, cut_percent=use.cut_percent)


def told_columns(
    columns: Sequence[ColumnInfo], use: UseReply, words: Words | None, policy: EgressPolicy
) -> tuple[ColumnInfo, ...]:
    """Return all columns as other sites may know them, with ``is_named`` set if the source contains the name.

    The arguments are the same as for ``data_report``.
    """
    source = words and words.casefold()
    # Each look at the source takes time, and a table may have thousands of columns.
    places = (use.read, use.by_name, range(len(columns)))
    looked_up = {at for some in places for at in some[:LOOKED_UP_MAX] if at < len(columns)}
    names = (columns[at].name for at in looked_up)
    named = {name for name in names if source is None or source.has_string(name)}
    told = policy.told_names(columns, named)
    return tuple(
        ColumnInfo(
            column.name if column.name in told else f"number {at + 1}",
            column.kind,
            "" if policy.has_noise else column.caveat,  # a single cell can cause a caveat
            is_named=source is None or column.name in named,
            notation=_told_notation(column, policy),
        )
        for at, column in enumerate(columns)
    )


def _told_notation(column: ColumnInfo, policy: EgressPolicy) -> int:
    """A single cell can show a notation, and points between thousands tell that some value is that large.

    Whether times have zones is told like the column's kind, unless the job has noise.
    """
    if not (policy.has_noise or policy.has_secure_sum) or column.notation & Notation.STATED:
        return column.notation
    zones = 0 if policy.has_noise else column.notation & Notation.ZONES
    of_job = column.notation & Notation.REFUSES_ROUNDING  # it depends on no cell
    return int(Notation.UNKNOWN | zones | of_job) if column.kind in (NUMBERS, DATES, EMPTY) else 0
