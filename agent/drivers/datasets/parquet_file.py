"""Reads the rows of a Parquet file, whichever program has written it.

Spark, Hive and Impala store times as INT96. arro3 makes 64 bits of nanoseconds of them, which silently wrap around
outside the years 1677 to 2262, unless the file's footer has an Arrow schema with another unit. So arro3 gets to see a
footer with such a schema.

Source: ``FileMetaData`` in parquet-format's ``parquet.thrift``, in Thrift's compact protocol.
"""

import base64
import io
import os
import re
from collections.abc import Collection
from typing import Any, Final

from arro3.core import DataType, Field, Schema, Table
from arro3.io import read_parquet, write_ipc_stream

_END_BYTES: Final = 8
"""The footer's length and ``PAR1``."""
_SCHEMA_KEY: Final = b"ARROW:schema"
_INT96_COLUMN: Final = re.compile(rb"\x15\x06(?:\x15.\x15|\x25)[\0\2\4]\x18([\0-\x7f]|[\x80-\xff].)", re.DOTALL)
"""A ``SchemaElement`` of that type, up to the length of its name."""
_ONE_KEY_VALUE: Final = b"\x09\x0a\x1c"
"""Begins the field ``key_value_metadata`` with one entry. Of two equal fields, the later one counts."""


class ParquetFile:
    """An open file, which stays the caller's to close. Errors are arro3's, and a panic in Rust is no ``Exception``."""

    def __init__(self, descriptor: int) -> None:
        """Read the footer; raises ``ValueError`` if times could not be read exactly."""
        self._view = view = _View(descriptor)
        self.schema: Any = read_parquet(view).schema
        end_at = view.seek(-_END_BYTES, os.SEEK_END)
        length = int.from_bytes(view.read(4), "little")
        view.seek(end_at - length)
        footer = view.read(length)
        if _SCHEMA_KEY not in footer and (times := _list_int96_columns(footer)):
            self.schema = Schema([_in_microseconds(self.schema.field(at), times) for at in range(len(self.schema))])
            footer = _add_schema(footer, self.schema)
            view.replace_end(end_at - length, footer + len(footer).to_bytes(4, "little") + b"PAR1")

    def read_batches(self, rows: int) -> Any:
        """Return an iterator over record batches."""
        return read_parquet(self._view, batch_size=rows)


def columns_by_name(batch: Any) -> dict[str, Any]:
    """Return the columns of a record batch. ``batch[name]`` would search all names for each."""
    return dict(zip(batch.column_names, batch.columns, strict=True))


class _View(io.RawIOBase):
    """A file whose last bytes can be others."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor, self._position = descriptor, 0
        self._end_at, self._end = os.fstat(descriptor).st_size, b""

    def replace_end(self, start: int, end: bytes) -> None:
        self._end_at, self._end = start, end

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        starts = {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self._end_at + len(self._end)}
        self._position = starts[whence] + offset
        return self._position

    def read(self, size: int = -1, /) -> bytes:
        """Fail at the end, where arro3 would go on skipping the billions of values that a damaged header claims."""
        if self._position < self._end_at:
            data = os.pread(self._descriptor, min(size, self._end_at - self._position), self._position)
        else:
            data = self._end[self._position - self._end_at :][:size]
        if size and not data:
            raise OSError("a part of it reaches beyond its end")
        self._position += len(data)
        return data


def _list_int96_columns(footer: bytes) -> set[str]:
    names = set()
    for found in _INT96_COLUMN.finditer(footer):
        length = sum((byte & 0x7F) << 7 * place for place, byte in enumerate(found[1]))
        names.add(footer[found.end() : found.end() + length].decode(errors="replace"))
    return names


def _in_microseconds(field: Any, times: Collection[str]) -> Any:
    """Return the field with another unit for these columns, also inside lists and structs."""
    kind = field.type
    if kind == DataType.timestamp("ns") and field.name in times:
        kind = DataType.timestamp("us")
    elif DataType.is_struct(kind):
        kind = DataType.struct([_in_microseconds(child, times) for child in kind.fields])
    elif DataType.is_list(kind):
        kind = DataType.list(_in_microseconds(kind.value_field, times))
    elif DataType.is_map(kind) and "Timestamp(ns)" in str(kind):  # arro3 does not tell the fields of a map
        raise ValueError(
            f"{field.name!r} has a map with INT96 times, which cannot be read exactly"
            " (Spark writes others with spark.sql.parquet.outputTimestampType=TIMESTAMP_MICROS)"
        )
    return Field(field.name, kind, field.nullable, metadata=field.metadata)


def _add_schema(footer: bytes, schema: Any) -> bytes:
    stream = io.BytesIO()
    write_ipc_stream(Table.from_batches([], schema=schema), stream)
    entry = _text_field(_SCHEMA_KEY) + _text_field(base64.b64encode(stream.getvalue()))
    # A zero byte ends the entry, and another one the footer.
    return footer[:-1] + _ONE_KEY_VALUE + entry + b"\0\0"


def _text_field(text: bytes) -> bytes:
    """Return the next field of a struct. Its length has 7 bits in each byte, and the eighth in all but the last."""
    *others, last = (len(text) >> shift & 0x7F for shift in range(0, len(text).bit_length(), 7))
    return bytes((0x18, *(part | 0x80 for part in others), last)) + text
