"""Reads the data for a job, and keeps track of the columns that its code reads and of whether it uses its GPU."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from hashlib import sha256
from math import ceil

import torch

from agent.logic.bundles.cell_values import OTHERS
from agent.logic.bundles.code_bundle import CodeBundle, words
from agent.logic.bundles.column_kinds import (
    DAMAGED_FILES,
    ROWS_CHANGED,
    GpuState,
    caveat_warnings,
    column_name,
    gpu_warning,
)
from agent.logic.training.trainer_messages import COLUMNS_KNOWN_MAX, LocalData, UseReply
from agent.wire.data_report import NAME_CHARS_MAX, ColumnInfo
from agent.workers.data.column_table import ColumnTable
from agent.workers.data.job_rows import read_rows, write_rows
from agent.workers.data.local_data import read_local_data
from agent.workers.data.persons import require_minimum

DIGEST_CHARS = 8
SKIPPED_SHOWN = 20
"""Damaged files that are named; the others are counted."""


def read_for_job(
    data: LocalData,
    bundle: CodeBundle,
    *,
    is_recipe: bool,
    advanced: Callable[[float], object] = lambda _: None,
    is_lenient: bool = False,
    is_by_person: bool = False,
    row_files: Sequence[int] = (),
) -> tuple[ColumnTable, ColumnTable]:
    """As ``read_local_data``, with what the job says about the data.

    With ``is_lenient``, a cell that does not fit counts as missing, or makes its row void if the column has classes but
    none for missing values. An error would tell a job with ``epsilon`` exactly whether a row has such a cell. For
    ``row_files``, see ``PrepareRequest``.
    """
    classes = {class_list.column: class_list.names for class_list in bundle.classes}
    closed = {name: some for name, some in classes.items() if is_lenient and some and OTHERS not in some}
    classes |= {name: (*classes[name], OTHERS) for name in closed}
    source = words(bundle).casefold()
    # Code that opens the files of a mixed folder itself gets all of them.
    names_paths = source.has_string("path")
    wants_paths = names_paths and not any(map(source.has_string, ("image", "text")))
    rows = read_rows(data, row_files)
    tables = read_local_data(
        data,
        classes,
        bundle.time_column,
        types=dict(bundle.types),
        group_column=bundle.group_column,
        wants_paths=wants_paths,
        may_want_paths=names_paths,
        is_for_recipe=is_recipe,
        is_lenient=is_lenient,
        is_by_person=is_by_person or data.holds_out_persons,
        advanced=advanced,
        rows=rows,
        wants_samples=not wants_paths or "dataset" in source,
    )
    for table in tables[:1] if is_lenient else tables:  # with epsilon, no exact metrics leave
        require_minimum(data.minimum, table)
    if is_by_person:
        rows.count_added_persons([*tables[0].persons, *tables[1].persons])
    write_rows(rows, row_files)
    tables[0].rows_change, tables[0].new_rows = rows.change, rows.added if data.cycle else 0
    if rows.change:
        print(f"warning: this site {ROWS_CHANGED[rows.change]}")  # noqa: T201 - into the job's log
    for table in tables:
        table.is_by_person = is_by_person
        _merge_others(table, closed)
    for line in skipped_files(tables[0]):
        print(f"warning: {line}")  # noqa: T201 - into the job's log
    return tables


def _merge_others(table: ColumnTable, classes: Mapping[str, Sequence[str]]) -> None:
    """Give cells that are in none of the job's ``classes`` the class of missing values, or else void their rows."""
    for name, names in classes.items():
        column = table.stored.get(column_name(name))
        # With boxes, each row has a tensor of classes.
        parts = [column] if isinstance(column, torch.Tensor) else column if isinstance(column, list) else []
        rows: list[int] = []
        for at, cells in enumerate(parts):
            if isinstance(cells, torch.Tensor) and (found := cells == len(names)).any():
                cells[found] = names.index("") if "" in names else 0
                rows += found.nonzero()[:, 0].tolist() if cells is column else [at] * int(found.sum())
        if rows:
            table.unlisted_cells[name] = len(rows)
            table.void_rows |= frozenset(() if "" in names else rows)
            effect = "count as missing" if "" in names else "leave their rows without effect"
            print(f"warning: cells of {name!r} that are none of the job's classes {effect}")  # noqa: T201 - into the job's log
    table.reads.clear()


def skipped_files(table: ColumnTable) -> list[str]:
    """Name the damaged files of a folder, or the lines and cells of a table that do not fit; for this site only."""
    lines = [f"left out {skipped}" for skipped in table.skipped[:SKIPPED_SHOWN]]
    more = len(table.skipped) - len(lines)
    what = "damaged files" if any(info.caveat == DAMAGED_FILES for info in table.infos) else "lines or cells"
    return [*lines, f"left out {more} more {what}"] if more else lines


class DataUse:
    """What a job's code has read of its tables; it does not keep their cells in memory."""

    def __init__(self, tables: Sequence[ColumnTable] = ()) -> None:
        """``tables``: the rows to train on and those held out; none without data."""
        self._infos = tables[0].infos[:COLUMNS_KNOWN_MAX] if tables else ()
        self._reads = [table.reads for table in tables]
        self.rows = tables[0].rows_change if tables else ""
        self._logged: set[str] = set()

    @property
    def columns(self) -> tuple[ColumnInfo, ...]:
        """All columns, with names that fit into a message."""
        return tuple(replace(info, name=_shortened(info.name)) for info in self._infos)

    def reply(self, *, has_gpu: bool) -> UseReply:
        """Return the use so far, and print new warnings into the job's log.

        ``has_gpu`` says that the site gave the trainer a GPU.
        """
        numbers = {info.name: at for at, info in enumerate(self._infos)}
        reads = [pair for watch in self._reads for pair in watch.items() if pair[0] in numbers]
        read = tuple(dict.fromkeys(numbers[name] for name, _ in reads))
        gpu = _gpu_state() if has_gpu else ""
        warnings = [*caveat_warnings(self._infos[at] for at in read)]
        for warning in [*warnings, f"this site {gpu_warning(gpu)}"] if gpu_warning(gpu) else warnings:
            if warning not in self._logged:
                self._logged.add(warning)
                print(f"warning: {warning}")  # noqa: T201 - into the job's log
        by_name = sorted({numbers[name] for name, is_by_name in reads if is_by_name})
        is_copied = any(watch.is_copied for watch in self._reads)
        skipped = self._percent_of_rows(sum(watch.skipped_rows for watch in self._reads))
        cut = self._percent_of_rows(sum(watch.cut_rows for watch in self._reads))
        return UseReply(read, tuple(by_name), gpu, is_copied, skipped, cut)

    def _percent_of_rows(self, count: int) -> int:
        """Round up, so that a single row shows."""
        rows = sum(watch.reported_rows for watch in self._reads)
        return min(100, max(0, ceil(100 * count / rows))) if rows else 0


def _gpu_state() -> GpuState:
    if not torch.cuda.is_available():
        return "unavailable" if torch.backends.cuda.is_built() else "no cuda"  # type: ignore[no-untyped-call]
    return "used" if torch.cuda.memory_stats().get("allocation.all.allocated") else "unused"


def _shortened(name: str) -> str:
    if len(name) <= NAME_CHARS_MAX:
        return name
    digest = sha256(name.encode()).hexdigest()[:DIGEST_CHARS]
    return f"{name[: NAME_CHARS_MAX - DIGEST_CHARS - 1]}~{digest}"
