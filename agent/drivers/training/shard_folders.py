"""Puts the shards that a job's trainer may read into a folder of that job.

The trainer's sandbox is fixed when it starts, but its shards change with every round, and the cache also has those of
other jobs. So each job has one folder, with hard links to files of the cache. The index and the shards for validation
stay there until the job is released, and those to train on only for their round.
"""

import asyncio
import os
import shutil
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Final, Protocol

from agent.drivers.system.clock import monotonic_s
from agent.drivers.training.code_resource_monitor import PROGRESS_EVERY_S
from agent.foundation.ids import Digest
from agent.logic.datasets.index import DatasetIndex, encode_index
from agent.logic.training.shard_selection import INDEX_FILE, shard_file, validation_shards
from agent.logic.training.trainer_messages import AttemptFailed, Interrupted, LocalData
from agent.wire.catalog_documents import Job

FOLDER: Final = "shards"


class ShardSource(Protocol):
    """What is used of ``agent.daemon.datasets.shard_cache.ShardCache``."""

    async def index(self, digest: Digest, /) -> DatasetIndex:
        """Return a dataset's index."""

    def open(self, job: Job, shards: Sequence[int], /) -> AbstractAsyncContextManager[dict[int, Path]]:
        """Provide the files of these shards until the context ends."""

    def prefetch(self, job: Job, shards: Sequence[int], /) -> None:
        """Begin to fetch these shards."""


class ShardFolders:
    """The folders of all jobs of one site."""

    def __init__(self, locate_folder: Callable[[str], Path]) -> None:
        """``locate_folder`` returns the folder of the job with this id."""
        self._locate_folder = locate_folder
        self.source: ShardSource | None = None
        """Must be set before the first job with a shared dataset."""
        self._fixed: dict[str, tuple[int, ...]] = {}
        """The shards for validation, for each job whose folder has them and the index."""
        self._waits: dict[asyncio.Timeout, str] = {}
        """The job of each wait for shards, which is ended by letting its timeout expire."""

    @asynccontextmanager
    async def filled(
        self, job: Job, data: LocalData, shards: Sequence[int] = (), on_wait: Callable[[float], object] = lambda _: None
    ) -> AsyncIterator[LocalData]:
        """Yield ``data`` with the path of the job's folder, which has these shards too; private data stay as they are.

        ``on_wait`` is called every second while shards are fetched, with the seconds that have passed. Only one block
        of a job at a time may name ``shards``.

        Raises:
            AtollError: a shard cannot be had, or the job was released meanwhile.
        """
        if not data.is_shared:
            yield data
            return
        folder = self._locate_folder(job.id) / FOLDER
        async with AsyncExitStack() as pinned:
            try:
                async with self._waiting(job, on_wait):
                    await self._fill(job, folder, shards, pinned)
                yield replace(data, path=str(folder))
            except AttemptFailed:
                self._fixed.pop(job.id, None)  # a file may be damaged, which the cache would find and mend
                raise
            finally:
                if shards:
                    await asyncio.to_thread(_unlink, folder, shards)

    def prefetch(self, job: Job, shards: Sequence[int]) -> None:
        """Begin to fetch the shards of the job's next rounds."""
        assert self.source is not None, "set when the site starts"
        self.source.prefetch(job, shards)

    def release(self, job_id: str) -> None:
        """End the job's waits for shards, and forget what its folder has."""
        self._fixed.pop(job_id, None)
        for wait, waiting_job in self._waits.items():
            if waiting_job == job_id and not wait.expired():
                wait.reschedule(0.0)

    def close(self) -> None:
        """End all waits for shards."""
        for job_id in {*self._waits.values()}:
            self.release(job_id)

    async def _fill(self, job: Job, folder: Path, shards: Sequence[int], pinned: AsyncExitStack) -> None:
        assert self.source is not None, "set when the site starts"
        if (fixed := self._fixed.get(job.id)) is None:
            index = await self.source.index(Digest(job.shared_data))
            async with self.source.open(job, fixed := validation_shards(index)) as paths:
                await asyncio.to_thread(_write_index, folder, index)
                await asyncio.to_thread(_link, folder, paths)
            self._fixed[job.id] = fixed
        if shards:
            paths = await pinned.enter_async_context(self.source.open(job, shards))
            await asyncio.to_thread(_remove_others, folder, fixed)
            await asyncio.to_thread(_link, folder, paths)

    @asynccontextmanager
    async def _waiting(self, job: Job, on_wait: Callable[[float], object]) -> AsyncIterator[None]:
        async def report() -> None:
            while True:
                await asyncio.sleep(PROGRESS_EVERY_S)
                on_wait(monotonic_s() - began)

        began, wait = monotonic_s(), asyncio.timeout(None)
        reporting = asyncio.create_task(report())
        try:
            async with wait:
                self._waits[wait] = job.id
                yield
        except TimeoutError:
            if not wait.expired():
                raise
            raise Interrupted from None
        finally:
            self._waits.pop(wait, None)
            reporting.cancel()


def _write_index(folder: Path, index: DatasetIndex) -> None:
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    unfinished = _unfinished(folder)
    unfinished.write_bytes(encode_index(index))
    unfinished.replace(folder / INDEX_FILE)


def _link(folder: Path, paths: Mapping[int, Path]) -> None:
    for place, path in paths.items():
        unfinished = _unfinished(folder)
        try:
            try:
                unfinished.hardlink_to(path)
            except OSError:  # the cache is on another file system, or on one without hard links
                shutil.copyfile(path, unfinished)
            unfinished.replace(folder / shard_file(place))
        finally:  # also a rename leaves both names if they are links to one file
            unfinished.unlink(missing_ok=True)


def _unfinished(folder: Path) -> Path:
    """Return a new name outside the folder: another trainer of the job may be reading it, and must find whole files."""
    return folder.with_name(f"{folder.name}.{os.urandom(8).hex()}")


def _remove_others(folder: Path, kept: Iterable[int]) -> None:
    """Remove the shards of a round during which the agent was killed."""
    names = {INDEX_FILE, *map(shard_file, kept)}
    for path in folder.iterdir():
        if path.name not in names:
            path.unlink(missing_ok=True)


def _unlink(folder: Path, shards: Iterable[int]) -> None:
    for place in shards:
        (folder / shard_file(place)).unlink(missing_ok=True)
