"""Reads the samples of a shared dataset's shard."""

import io
import json
import math
import os
from collections.abc import Callable, Sequence
from typing import Any, BinaryIO

import numpy as np
import torch
import zstandard

from agent.logic.bundles.cell_values import EXACT_MAX
from agent.logic.datasets.index import SHARD_BYTES_MAX, TOKENS, ColumnKind, DatasetIndex, Shard
from agent.workers.data.errors import DatasetUnreadable

ShardColumn = torch.Tensor | list[Any]
Columns = dict[str, ShardColumn]
_Values = Callable[[Sequence[int]], dict[str, list[Any]]]


class ShardReader:
    """The samples of one shard, by their position in it. The shard is in memory, so the file may be closed."""

    def __init__(self, file: BinaryIO, index: DatasetIndex, place: int) -> None:
        """Read the file of ``index.shards[place]``.

        Raises:
            DatasetUnreadable: it does not hold what the index says.
        """
        self._index, shard = index, index.shards[place]
        try:
            data = os.pread(file.fileno(), shard.bytes, 0)  # other processes may share the file's position
            if index.format == "tokens":
                self._tokens = np.frombuffer(data, f"<u{index.token_bytes}").reshape(shard.samples, index.sequence)
            else:
                self._values = (_parquet if index.format == "parquet" else _json_lines)(data, index, shard)
        except (MemoryError, KeyboardInterrupt):
            raise
        except BaseException as error:  # noqa: BLE001 - a panic in Rust is no Exception
            raise DatasetUnreadable(
                f"cannot read shard {place}", why=str(error), mend="push the dataset again"
            ) from None

    def rows(self, positions: Sequence[int]) -> Columns:
        """Return the samples at these positions, by column.

        Integers are int64, other numbers float64 with NaN for missing ones, and booleans bool. Texts are lists, with
        ``""`` for missing ones. Nested values are lists of Python's lists and dicts, with None for missing ones.
        Numbers are a list too if float64 might round a whole one.
        """
        if self._index.format == "tokens":
            return {TOKENS: torch.from_numpy(self._tokens[np.asarray(positions, np.int64)].astype(np.int64))}
        values = self._values(positions)
        return {column.name: _column(values[column.name], column.kind) for column in self._index.columns}


def _json_lines(data: bytes, index: DatasetIndex, shard: Shard) -> _Values:
    with zstandard.ZstdDecompressor().stream_reader(data) as unpacked:
        lines = _read_at_most(unpacked, SHARD_BYTES_MAX).splitlines()
    _check_count(len(lines), shard)

    def values(positions: Sequence[int]) -> dict[str, list[Any]]:
        records = [json.loads(lines[position]) for position in positions]
        return {column.name: [record.get(column.name) for record in records] for column in index.columns}

    return values


def _read_at_most(stream: BinaryIO, bytes_max: int) -> bytes:
    """Read in pieces, because ``read(bytes_max)`` would allocate that much at once."""
    data = io.BytesIO()
    while data.tell() < bytes_max and (piece := stream.read(1 << 20)):
        data.write(piece)
    return data.getvalue()


def _parquet(data: bytes, index: DatasetIndex, shard: Shard) -> _Values:
    from arro3.core import Array, DataType  # noqa: PLC0415 - the other formats work without it
    from arro3.io import read_parquet  # noqa: PLC0415

    from agent.drivers.datasets.parquet_file import columns_by_name  # noqa: PLC0415

    (batch,) = read_parquet(io.BytesIO(data), batch_size=shard.samples)
    _check_count(batch.num_rows, shard)

    def values(positions: Sequence[int]) -> dict[str, list[Any]]:
        taken = columns_by_name(batch.take(Array([*map(int, positions)], DataType.int64())))
        return {column.name: taken[column.name].to_pylist() for column in index.columns}

    return values


def _check_count(found: int, shard: Shard) -> None:
    if found != shard.samples:
        raise ValueError(f"it has {found} samples, and the index says {shard.samples}")


def _column(values: list[Any], kind: ColumnKind) -> ShardColumn:
    match kind:
        case "integer":
            return torch.tensor(values, dtype=torch.int64)
        case "number":
            numbers = [math.nan if value is None else value for value in values]
            if any(isinstance(number, int) and abs(number) > EXACT_MAX for number in numbers):
                return numbers
            return torch.tensor(numbers, dtype=torch.float64)
        case "boolean":
            return torch.tensor(values, dtype=torch.bool)
        case "text":
            return ["" if value is None else value for value in values]
        case "nested":
            return values
