"""Reads a data set in the sandbox, as a trainer would, and writes the site's sums for its statistics.

Started with ``python -m``, it reads a packed ``SumsRequest`` from its input, and writes one of ``FROM_SUMS``.
No cell is among the sums, and no name of a class, because the request lists the classes.
"""

import os
import re
import secrets
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from hashlib import sha256
from itertools import chain, starmap
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray

from agent.drivers.datasets.data_format_detection import LABEL, LABELS, Format, format_of, paths_read
from agent.features.privacy.logic.data_statistics.buckets import BUCKET, edges
from agent.features.privacy.logic.data_statistics.request import NO_CLASSES, StatisticsRequest, parse_request
from agent.features.privacy.logic.data_statistics.sums import CELL_ROWS_MIN, UNCLEAR, VALUE_MAX, packed_moments
from agent.features.privacy.logic.data_statistics.worker_messages import FROM_SUMS, SumsFailed, SumsRequest
from agent.foundation.errors import AtollError, Refused
from agent.logic.bundles.cell_values import MISSING, TRUTH
from agent.logic.bundles.column_kinds import CLASSES, DATES, EMPTY, NUMBERS, TEXT, column_name
from agent.logic.bundles.error_summary import summary_of
from agent.logic.training.column_lists import ALL
from agent.logic.training.egress_policy import EgressPolicy
from agent.logic.training.trainer_messages import LocalData
from agent.wire.data_minimum import NO_MINIMUM, Minimum
from agent.wire.data_report import ColumnInfo
from agent.wire.messagepack_codec import unpack
from agent.wire.statistics_messages import COLUMN_CHARS_MAX, DESCRIBED_COLUMNS_MAX, ColumnSums, DataSums
from agent.workers.data.column_table import ColumnTable, ColumnUnclear
from agent.workers.data.label_encoding import LabelEncoder
from agent.workers.data.local_data import read_local_data
from agent.workers.data.persons import is_enough
from agent.workers.sandbox.library_aborts import report_aborts_with
from agent.workers.sandbox.sandbox import confine

HISTOGRAMS_MAX = 64
"""Columns whose buckets are sent: those of a million rows take up to 50 kB each, and a message has 4 MiB."""
NICENESS = 10
"""As a trainer's."""
DECIMAL_COMMA = re.compile(r",(?!\d{3}$)")
"""Before three digits, it may separate thousands."""
EXCEL_1970, DAY_S = 25_569, 86_400
WITH_NAMES = (Format.SQLITE, Format.PARQUET, Format.JSON)
"""Files whose names of columns are no cells, unless they were converted from a file without a header."""


class Unsuitable(Refused):
    """The data cannot be described; other sites may see the text."""

    def __init__(self, what: str) -> None:
        """``what`` names no file and no cell."""
        super().__init__(what)
        self.summary = what


def main() -> None:
    """Answer the request in the standard input."""
    os.nice(NICENESS)
    torch.set_num_threads(1)
    given = unpack(SumsRequest, sys.stdin.buffer.read())
    report_aborts_with(_write_error)
    try:
        if not (path := Path(given.data.path)).exists():
            raise Unsuitable("the file or directory of its dataset is missing")
        confine(read=paths_read(path), memory_bytes=given.memory_bytes or None)
        found = sums_of(given.data, given.allowed, parse_request(given.request))
    except (AtollError, OSError, MemoryError) as error:
        _write_error(error)
    else:
        sys.stdout.buffer.write(FROM_SUMS.pack(found))


def _write_error(error: Exception) -> None:
    sys.stdout.buffer.write(FROM_SUMS.pack(SumsFailed(str(error)[:1000], summary_of(error))))
    sys.stdout.buffer.flush()


def sums_of(data: LocalData, allowed: Collection[str], request: StatisticsRequest) -> DataSums:
    """Return the sums of all rows, also of those held out, for the columns that are asked for and ``allowed``.

    Where persons are named, one row of each is counted. So every rule about few rows, at whichever site it is
    applied, holds for persons.

    Raises:
        AtollError: the data cannot be read or are too few. Only the error's summary may leave the site.
    """
    allowed_names = set(map(column_name, allowed))
    requested_names = set(map(column_name, request.columns))

    def is_wanted(name: str) -> bool:
        return all(ALL in names or name in names for names in (allowed_names, requested_names))

    path = Path(data.path)
    classes = {name: listed for name, listed in request.listed_classes().items() if is_wanted(name)}
    is_cell_by_cell = bool(request.epsilon) and not path.is_dir()
    if is_cell_by_cell:
        types = {name: "text" for name in requested_names if is_wanted(name) and name not in classes}
    else:
        types = _types_to_read(request, is_wanted)
    tables, minimum = _counted_tables(_table_reader(path, request, classes, types), data, request)
    rows = _checked_rows(tables, minimum)
    infos = tables[0].infos
    wanted = [info for info in infos if is_wanted(info.name)]
    if len(wanted) > DESCRIBED_COLUMNS_MAX:
        raise Unsuitable(f"it has more than {DESCRIBED_COLUMNS_MAX:,} columns; ask for some by name")
    if minimum != NO_MINIMUM and not request.epsilon:  # with noise, no cell may decide which columns leave
        wanted = [info for info in wanted if _has_enough_values(tables, info, classes.get(info.name, ()), minimum)]
    form = format_of(path)
    policy = EgressPolicy(is_guarded=data.has_floor or bool(request.epsilon) or request.sites_min > 1)
    told = policy.told_names(infos, {*allowed_names, *requested_names, *classes}, are_all_allowed=True)
    has_sure_names = path.is_dir() or (form in WITH_NAMES and not policy.is_guarded)
    columns: list[ColumnSums] = []
    for at, info in enumerate(wanted):
        if form is Format.IDX and info.name == LABEL:
            column = _numbered_labels(tables, classes.get(LABEL))
        elif is_cell_by_cell and info.name not in classes:
            column = _as_requested(tables, info.name, request)
        else:
            column = _column(tables, info.name, info.kind, len(classes.get(info.name, ())))
        if not (has_sure_names or info.name in told) or len(info.name) > COLUMN_CHARS_MAX:
            column = replace(column, name=f"number {at + 1}")
        columns.append(column)
    return DataSums(rows, tuple(_limit_histograms(columns)), is_by_person=bool(minimum.persons))


def _types_to_read(request: StatisticsRequest, is_wanted: Callable[[str], bool]) -> dict[str, str]:
    # With int64, a single empty cell would make the column unclear, which would reveal that cell.
    return {
        name: "float64" if type_ == "int64" else type_
        for name, type_ in request.types.items()
        if is_wanted(column_name(name))
    }


def _table_reader(
    path: Path, request: StatisticsRequest, classes: Mapping[str, Sequence[str]], types: Mapping[str, str]
) -> Callable[[LocalData], Sequence[ColumnTable]]:
    declared = {LABEL: [], LABELS: [], **classes} if path.is_dir() else classes
    return partial(
        read_local_data,
        classes={name: [*listed, *NO_CLASSES] for name, listed in declared.items()},
        types=types,
        group_column=request.group_column,
        is_lenient=bool(request.epsilon),
        is_by_person=bool(request.group_column),
        keeps_persons=False,  # the order of the rows decides which of a person's is counted, and must never change
    )


def _limit_histograms(columns: Sequence[ColumnSums]) -> Iterator[ColumnSums]:
    """Yield the columns, without the buckets of any histogram after the first ``HISTOGRAMS_MAX``.

    Buckets of columns with few values are always sent, because they show whether the mean would reveal a small count.
    """
    histograms = 0
    for column in columns:
        is_histogram = len(column.buckets) > CELL_ROWS_MIN * BUCKET.size
        histograms += is_histogram
        yield replace(column, buckets=b"") if is_histogram and histograms > HISTOGRAMS_MAX else column


def _checked_rows(tables: Sequence[ColumnTable], minimum: Minimum) -> int:
    if (rows := sum(table.count for table in tables)) < CELL_ROWS_MIN:
        raise Unsuitable(f"its dataset has fewer than {CELL_ROWS_MIN} {'persons' if minimum.persons else 'rows'}")
    persons = [*tables[0].persons, *tables[1].persons]
    if not is_enough(minimum, range(rows), persons):
        raise Unsuitable("its dataset is smaller than its privacy.rows_min or privacy.persons_min")
    return rows


def _counted_tables(
    read: Callable[[LocalData], Sequence[ColumnTable]], data: LocalData, request: StatisticsRequest
) -> tuple[Sequence[ColumnTable], Minimum]:
    """Return the rows that count, and their minimum. Unless persons are demanded, the data need not name any."""
    needs_persons, of_rows = data.minimum.persons or request.group_column, Minimum(data.minimum.rows)
    tables = read(data)
    if not needs_persons and not any(any(table.persons) for table in tables):
        return tables, of_rows
    minimum = replace(data.minimum, persons=max(data.minimum.persons, CELL_ROWS_MIN))
    return _one_row_of_each_person(tables, is_random=bool(request.epsilon)), minimum


def _one_row_of_each_person(tables: Sequence[ColumnTable], *, is_random: bool) -> list[ColumnTable]:
    """Exact answers always count the same rows, or the difference of two would be a person's values."""
    places: dict[str, list[tuple[int, int]]] = {}
    for number, table in enumerate(tables):
        for row, person in enumerate(table.persons):
            if person:
                places.setdefault(person, []).append((number, row))
    chosen: list[list[int]] = [[] for _ in tables]
    for person, own in places.items():
        fixed = int.from_bytes(sha256(person.encode(errors="replace")).digest())
        number, row = secrets.choice(own) if is_random else own[fixed % len(own)]
        chosen[number].append(row)
    taken = []
    for table, rows in zip(tables, chosen, strict=True):
        taken.append(table.take(rows))
        taken[-1].persons = [table.persons[row] for row in rows]
    return taken


def _has_enough_values(tables: Sequence[ColumnTable], info: ColumnInfo, classes: Sequence[str], least: Minimum) -> bool:
    """Whether enough rows and persons have a value in a column whose values would be described."""
    with suppress(ColumnUnclear):
        if info.kind in (NUMBERS, DATES, CLASSES):
            cells = _joined(tables, info.name)
            has_value = cells != len(classes) if info.kind == CLASSES else np.isfinite(cells)
            return is_enough(least, np.flatnonzero(has_value).tolist(), [*tables[0].persons, *tables[1].persons])
    return True


def _column(tables: Sequence[ColumnTable], name: str, kind: str, listed: int) -> ColumnSums:
    """``listed``: number of classes, which are followed by ``NO_CLASSES``. Images and boxes are only counted."""
    try:
        if kind in (NUMBERS, DATES, EMPTY):
            return _numbers(name, kind, _joined(tables, name))
        if kind == CLASSES:
            counts = np.bincount(_joined(tables, name), minlength=listed + 1).tolist()
            return ColumnSums(name, kind, counts[listed], tuple(counts[:listed]))
        if kind == TEXT:
            return ColumnSums(name, kind, sum(map(_is_missing, _cells(tables, name))))
    except ColumnUnclear:
        return ColumnSums(name, UNCLEAR)  # the error's text contains a cell
    return ColumnSums(name, kind)


def _as_requested(tables: Sequence[ColumnTable], name: str, request: StatisticsRequest) -> ColumnSums:
    """Read a column in the way that the request says, for sums with noise.

    Noise hides a row only if no cell decides the column's kind, or how other cells are read.
    """
    if name not in map(column_name, request.ranges):
        return _column(tables, name, TEXT, 0)
    wanted = {column_name(key): dtype for key, dtype in request.types.items()}.get(name, "")
    kind = DATES if wanted.endswith("date") else NUMBERS
    values = np.array([_value(str(cell), wanted) for cell in _cells(tables, name)])
    return replace(_numbers(name, kind, values), kind=kind)


def _value(cell: str, wanted: str) -> float:
    """Return a number, or an ISO date in days since 1970; NaN for any other cell. ``wanted``: the column's type."""
    word = cell.strip().lower()
    with suppress(ValueError):
        if wanted != "date":
            number = float(DECIMAL_COMMA.sub(".", str(TRUTH.get(word, word))))
            return number - EXCEL_1970 * (wanted == "excel_date")
    with suppress(ValueError, OverflowError):
        if wanted.endswith("date"):
            moment = datetime.fromisoformat(cell.strip())
            return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() / DAY_S
    return np.nan


def _numbered_labels(tables: Sequence[ColumnTable], names: Sequence[str] | None) -> ColumnSums:
    """IDX files have numbers as labels, which the reader keeps whatever the classes are."""
    labels = _joined(tables, LABEL)
    if names is None:
        return _numbers(LABEL, NUMBERS, labels)
    encoder, counts = LabelEncoder(LABEL, [*names, *NO_CLASSES]), [0] * (len(names) + 2)
    for label, rows in enumerate(np.bincount(labels).tolist()):
        counts[encoder.number(str(label))] += rows
    return ColumnSums(LABEL, CLASSES, 0, tuple(counts[: len(names)]))


def _numbers(name: str, kind: str, cells: NDArray[np.generic]) -> ColumnSums:
    values = cells.astype(np.float64)
    values = values[np.abs(values) < VALUE_MAX]
    missing = len(cells) - len(values)
    if not len(values):
        return ColumnSums(name, EMPTY, missing)
    # Distances are measured from one of the values, so that equal values have no deviation at all.
    shifted = values - values[0]
    scatter = float(np.square(shifted - shifted.mean()).sum())
    total, squares = packed_moments(len(values), float(values[0] + shifted.mean()), scatter)
    # As float32, 36.6 is a little less than that, and so must be the edge of its bucket.
    lower = np.asarray(edges(kind), np.float32 if cells.dtype == np.float32 else np.float64)
    numbers, counts = np.unique(lower.searchsorted(values, "right") - 1, return_counts=True)
    buckets = b"".join(starmap(BUCKET.pack, zip(numbers.tolist(), counts.tolist(), strict=True)))
    return ColumnSums(name, kind, missing, (), total, squares, buckets)


def _joined(tables: Sequence[ColumnTable], name: str) -> NDArray[np.int64]:
    return np.concatenate([np.asarray(table[name]) for table in tables])


def _cells(tables: Sequence[ColumnTable], name: str) -> Iterator[object]:
    return chain.from_iterable(table[name] for table in tables)


def _is_missing(cell: object) -> bool:
    return isinstance(cell, str) and cell.strip().lower() in MISSING


if __name__ == "__main__":
    main()
