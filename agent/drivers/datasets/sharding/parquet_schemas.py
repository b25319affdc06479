"""Gives the rows of Parquet files that store a column differently one schema, so that they can share a shard."""

from collections.abc import Callable, Sequence
from functools import partial, reduce
from typing import Any, Final

from arro3.core import DataType, Field, RecordBatch, Schema

from agent.drivers.datasets.parquet_file import columns_by_name
from agent.foundation.errors import UsageError

_FAMILIES: Final = (
    ((DataType.is_signed_integer, DataType.is_uint8, DataType.is_uint16, DataType.is_uint32), DataType.int64()),
    ((DataType.is_numeric, DataType.is_boolean), DataType.float64()),
    ((DataType.is_string, DataType.is_large_string, DataType.is_string_view), DataType.large_utf8()),
    ((DataType.is_binary, DataType.is_large_binary, DataType.is_binary_view), DataType.large_binary()),
)
"""Tests for related types, and the type that holds the values of them all."""


def give_one_schema(batches: Sequence[Any]) -> list[Any]:
    """Return the batches, which have the same columns, with types that hold the values of all.

    Raises:
        UsageError: a column has no such type.
    """
    tables, fields = [*map(columns_by_name, batches)], []
    for name in tables[0]:
        types = (table[name].type for table in tables)
        fields.append(Field(name, reduce(partial(_widen, name), types)))
    return [
        RecordBatch.from_arrays([_cast(table[field.name], field) for field in fields], schema=Schema(fields))
        for table in tables
    ]


def _cast(column: Any, field: Any) -> Any:
    return column if _are_equal(column.type, field.type) else column.cast(field.type)


def _are_equal(one: Any, other: Any) -> bool:
    """Unlike ``==``, this also compares the keys of objects."""
    return bool(one.equals(other, check_metadata=True))


def _widen(column: str, one: Any, other: Any) -> Any:
    if _are_equal(one, other) or DataType.is_null(other):
        return one
    if DataType.is_null(one):
        return other

    def are_both(*tests: Callable[[Any], bool]) -> bool:
        return all(any(test(found) for test in tests) for found in (one, other))

    for tests, widest in _FAMILIES:
        if are_both(*tests):
            return widest
    if are_both(DataType.is_list, DataType.is_large_list, DataType.is_fixed_size_list):
        return DataType.large_list(Field("item", _widen(column, one.value_type, other.value_type)))
    if are_both(DataType.is_struct):
        types, other_types = ({field.name: field.type for field in found.fields} for found in (one, other))
        if [*types] == [*other_types]:
            return DataType.struct([Field(key, _widen(column, types[key], other_types[key])) for key in types])
    raise UsageError(
        "the rows of the files cannot be mixed",
        why=f"the lists or objects in their column {column!r} have different types or keys",
        mend="write all files with one schema, leave the column out with --columns, or give --keep-order",
    )
