"""Cuts the data of ``atoll job try`` into shards, as ``atoll dataset push`` would."""

import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from agent.drivers.datasets.sharding.format_interface import ShardingOptions
from agent.drivers.datasets.sharding.shard_cutting import ShardCutter
from agent.foundation.errors import UsageError
from agent.foundation.ids import Digest
from agent.logic.datasets.index import DatasetIndex
from agent.wire.catalog_documents import Job


class DryRunDataset:
    """A shared dataset in a temporary folder, which takes the place of the simulated sites' caches."""

    def __init__(self, data: Path, options: ShardingOptions, folder: Path) -> None:
        """Write the shards into ``folder``.

        Raises:
            UsageError: the data could not be pushed either, or the disk is full.
        """
        self._folder, cutter = folder, ShardCutter(data, options)
        self.contents = cutter.cut(self._store)
        for note in cutter.notes:
            print(f"atoll: {note}", file=sys.stderr)

    def _store(self, digest: Digest, content: bytes) -> None:
        try:
            (self._folder / digest.hex()).write_bytes(content)
        except OSError as error:
            mend = "try a part of the data, or set TMPDIR to a directory with more room"
            raise UsageError(f"cannot write shards to {self._folder}", why=error.strerror or "", mend=mend) from None

    async def index(self, _digest: Digest) -> DatasetIndex:
        """See ``ShardSource``."""
        return self.contents

    @asynccontextmanager
    async def open(self, _job: Job, shards: Sequence[int]) -> AsyncIterator[dict[int, Path]]:
        """See ``ShardSource``."""
        yield {place: self._folder / self.contents.shards[place].digest.hex() for place in shards}

    def prefetch(self, _job: Job, _shards: Sequence[int]) -> None:
        """Do nothing, because all shards are here."""
