"""Gives jobs the shards of their shared datasets."""

from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Protocol

from agent.foundation.ids import Digest
from agent.logic.datasets.index import DatasetIndex
from agent.wire.catalog_documents import Job


class ShardCache(Protocol):
    """Fetches the shards that jobs ask for, and keeps a bounded amount of them. A shard is named by its place."""

    async def index(self, digest: Digest) -> DatasetIndex:
        """Return a dataset's index, which is fetched if it is missing."""

    def open(self, job: Job, shards: Sequence[int]) -> AbstractAsyncContextManager[dict[int, Path]]:
        """Fetch the shards that are missing, and keep their files until the context ends."""

    def prefetch(self, job: Job, shards: Sequence[int]) -> None:
        """Begin to fetch, in this order, as many as fit. This replaces the job's earlier list."""
