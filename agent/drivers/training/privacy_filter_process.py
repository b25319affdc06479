"""Passes a trainer's result through the gate (``agent.workers.privacy_filter``), and keeps what rounding has left over.

The gate's files lie beside the trainer's ``work`` folder, so the job's code can neither read nor change them.
"""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path

from agent.drivers.processes.files_passed_to_workers import created, opened
from agent.drivers.training.worker_process import WorkerProcess
from agent.logic.training.privacy_filter_messages import Released, ReleaseUpdate
from agent.logic.training.quantized_range_header import find_ranges
from agent.wire.catalog_documents import Job

RELEASE_S_MAX = 3600.0
"""Enough for the largest update on a slow disk."""
REMAINDER = "remainder"
"""The file with the rounding error of the last counted update; with ``-ROUND``, of an update not yet counted."""


class PrivacyFilter:
    """Starts a new process for each use, so that none sees the updates of two jobs."""

    def __init__(self, start: Callable[[Job], Awaitable[WorkerProcess]], folder: Callable[[str], Path]) -> None:
        """``folder`` returns the folder of a job id."""
        self._start, self._folder = start, folder

    @contextlib.asynccontextmanager
    async def process(self, job: Job) -> AsyncIterator[WorkerProcess]:
        """Start a gate process that ends with the block.

        Raises:
            AttemptFailed: it cannot start.
        """
        worker = await self._start(job)
        try:
            yield worker
        finally:
            await worker.end()

    async def release(self, job: Job, round_: int, trained: Path, base: Path, *, is_noiseless: bool = False) -> Path:
        """Return the update that may leave, and delete ``trained``; the job's next update replaces it.

        Raises:
            AttemptFailed: the gate refuses the trainer's file, or has failed.
        """
        folder = self._folder(job.id)
        update, left = folder / "released", folder / f"{REMAINDER}.part"
        await asyncio.to_thread(_make_room, update, round_)
        with contextlib.ExitStack() as files:
            files.callback(trained.unlink, missing_ok=True)
            given = [files.enter_context(opener) for opener in (opened(trained), opened(base), created(update))]
            if job.is_quantized:
                given.append(files.enter_context(created(left)))
                if (folder / REMAINDER).exists():
                    given.append(files.enter_context(opened(folder / REMAINDER)))
            async with self.process(job) as worker:
                request = ReleaseUpdate(job, round_, is_noiseless)
                await worker.ask(request, given, expect=Released, timeout_s=RELEASE_S_MAX)
            if job.is_quantized:  # not flushed: after a power cut, the parts that are lost read as zeros
                left.replace(folder / f"{REMAINDER}-{round_}")
        return update

    def carry_rounding_error(self, job: Job, round_: int) -> None:
        """Carry the rounding error of a counted update into the next update.

        That of a missed update is never carried.
        """
        folder = self._folder(job.id)
        with contextlib.suppress(OSError):  # without it, one rounding error stays in the model
            (folder / f"{REMAINDER}-{round_}").replace(folder / REMAINDER)


def find_parts(update: Path) -> list[range]:
    """Return the bytes of each part of a quantized update that the gate has cut."""
    with opened(update) as descriptor:
        return [place for _, place in find_ranges(partial(os.pread, descriptor), os.fstat(descriptor).st_size)]


def _make_room(update: Path, round_: int) -> None:
    """Delete the last update, and the remainders of updates that were missed: each is as large as the model."""
    update.unlink(missing_ok=True)
    pending = {path: int(path.name.rpartition("-")[2]) for path in update.parent.glob(f"{REMAINDER}-*")}
    last = max((number for number in pending.values() if number < round_), default=0)
    for path, number in pending.items():
        if number != last:  # its round may have counted it without this site knowing yet
            path.unlink(missing_ok=True)
