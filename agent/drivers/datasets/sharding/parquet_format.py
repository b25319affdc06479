"""Parquet files. A shard is one too, with one type for each kind of column."""

import io
import re
from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import Any, Final

import zstandard
from arro3.core import Array, DataType, Field, RecordBatch, Schema, Table
from arro3.io import read_ipc_stream, write_ipc_stream, write_parquet

from agent.drivers.datasets.parquet_file import ParquetFile, columns_by_name
from agent.drivers.datasets.sharding.chat_checks import check_chat
from agent.drivers.datasets.sharding.column_checks import ColumnChecks
from agent.drivers.datasets.sharding.format_interface import Block, SampleFormat
from agent.drivers.datasets.sharding.parquet_schemas import give_one_schema
from agent.drivers.datasets.sharding.source_files import SourceFile
from agent.foundation.errors import UsageError
from agent.logic.bundles.delimited_layout import UNNAMED
from agent.logic.datasets.index import ColumnKind, DatasetIndex, Shard

BATCH_ROWS: Final = 256
"""Few enough for rows with photographs or whole books."""


class ParquetFormat(SampleFormat[Any]):
    """A sample is a row."""

    @cached_property
    def _columns(self) -> ColumnChecks:
        return ColumnChecks(self.options.columns)

    def read(self, source: SourceFile, file: io.BufferedReader) -> Iterator[Block[Any]]:
        """See ``SampleFormat``."""
        rows = 0
        try:
            for found in ParquetFile(file.fileno()).read_batches(BATCH_ROWS):
                batch = self._convert(source.name, found, rows)
                filled = {name: batch.num_rows - column.null_count for name, column in columns_by_name(batch).items()}
                self._columns.note_file(source.name, batch.num_rows, dict.fromkeys(filled, batch.num_rows), filled)
                rows += batch.num_rows
                yield _as_block(batch)
        except (GeneratorExit, KeyboardInterrupt, MemoryError, UsageError):
            raise
        except BaseException as error:  # noqa: BLE001 - a panic in Rust is no Exception
            raise UsageError(
                f"cannot read {source.name}{f' after row {rows:,}' if rows else ''}",
                why=str(error),
                mend="download or write the Parquet file again",
            ) from None

    def _convert(self, file: str, batch: Any, rows_before: int) -> Any:
        names, found, wanted = batch.column_names, columns_by_name(batch), self.options.columns
        if missing := [name for name in wanted if name not in found]:
            raise UsageError(f"{file} has no column {missing[0]!r}", why=f"it has {', '.join(names):.600}")
        if len(found) < len(names):
            raise UsageError(f"{file} has two columns of one name", mend="rename one of them")
        # pandas stores the index of a shuffled or filtered table, which is no data unless it has a name.
        if not (wanted := wanted or tuple(name for name in names if not UNNAMED.fullmatch(name))):
            raise UsageError(f"{file} has no column with a name", mend="name its columns")
        columns, fields = [], []
        for name in wanted:
            column = found[name]
            kind, stored = _find_kind(column.type)
            self._columns.note_kind(name, kind, file)
            converted = column if stored == column.type else column.cast(stored)
            if kind is not None and converted.null_count > column.null_count:
                mend = "store the column as text, or leave it out with --columns"
                raise UsageError(f"{file} has a value in {name!r} that is out of range", mend=mend)
            if kind in ("integer", "number") and name not in self._columns.rounded and _may_be_long(converted):
                self._columns.note_numbers(name, converted.to_pylist())
            if kind == "nested" and "role" in str(stored):
                for number, cell in enumerate(converted.to_pylist(), start=rows_before + 1):
                    check_chat(f"{file} row {number}", name, cell)
            columns.append(converted)
            fields.append(Field(name, stored))
        return RecordBatch.from_arrays(columns, schema=Schema(fields))

    def pick(self, samples: Any, positions: Sequence[int]) -> Block[Any]:
        """See ``SampleFormat``."""
        return _as_block(samples.take(Array([*positions], DataType.int64())))

    def merge(self, blocks: Sequence[Block[Any]]) -> Block[Any]:
        """See ``SampleFormat``."""
        batches = [block.samples for block in blocks]
        if any(block.layout != blocks[0].layout for block in blocks):
            batches = give_one_schema(batches)
        (merged,) = Table.from_batches(batches).combine_chunks().to_batches()
        return _as_block(merged)

    def join(self, parts: Sequence[Any]) -> bytes:
        """See ``SampleFormat``."""
        file = io.BytesIO()
        write_parquet(Table.from_batches(parts), file, compression="zstd(3)")
        return file.getvalue()

    def spill(self, samples: Any) -> bytes:
        """Use Arrow's format, because a piece has too few rows for what Parquet spends on each column."""
        file = io.BytesIO()
        write_ipc_stream(samples, file, compression=None)
        return zstandard.compress(file.getbuffer())

    def read_spilled(self, data: bytes) -> Iterator[Block[Any]]:
        """See ``SampleFormat``."""
        content = zstandard.decompress(data)
        for batch in read_ipc_stream(io.BytesIO(content)):
            # The columns share one buffer, whose whole size ``nbytes`` would count for each of them.
            yield _as_block(batch)._replace(bytes=len(content))

    def index(self, shards: tuple[Shard, ...]) -> DatasetIndex:
        """See ``SampleFormat``."""
        self.notes.extend(self._columns.describe_gaps())
        return DatasetIndex("parquet", shards, self._columns.list_columns())


def _as_block(batch: Any) -> Block[Any]:
    return Block(batch, batch.num_rows, batch.nbytes, batch.schema, batch.num_columns)


def _may_be_long(numbers: Any) -> bool:
    """Whether one has more than seven digits before its point, without a loop in Python: the cast drops those."""
    return bool(numbers.cast(DataType.decimal128(7, 0)).null_count > numbers.null_count)


def _find_kind(found: Any) -> tuple[ColumnKind | None, Any]:
    """Return the kind of a column, and its type in shards. Dates and times become text, as in private datasets."""
    plain = found.value_type if DataType.is_dictionary(found) else found
    if DataType.is_null(plain):
        return None, plain
    # Databases export long identifiers as decimals without a fraction.
    if DataType.is_integer(plain) or re.search(r"<Decimal\d+\(\d+, 0\)>", str(plain)):
        return "integer", DataType.int64()
    if DataType.is_numeric(plain):
        return "number", DataType.float64()
    if DataType.is_boolean(plain):
        return "boolean", plain
    is_text = DataType.is_string(plain) or DataType.is_large_string(plain) or DataType.is_string_view(plain)
    return ("text", DataType.large_utf8()) if is_text or DataType.is_temporal(plain) else ("nested", plain)
