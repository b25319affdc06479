"""Reads tables from Parquet files."""

import json
from collections.abc import Callable
from datetime import date, time, timedelta
from decimal import Decimal
from itertools import chain
from pathlib import Path
from typing import Any
from uuid import UUID

from arro3.core import Array, DataType, Field

from agent.drivers.datasets.parquet_file import ParquetFile
from agent.workers.data.column_buffer import Cell, Cells
from agent.workers.data.errors import DatasetUnreadable
from agent.workers.sandbox.library_aborts import abort_reported_as

Convert = Callable[[Array], list[Cell]]
EXTENSION = "ARROW:extension:name"
_BINARY = (DataType.is_binary, DataType.is_large_binary, DataType.is_binary_view, DataType.is_fixed_size_binary)


def read_parquet(path: Path) -> Cells:
    """Return the cells of a Parquet file.

    Raises:
        DatasetUnreadable: it is damaged, or uses something that the reader does not support.
    """
    aborted = DatasetUnreadable(
        f"cannot read {path.name}",
        why="it is damaged, or a part of it does not fit into memory",
        mend="write the Parquet file again, or allow more memory",
    )
    try:
        with abort_reported_as(aborted), path.open("rb") as file:
            return _cells(ParquetFile(file.fileno()), path.name)
    except (MemoryError, KeyboardInterrupt):
        raise
    except BaseException as error:  # noqa: BLE001 - a panic in Rust is no Exception
        raise DatasetUnreadable(
            f"cannot read {path.name}", why=str(error), mend="write the Parquet file again"
        ) from None


def _cells(file: ParquetFile, name: str) -> Cells:
    fields = [file.schema.field(at) for at in range(len(file.schema))]
    cells = Cells(name, [field.name for field in fields], "row")
    cells.opaque = _opaque_columns(file, fields, cells.rows_packed)
    converters = [_converter(field, is_opaque=at in cells.opaque) for at, field in enumerate(fields)]
    rows = chain.from_iterable(
        zip(*(convert(column) for convert, column in zip(converters, batch.columns, strict=True)), strict=True)
        for batch in file.read_batches(cells.rows_packed)
    )
    for number, row in enumerate(rows, start=1):
        cells.add(row, number)
    cells.pack()
    return cells


def _opaque_columns(file: ParquetFile, fields: list[Field], rows: int) -> set[int]:
    """Return the binary columns that are not text; older programs store text as binary, too."""
    binary = {at for at, field in enumerate(fields) if _is_binary(_plain_type(field))}
    opaque = {at for at in binary if _is_uuid(fields[at])}
    for batch in file.read_batches(rows):
        if opaque == binary:
            break
        opaque |= {at for at in binary - opaque if not all(map(_is_text, batch[at].to_pylist()))}
    return opaque


def _is_text(value: bytes | None) -> bool:
    try:
        return value is None or "".join(value.decode().split()).isprintable()
    except UnicodeDecodeError:
        return False


def _plain_type(field: Field) -> DataType:
    """Return the type of a column's values, also if they are stored in a dictionary."""
    values = field.type.value_type if DataType.is_dictionary(field.type) else None
    return field.type if values is None else values


def _is_binary(kind: DataType) -> bool:
    return any(is_it(kind) for is_it in _BINARY)


def _is_uuid(field: Field) -> bool:
    return bool(field.metadata_str.get(EXTENSION) == "arrow.uuid")


def _converter(field: Field, *, is_opaque: bool) -> Convert:  # noqa: PLR0911 - one for each kind of type
    """Numbers stay as they are, and the rest becomes text like in a CSV file: dates, categories and lists too."""
    kind = _plain_type(field)
    if _is_uuid(field):
        return _each(lambda value: str(UUID(bytes=value)))
    if _is_binary(kind):
        return _each(bytes.hex if is_opaque else bytes.decode)
    if DataType.is_struct(kind) or DataType.is_map(kind):
        return _each(lambda value: json.dumps(_for_json(value, field), ensure_ascii=False))
    if DataType.is_decimal(kind):
        return _each(lambda value: int(value) if value == int(value) else float(value))
    if DataType.is_numeric(kind) or DataType.is_boolean(kind):
        return lambda column: column.to_pylist()
    if DataType.is_fixed_size_list(kind) and (item := kind.value_field) is not None:
        return lambda column: column.cast(DataType.list(item)).cast(DataType.utf8()).to_pylist()
    return lambda column: column.cast(DataType.utf8()).to_pylist()


def _each(convert: Callable[[Any], Cell]) -> Convert:
    return lambda column: [None if cell is None else convert(cell) for cell in column.to_pylist()]


def _for_json(value: Any, field: Field | None) -> object:
    """Return a value in the types that JSON has; ``field`` is None inside a map, whose types arro3 does not tell."""
    if value is None or isinstance(value, (str, int, float)):
        return value
    if isinstance(value, bytes):
        return str(UUID(bytes=value)) if field is not None and _is_uuid(field) else value.hex()
    if isinstance(value, dict):
        fields = {} if field is None else {child.name: child for child in field.type.fields}
        return {name: _for_json(child, fields.get(name)) for name, child in value.items()}
    if not isinstance(value, list):
        return float(value) if isinstance(value, Decimal) else _iso(value)
    if tuple in map(type, value[:1]) or (field is not None and DataType.is_map(field.type)):
        return {str(_for_json(key, None)): _for_json(child, None) for key, child in value}
    return [_for_json(child, None if field is None else field.type.value_field) for child in value]


def _iso(value: date | time | timedelta) -> str:
    return f"PT{value.total_seconds():.15g}S" if isinstance(value, timedelta) else value.isoformat()
