"""Small shared datasets for tests of trainers, written without the code of ``atoll dataset push``."""

import hashlib
import json
from contextlib import asynccontextmanager
from pathlib import Path

import zstandard

from agent.logic.datasets.index import DatasetColumn, DatasetIndex, Shard, encode_index
from agent.logic.training.shard_selection import INDEX_FILE, shard_file


def write_shards(folder: Path, trained, held, **kinds) -> DatasetIndex:
    """Write a trainer's folder. ``trained`` and ``held`` have a list of records for each shard."""
    folder.mkdir(exist_ok=True)
    shards = []
    for role, records in [*(("train", records) for records in trained), *(("val", records) for records in held)]:
        content = zstandard.compress("".join(f"{json.dumps(record)}\n" for record in records).encode())
        (folder / shard_file(len(shards))).write_bytes(content)
        shards.append(Shard(hashlib.sha256(content).digest(), len(content), len(records), role))
    gaps = {name for records in (*trained, *held) for record in records for name in record if record[name] is None}
    columns = (DatasetColumn(name, kind, kind == "number" and name in gaps) for name, kind in kinds.items())
    index = DatasetIndex("jsonl", tuple(shards), tuple(columns))
    (folder / INDEX_FILE).write_bytes(encode_index(index))
    return index


def numbered(folder: Path, trained, held) -> DatasetIndex:
    """Write shards of these sizes, whose column ``number`` has each sample's number."""
    numbers = iter(range(sum(trained) + sum(held)))
    sides = [[[{"number": next(numbers)} for _ in range(size)] for size in sizes] for sizes in (trained, held)]
    return write_shards(folder, *sides, number="integer")


class FolderSource:
    """Gives out the shards of such a folder, as a site's cache does."""

    def __init__(self, folder: Path, index: DatasetIndex) -> None:
        self._folder, self._index = folder, index
        self.opened, self.pinned, self.arrival = [], set(), None

    async def index(self, _digest):
        return self._index

    @asynccontextmanager
    async def open(self, _job, shards):
        if self.arrival is not None:
            await self.arrival.wait()
        self.opened += shards
        self.pinned |= {*shards}
        try:
            yield {place: self._folder / shard_file(place) for place in shards}
        finally:
            self.pinned -= {*shards}
