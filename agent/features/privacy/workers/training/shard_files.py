"""Divides a table into shards, and hands one to another process as a file that has nothing of the other rows.

Only a process that never runs the job's code writes such a file.
"""

from hashlib import shake_256
from pathlib import Path
from typing import Any

import msgpack
import numpy as np
import torch
from torch import Tensor

from agent.workers.data.column_table import ColumnTable, ColumnUnclear, Stored

ANY_TEXT = "surrogatepass"
"""The name of a file need not be Unicode."""


def rows_of_shard(count: int, shards: int, number: int, key: bytes) -> list[int]:
    """Return the rows of shard ``number``. Each row's shard is drawn independently, so no other row can change it."""
    draws = np.frombuffer(shake_256(key).digest(8 * count), np.uint64)
    return [int(row) for row in np.flatnonzero(draws % shards == number)]


def write_shard(table: ColumnTable, path: Path) -> None:
    """Write the rows of a shard; images are decoded."""
    columns = {}
    for name in table:
        try:
            columns[str(name)] = _packed(table[name])
        except ColumnUnclear:  # its text quotes cells, perhaps those of other shards
            columns[str(name)] = None
    path.write_bytes(msgpack.packb([table.count, columns], unicode_errors=ANY_TEXT))


def read_shard(path: Path) -> tuple[ColumnTable, ColumnTable]:
    """Return the rows to train on, and none that are held out."""
    count, columns = msgpack.unpackb(path.read_bytes(), unicode_errors=ANY_TEXT)
    stored: dict[str, Stored] = {
        name: ColumnUnclear(f"the column {name!r} is unclear", mend="see atoll job try without epsilon")
        if column is None
        else _unpacked(column)
        for name, column in columns.items()
    }
    table = ColumnTable(stored, count)
    table.is_training = True
    return table, ColumnTable({}, 0)


def _packed(value: object) -> object:
    if isinstance(value, Tensor):
        array = value.numpy()
        return {"type": array.dtype.str, "shape": array.shape, "bytes": array.tobytes()}
    return [_packed(child) for child in value] if isinstance(value, list) else value


def _unpacked(value: Any) -> Any:
    if isinstance(value, dict):
        array = np.frombuffer(value["bytes"], value["type"]).reshape(value["shape"])
        return torch.from_numpy(array.copy())
    return [_unpacked(child) for child in value] if isinstance(value, list) else value
