"""Makes the report that other sites get about the columns that a job's code has read.

The code runs in the process that tells which columns it has read. So that process gives only numbers of columns. Their
names and kinds are from the time before the code ran, and the code cannot put text of its own into a report.
"""

from collections.abc import Sequence
from dataclasses import replace
from hashlib import sha256

from agent.bundles.code_bundle import Words
from agent.training.egress_policy import GUARDED, EgressPolicy
from agent.training.trainer_messages import UseReply
from agent.wire.data_report import COLUMNS_MAX, ColumnInfo, DataReport

DROPPED_MAX = 4
"""Code that copies the table and names more columns than this lists its features, and not what it leaves out."""


def data_report(
    columns: Sequence[ColumnInfo],
    use: UseReply,
    words: Words | None,
    policy: EgressPolicy = GUARDED,
) -> DataReport:
    """Return what may leave the site.

    Args:
        columns: all columns of the data.
        use: the trainer's answer, which is not trusted.
        words: those of the job's own code; None for a recipe, which reads only columns that the job names.
        policy: says which names and warnings may leave.
    """
    source, by_name = words and words.casefold(), set(use.by_name)
    places = [*dict.fromkeys(at for at in use.read if at < len(columns))]
    # Each look at the source takes time, and a table may have thousands of columns.
    looked_up = {*places[:COLUMNS_MAX], *[at for at in places if at in by_name][:COLUMNS_MAX]}
    names = (columns[at].name for at in looked_up)
    named = {name for name in names if source is None or source.has_string(name)}
    told = policy.told_names(columns, named)
    read: list[ColumnInfo] = []
    unnamed: list[int] = []
    for at in places:
        one = columns[at]
        is_in_source = source is None or one.name in named
        name = one.name if one.name in told else f"number {at + 1}"
        if not is_in_source and at not in by_name:
            unnamed.append(len(read))
        caveat = "" if policy.has_noise else one.caveat  # one cell causes it
        read.append(ColumnInfo(name, one.kind, caveat, is_named=is_in_source and at in by_name))
    if use.is_copied and len(read) - len(unnamed) > min(DROPPED_MAX, len(unnamed)):
        for at in unnamed:
            read[at] = replace(read[at], seems_unused=True)
    if rest := read[COLUMNS_MAX:]:
        digest = sha256(repr([(one.name, one.kind) for one in rest]).encode()).hexdigest()[:16]
        caveat = next((one.caveat for one in rest if one.caveat), "")
        read[COLUMNS_MAX:] = [ColumnInfo(f"{len(rest)} more, digest {digest}", "several", caveat)]
    return DataReport(tuple(read), use.gpu)
