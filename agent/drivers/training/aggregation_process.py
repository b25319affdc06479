"""Computes the weighted mean of a round's updates in a sandboxed process, for one job at a time."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from agent.drivers.processes.files_passed_to_workers import created, opened
from agent.drivers.training.worker_process import WorkerProcess
from agent.foundation.frozen_struct import Struct
from agent.logic.training.aggregation_messages import (
    ApplyRanges,
    Averaged,
    BeginMean,
    FinishMean,
    FinishRange,
    Included,
    IncludeRange,
    IncludeUpdate,
    JoinRanges,
)
from agent.logic.training.masking_messages import AddWords, UnmaskSum
from agent.logic.training.trainer_messages import AttemptFailed, UpdatesRejected
from agent.wire.catalog_documents import Job

SAMPLES_MAX = 2**40
ROUND_SAMPLES_MAX = 2**36
"""As ``agent.workers.aggregation.updates``."""
STEP_S_MAX = 30.0
"""Time-out for mapping one update and reading its header."""
AVERAGE_S_MAX = 3600.0
"""Enough to read a thousand updates of 1 GiB from a slow disk."""
SLOW_DISK_BYTES_PER_S = 50 << 20
"""More or larger updates get the time that such a disk takes."""


class WeightedUpdate(Struct):
    """An update with its weight in the mean."""

    update: Path
    weight: int
    """Number of samples; reduced for a late update."""
    started_from: Path | None = None
    """The parameters from which it was trained, if not the round's. Then its change is counted."""


class Aggregated(Struct):
    """The result of aggregating a round."""

    parameters: Path
    """Or the quantized mean change for ``apply_result``, if the job ``has_small_results``."""
    carried: Path | None
    """State for the next round; None without outer optimizer and control variates."""
    outliers: tuple[int, ...] = ()
    """Indices of the updates that a robust rule found far from most others."""


class AggregationProcess:
    """Starts the process when it is needed, and again if it has died."""

    def __init__(self, start: Callable[[], Awaitable[WorkerProcess]], folder: Callable[[str], Path]) -> None:
        """``folder`` creates and returns the folder of a job id, to which results are written."""
        self._start, self._folder = start, folder
        self._lock = asyncio.Lock()
        self._results_named = 0
        self.process: WorkerProcess | None = None

    async def end(self) -> None:
        """End the process now; a mean that it is computing fails."""
        process, self.process = self.process, None
        if process is not None:
            await process.end()

    async def end_if(self, is_unneeded: Callable[[], bool]) -> None:
        """Wait for the current mean, and end the process if ``is_unneeded`` then."""
        async with self._lock:
            if is_unneeded():
                await self.end()

    async def aggregate(
        self,
        job: Job,
        round: int,  # noqa: A002 - the domain's word
        updates: Sequence[WeightedUpdate],
        base: Path | None = None,
        carried: Path | None = None,
    ) -> Aggregated:
        """Compute the weighted mean of updates and apply the job's outer optimizer.

        The result does not depend on the order of the updates.

        With float32 sums they are added in the order of their file names, which are digests.

        If the job ``has_small_results``, the result is the quantized mean change, and ``apply_result`` does the rest.

        Args:
            job: the result is written to its folder.
            round: part of the result's file name.
            updates: at least one.
            base: the round's parameters, whose layout all updates must have; None = the first update's layout;
                then neither late updates nor an outer optimizer are possible.
            carried: the state after the previous round; None in the first.

        Raises:
            UpdatesRejected: lists invalid updates; call again without them.
            AttemptFailed: there are no updates, or the process failed.
        """
        name = self._result_name(round)
        async with self._new_mean(job, round, base) as worker:
            order = sorted(range(len(updates)), key=lambda index: updates[index].update.name)
            included = await _include_all(worker, updates, order)
            has_state = _has_carried_state(job) and not job.has_small_results
            with self._result_files(job, name, carried, has_state=has_state) as results:
                outliers = await _finish_mean(worker, FinishMean(), results, included, updates)
            return replace(self._aggregated(job, name, has_state=has_state), outliers=outliers)

    async def aggregate_range(
        self,
        job: Job,
        round: int,  # noqa: A002 - the domain's word
        updates: Sequence[WeightedUpdate],
        base: Path,
        part: tuple[int, int],
    ) -> Path:
        """Compute one part of the weighted mean's file, or of the quantized mean change (``FinishRange``).

        Args:
            job: the result is written to its folder.
            round: part of the result's file name.
            updates: the same part of each update; added in this order.
            base: the round's parameters.
            part: index, and number of parts (``agent.logic.training.update_ranges``).

        Raises:
            UpdatesRejected, AttemptFailed: as ``aggregate``.
        """
        unfinished = self._folder(job.id) / f"{self._result_name(round)}.part"
        async with self._new_mean(job, round, base, part) as worker:
            included = await _include_all(worker, updates, range(len(updates)))
            with created(unfinished) as out:
                await _finish_mean(worker, FinishRange(), [out], included, updates)
            return unfinished.rename(unfinished.with_suffix(".range"))

    async def join(
        self,
        job: Job,
        round: int,  # noqa: A002 - the domain's word
        ranges: Sequence[Path],
        base: Path,
        carried: Path | None = None,
    ) -> Aggregated:
        """Produce the result of ``aggregate`` from the mean's ``ranges`` in order.

        Raises:
            AttemptFailed: they do not fit together, or the process failed.
        """
        has_state = _has_carried_state(job) and not job.has_small_results
        return await self._from_ranges(JoinRanges(), job, round, ranges, base, carried, has_state=has_state)

    async def apply_result(
        self,
        job: Job,
        round: int,  # noqa: A002 - the domain's word
        ranges: Sequence[Path],
        base: Path,
        carried: Path | None = None,
    ) -> Aggregated:
        """Compute a round's parameters and state from the ``ranges`` of its quantized mean change, in order.

        Every machine computes the same bytes.

        Raises:
            AttemptFailed: they are not those of this round, they are not finite, or the process failed.
        """
        has_state = _has_carried_state(job)
        return await self._from_ranges(ApplyRanges(), job, round, ranges, base, carried, has_state=has_state)

    async def _from_ranges(
        self,
        request: JoinRanges | ApplyRanges,
        job: Job,
        round_: int,
        ranges: Sequence[Path],
        base: Path,
        carried: Path | None,
        *,
        has_state: bool,
    ) -> Aggregated:
        name = self._result_name(round_)
        async with self._new_mean(job, round_, base) as worker:
            for path in ranges:
                with opened(path) as one:
                    await worker.ask(IncludeRange(), [one], expect=Included, timeout_s=STEP_S_MAX)
            with self._result_files(job, name, carried, has_state=has_state) as results:
                await _finish_mean(worker, request, results, [])
            return self._aggregated(job, name, has_state=has_state)

    async def ask(self, request: AddWords | UnmaskSum, descriptors: Sequence[int]) -> None:
        """Have a step of a secure sum done.

        Raises:
            AttemptFailed: the files do not fit together, or the process failed.
        """
        async with self._lock:
            worker = await self._live_process()
            await worker.ask(request, descriptors, expect=Included, timeout_s=AVERAGE_S_MAX)

    def _result_name(self, round_: int) -> str:
        """Return a unique name for a result's files, which the caller deletes."""
        self._results_named += 1
        return f"mean-{round_}-{self._results_named}"

    @contextlib.asynccontextmanager
    async def _new_mean(
        self, job: Job, round_: int, base: Path | None, part: tuple[int, int] = (0, 0)
    ) -> AsyncIterator[WorkerProcess]:
        """Lock the aggregation process and begin a new mean."""
        self._folder(job.id)
        async with self._lock:
            worker = await self._live_process()
            with contextlib.ExitStack() as files:
                like = [] if base is None else [files.enter_context(opened(base))]
                await worker.ask(BeginMean(job, *part, round_), like, expect=Included, timeout_s=STEP_S_MAX)
            yield worker

    @contextlib.contextmanager
    def _result_files(self, job: Job, name: str, carried: Path | None, *, has_state: bool) -> Iterator[list[int]]:
        """Create the files for a round's parameters and state; yield their descriptors."""
        folder = self._folder(job.id)
        with contextlib.ExitStack() as files:
            given = [files.enter_context(created(folder / f"{name}.part"))]
            if has_state:
                given.append(files.enter_context(created(folder / f"{name}.carried")))
                if carried is not None:
                    given.append(files.enter_context(opened(carried)))
            yield given

    def _aggregated(self, job: Job, name: str, *, has_state: bool) -> Aggregated:
        folder = self._folder(job.id)
        made = (folder / f"{name}.part").rename(folder / f"{name}.safetensors")
        return Aggregated(made, folder / f"{name}.carried" if has_state else None)

    async def _live_process(self) -> WorkerProcess:
        if self.process is None or not self.process.is_alive:
            await self.end()
            self.process = await self._start()
        return self.process


def _has_carried_state(job: Job) -> bool:
    """Whether the job has state between rounds besides the parameters."""
    return job.outer != "none" or job.correction != "none"


def _files(one: WeightedUpdate) -> list[Path]:
    return [one.update] if one.started_from is None else [one.update, one.started_from]


async def _include_all(worker: WorkerProcess, updates: Sequence[WeightedUpdate], order: Sequence[int]) -> Sequence[int]:
    """Include all updates in the given order, and return it."""
    if not updates:
        raise AttemptFailed("a round without updates has no mean")
    rejected = _invalid_weights(updates)
    for index in order:
        one = updates[index]
        if any(index == number for number, _ in rejected):
            continue
        try:
            with contextlib.ExitStack() as files:
                given = [files.enter_context(opened(path)) for path in _files(one)]
                await worker.ask(IncludeUpdate(one.weight), given, expect=Included, timeout_s=STEP_S_MAX)
        except AttemptFailed as error:
            if not worker.is_alive and not worker.ended_by_itself:
                raise
            rejected.append((index, str(error)))
            if not worker.is_alive:
                break
    if rejected:
        raise UpdatesRejected(tuple(sorted(rejected)))
    return order


def _count_bytes(updates: Sequence[WeightedUpdate]) -> int:
    size = 0
    for update in updates:
        with contextlib.suppress(FileNotFoundError):  # the process has mapped it
            size += update.update.stat().st_size
    return size


def _invalid_weights(updates: Sequence[WeightedUpdate]) -> list[tuple[int, str]]:
    """Return updates with an invalid weight, and the heaviest ones if the round's total is too large."""
    rejected = [
        (index, f"{update.weight} samples are not a valid weight")
        for index, update in enumerate(updates)
        if not 0 < update.weight < SAMPLES_MAX
    ]
    bad = {index for index, _ in rejected}
    left = sorted((update.weight, index) for index, update in enumerate(updates) if index not in bad)
    while left and sum(weight for weight, _ in left) >= ROUND_SAMPLES_MAX:
        weight, index = left.pop()
        rejected.append((index, f"{weight} samples: more than 2^36 samples in one round"))
    return rejected


async def _finish_mean(
    worker: WorkerProcess,
    request: FinishMean | FinishRange | JoinRanges | ApplyRanges,
    results: Sequence[int],
    included: Sequence[int],
    updates: Sequence[WeightedUpdate] = (),
) -> tuple[int, ...]:
    """Have the result written; return the indices of the outliers."""
    size = await asyncio.to_thread(_count_bytes, updates)
    timeout_s = max(AVERAGE_S_MAX, size / SLOW_DISK_BYTES_PER_S)
    reply = await worker.ask(request, results, expect=Averaged, timeout_s=timeout_s)
    if reply.spoiled:
        rejected = [included[index] for index in reply.spoiled if index < len(included)]
        raise UpdatesRejected(tuple((index, reply.reason) for index in sorted(rejected)))
    return tuple(sorted(included[index] for index in reply.outliers if index < len(included)))
