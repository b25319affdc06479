"""Adds made-up readings with the served version's alarms to the rows that a job trains on.

The tables of the data set stay as they are, so these readings are neither counted nor held out.
"""

import math
from collections.abc import Mapping, Sequence
from itertools import cycle, islice
from typing import Any, Final

import orjson
import torch

from agent.foundation.errors import AtollError
from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.bundles.column_kinds import EMPTY, TEXT, column_name
from agent.wire.internal.collected_data import TaughtAlarm
from agent.workers.data.column_table import ColumnTable, Stored, rows_of
from agent.workers.data.column_type_inference import columns_of
from agent.workers.data.json_lines import cells_of_objects

SHARE_OF_ALARM: Final = 0.02
"""Of the real rows. An alarm of a fixed number of rows would be lost in a large table."""
SHARE_MAX: Final = 0.25
"""Of all alarms together."""


def read_alarms(content: bytes) -> list[TaughtAlarm]:
    """Decode ``PrepareRequest.alarms``."""
    return [TaughtAlarm(**alarm) for alarm in orjson.loads(content)["alarms"]] if content else []


def with_alarms(table: ColumnTable, alarms: Sequence[TaughtAlarm], bundle: CodeBundle) -> ColumnTable:
    """Return the table with the made-up readings at its end; the table itself if none fits the job."""
    if not (rows := _choose_rows(table, alarms, bundle)):
        return table
    columns = {name: _extend(table, name, [row.get(name) for row in rows], bundle) for name in table.stored}
    extended = ColumnTable(columns, table.count + len(rows), table.infos)
    extended.is_training, extended.reads, extended.texts_used = True, table.reads, table.texts_used
    print(f"learning {len(rows)} made-up readings with the served version's alarms too")  # noqa: T201 - into the job's log
    return extended


def _choose_rows(table: ColumnTable, alarms: Sequence[TaughtAlarm], bundle: CodeBundle) -> list[Mapping[str, Any]]:
    """Leave out the alarms of a class that the job does not know, and give the others their share."""
    if not alarms:
        return []
    column = alarms[0].label_column
    labels = {row[column] for alarm in alarms for row in alarm.rows}
    known = {label for label in labels if _is_known(table, column, label, bundle)}
    usable = [rows for alarm in alarms if (rows := [row for row in alarm.rows if row[column] in known])]
    room = math.ceil(SHARE_MAX * table.count)
    chosen: list[Mapping[str, Any]] = []
    for rows in usable[:room]:
        count = min(max(len(rows), round(SHARE_OF_ALARM * table.count)), max(1, room // len(usable)))
        chosen += islice(cycle(rows), count)
    return chosen


def _is_known(table: ColumnTable, column: str, label: str, bundle: CodeBundle) -> bool:
    """Whether the job lists a class, or else real rows have it."""
    if (cells := _convert(table, column, [label], bundle)) is None:
        return False
    real = table.stored[column]
    is_listed = any(column_name(listed.column) == column for listed in bundle.classes)
    return is_listed or (isinstance(real, list | torch.Tensor) and cells[0] in real)


def _extend(table: ColumnTable, name: str, cells: Sequence[object], bundle: CodeBundle) -> Stored:
    """A column that the readings lack, such as a person's key, repeats the real cells."""
    real, added = table.stored[name], _convert(table, name, cells, bundle)
    if isinstance(real, torch.Tensor) and added is not None:
        return torch.cat([real, added])
    if isinstance(real, list) and added is not None:
        return [*real, *added]
    return rows_of(real, [*islice(cycle(range(table.count)), table.count + len(cells))])


def _convert(table: ColumnTable, name: str, cells: Sequence[object], bundle: CodeBundle) -> Any:
    """Return cells in the form of the table's column; None if they do not fit it."""
    real, kind = table.stored.get(name), next((info.kind for info in table.infos if info.name == name), EMPTY)
    if all(cell is None for cell in cells):
        return None
    classes = {listed.column: listed.names for listed in bundle.classes}
    types = ({name: "text"} if kind == TEXT else {}) | dict(bundle.types)
    try:
        found = columns_of(cells_of_objects([{name: cell} for cell in cells]), classes, types, "").get(name)
    except AtollError:
        return None
    match real, found and found.values:
        case torch.Tensor() as first, torch.Tensor() as added if found and found.kind == kind:
            return added.to(first.dtype) if first.shape[1:] == added.shape[1:] else None
        case list(), list() as added:
            return added
        case _:
            return None
