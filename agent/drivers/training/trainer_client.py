"""A job's trainer as the control process uses it: prepares it, limits it and checks its answers.

It may be several processes that train one model together (``torch.distributed``). Each gets every request and runs the
whole code, as with torchrun; the first one's answer counts.

A recipe is part of this program. A job's own code is untrusted, and runs in the process that answers, so an answer
may contain anything. The number of samples is known from the time before the code runs; metrics, errors and files are
checked (``agent.logic.training.code_report_filter``); the process is suspended between requests.
"""

import asyncio
import hmac
import os
import re
import shutil
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack, nullcontext, suppress
from dataclasses import field, replace
from functools import partial
from pathlib import Path
from typing import TypeVar

from agent.drivers.processes.files_passed_to_workers import opened
from agent.drivers.processes.job_logs import append, shorten
from agent.drivers.system.clock import monotonic_s
from agent.drivers.training.code_resource_monitor import NO_TIME, CodeLimits, CodeWatch, TimeUsed, size_of
from agent.drivers.training.model_limits import check_can_travel, for_model
from agent.drivers.training.row_files import RowFiles
from agent.drivers.training.worker_process import WorkerProcess
from agent.foundation.disk_space import format_bytes
from agent.foundation.frozen_struct import Struct
from agent.logic.bundles.code_bundle import BUNDLE_BYTES_MAX, CHECKPOINT, CodeBundle, Words, parse_bundle, words
from agent.logic.training.code_report_filter import EXCEEDED, NO_MEMORY, checked_metrics, is_of_code, summary_for_others
from agent.logic.training.data_report_filter import data_report, told_columns
from agent.logic.training.egress_policy import EgressPolicy
from agent.logic.training.parameter_header import HEADER_BYTES_MAX, LENGTH_BYTES, header_of_update
from agent.logic.training.trainer_messages import (
    AttemptFailed,
    DataOutline,
    ExportRequest,
    InitialiseRequest,
    InputsReply,
    InputsRequest,
    LoadReply,
    LoadRequest,
    LocalData,
    MergeRequest,
    Metrics,
    ModelSize,
    OutOfMemory,
    PrepareReply,
    PrepareRequest,
    TrainProgress,
    TrainReply,
    TrainRequest,
    UseReply,
    UseRequest,
)
from agent.wire.catalog_documents import Job
from agent.wire.data_report import ColumnInfo, DataReport

ReplyT = TypeVar("ReplyT")

PREPARE_S_MAX = 180.0
"""Enough to read a dataset of 1 GiB from a slow disk."""
WAITING_LOOKS = 1800
"""Seconds for which a process may wait for the others (PyTorch's own time-out), or for a compiler."""
NOTICED_S = 1.0
"""Time to wait for the process that failed first, because others may report the failure before it does."""
SPARE_S = 10.0
"""Added to the time-out of a request to own code, so that ``CodeWatch`` ends it first and names the limit."""


FREE_BYTES = 2**40
"""Recipes may write as much as the disk holds."""


class JobFiles(Struct):
    """Files that were submitted with a job."""

    code: Path
    """The bundle of its own code (``agent.logic.bundles.code_bundle``)."""
    base: Path | None = None
    """The fixed part of its model (``agent.logic.training.safetensors_header``)."""
    wheels: Path | None = None
    """Packages that it brings (``agent.logic.bundles.locked_wheels``)."""


class OwnCode(Struct):
    """A job's own code, and what this site grants it."""

    files: JobFiles
    bundle: CodeBundle
    words: Words = field(compare=False)
    limits: CodeLimits
    threads: int
    """Threads of all processes together."""
    packages: Path | None = None
    """Folder of unpacked packages that this site lacks."""
    base_bytes: int = 0

    @property
    def base_for_folder(self) -> Path | None:
        """The weights that the code may open, because its base is a folder."""
        base = self.files.base
        return base.absolute() if base is not None and self.bundle.has_base_folder else None

    @property
    def processes(self) -> int:
        """Processes that train together: as many as the job wants, if the site allows so many."""
        return min(self.bundle.processes, self.limits.processes)


def read_code(files: JobFiles, limits: CodeLimits, threads: int) -> OwnCode:
    """Read the bundle.

    Raises:
        Malformed: it is no bundle.
        OSError: it cannot be read.
        AttemptFailed: the base cannot be read.
    """
    with files.code.open("rb") as file:
        bundle = parse_bundle(file.read(BUNDLE_BYTES_MAX + 1))
    code = OwnCode(files, bundle, words(bundle), limits, limits.threads or threads)
    if files.base is not None:
        with opened(files.base) as base:
            code = replace(code, base_bytes=os.fstat(base).st_size)
    return replace(code, threads=max(code.threads, code.processes))


def job_secret(site_secret: bytes, job: Job) -> bytes:
    """Return the secret that seeds a job's random numbers at this site. Only jobs with the same ``seed`` share it.

    The job's code can read this secret, so it is derived in a way that reveals nothing about the site's secret.
    """
    name = f"seed {job.seed}" if job.seed or job.has_seed_zero else f"job {job.id}"
    return hmac.digest(site_secret, name.encode(), "sha256")


async def do_nothing(_: object) -> None:
    """The default of a callback."""


async def no_alarms(_: Job) -> bytes:
    """The default of ``find_alarms``."""
    return b""


class JobTrainer:
    """One trainer: a process, or several for own code."""

    def __init__(
        self,
        workers: Sequence[WorkerProcess],
        data: LocalData | None,
        code: OwnCode | None,
        folder: Path,
        rows: RowFiles | None = None,
    ) -> None:
        """``folder``: the processes' work folder.

        ``code``: None for a recipe. ``rows``: None takes all rows that there are.
        """
        self.rows, self._rows_change = rows, ""
        self.workers, self.data, self.code = workers, data, code
        if len(workers) > 1 or (code is not None and code.limits.may_compile):
            for worker in workers:
                worker.idle_looks = WAITING_LOOKS
        self.samples = self.holdout = self.new_rows = 0
        self.loaded = LoadReply()
        self.limits = CodeLimits() if code is None else code.limits
        """Those of own code, which grow with its model once that is built."""
        self.load_verdict = ""
        """The ``LoadCheckReply.verdict`` of the job's code; empty: ``load`` was not checked."""
        self._columns: Sequence[ColumnInfo] = ()
        self._image_size: tuple[int, ...] = ()
        self._job: Job | None = None
        self.folder = folder
        self._training_cpu_s = 0.0
        self._last_request = NO_TIME
        self.prepared: PrepareRequest | None = None
        self.training_s, self.gpu_fault_on_hosts = 0.0, ""
        self.use_on_hosts: UseReply | None = None
        """With a launcher: the request that the ranks repeat, and what is known of their last round."""

    def fits(self, job: Job, data: LocalData | None, code: OwnCode | None) -> bool:
        """Whether it runs and can be used for this job: own code is not trusted to start afresh."""
        is_same = self.data == data and self.code == code
        is_alive = all(worker.is_alive for worker in self.workers)
        return is_alive and is_same and (code is None or self._job == job)

    async def end(self) -> None:
        """End all processes."""
        await asyncio.gather(*(worker.end() for worker in self.workers))

    async def prepare(
        self,
        job: Job,
        site_secret: bytes = b"",
        *,
        is_loaded: bool = True,
        before_use: Callable[[int], Awaitable[None]] = do_nothing,
        outline: DataOutline | None = None,
        find_alarms: Callable[[Job], Awaitable[bytes]] = no_alarms,
    ) -> None:
        """Read the data and load the job's code, unless that was done; ``site_secret``: see ``job_secret``.

        ``is_loaded``: False leaves own code to the next request. ``before_use`` gets the number of rows to train on
        before any code sees them, or 0 before the error of unreadable data is raised. ``outline``: for a trainer
        without data. ``find_alarms`` returns ``PrepareRequest.alarms``.

        Raises:
            AttemptFailed: the data or the code is unusable, or this site cannot confine the code.
        """
        if self._job == job:
            await before_use(self.samples)
            return
        self._job = None
        for worker in self.workers if self.code else ():
            check_confined(worker.sandbox)
        files = (self.code.files.code, self.code.files.base) if self.code else ()
        alarms = await find_alarms(job)
        self.prepared = request = PrepareRequest(job, self.data, job_secret(site_secret, job), outline, alarms=alarms)
        with ExitStack() as opening:
            given = [opening.enter_context(opened(file)) for file in files if file is not None]
            try:
                await self._read_data(request, given)
            except AttemptFailed:
                await before_use(0)
                raise
        await before_use(self.samples)
        if self.code is None:
            await self.ask(LoadRequest(), expect=LoadReply, timeout_s=PREPARE_S_MAX)
        elif is_loaded:
            await self._load(job, self.code)
        self._job = job

    async def _load(self, job: Job, code: OwnCode) -> None:
        free_bytes = await asyncio.to_thread(self.free_bytes)
        limits_for = partial(for_model, code.limits, base_bytes=code.base_bytes, free_bytes=free_bytes)
        self.limits = limits_for(ModelSize(), round_s=0.0)
        self.loaded = await self.ask(LoadRequest(), expect=LoadReply, timeout_s=self.limits.request_s)
        check_can_travel(self.loaded.size)
        self.limits = limits_for(self.loaded.size, round_s=job.round_seconds)

    def free_bytes(self) -> int:
        """How much the disk has for the work folder, with the files that are in it."""
        return shutil.disk_usage(self.folder).free + size_of(self.folder)

    async def _read_data(self, request: PrepareRequest, code: Sequence[int]) -> None:
        # A recipe's trainer that is prepared again keeps its tables.
        with self.rows.opened() if self.rows and not self.samples else nullcontext(()) as rows:
            reply = await self._ask_all(
                replace(request, row_files=len(rows)), [*code, *rows], expect=PrepareReply, timeout_s=PREPARE_S_MAX
            )
        self._rows_change = reply.rows
        self.samples, self.holdout, self.new_rows = reply.samples, reply.holdout, reply.new_rows
        self._columns, self._image_size = reply.columns, reply.image_size

    async def report(self, policy: EgressPolicy, *, has_gpu: bool) -> DataReport:
        """Return what other sites may know about the use of this site's data.

        Raises:
            AttemptFailed: the process does not answer.
        """
        if self._job is not None and self._job.privacy.is_enforced:
            # Which columns the code reads could depend on a row, so it counts as having copied all.
            use = UseReply(tuple(range(len(self._columns))), (), is_copied=True)
        elif self.use_on_hosts is not None:
            use = self.use_on_hosts
        else:
            use = await self.ask(UseRequest(has_gpu), expect=UseReply, timeout_s=PREPARE_S_MAX)
        words = None if self.code is None else self.code.words
        report = await asyncio.to_thread(data_report, self._columns, use, words, policy)
        return replace(report, rows=self._rows_change, is_load_dependent=self.load_verdict == "dependent")

    async def outline(self, policy: EgressPolicy) -> DataOutline:
        """Return what a process without rows may know about those of this one, which has loaded the job's own code.

        Raises:
            AttemptFailed: the process does not answer.
        """
        assert self.code is not None, "a recipe makes its results itself"
        assert self.data is not None, "only data have an outline"
        use = await self.ask(UseRequest(), expect=UseReply, timeout_s=PREPARE_S_MAX)
        reply = await self.ask(InputsRequest(), expect=InputsReply, timeout_s=PREPARE_S_MAX)
        columns = await asyncio.to_thread(told_columns, self._columns, use, self.code.words, policy)
        is_folder = await asyncio.to_thread(Path(self.data.path).is_dir)
        return DataOutline(columns, is_folder, self._image_size, reply.inputs)

    async def ask(
        self,
        request: object,
        descriptors: Sequence[int] = (),
        *,
        expect: type[ReplyT],
        timeout_s: float,
        advanced: Callable[[TrainProgress], object] = lambda _: None,
    ) -> ReplyT:
        """As ``WorkerProcess.ask``; own code also has the site's limits instead of ``timeout_s``.

        Raises:
            AttemptFailed: with a ``summary`` that other sites may see.
        """
        code = self.code
        if code is None:
            return await self._ask_all(request, descriptors, expect=expect, timeout_s=timeout_s, advanced=advanced)
        knows_its_progress = False

        def report(progress: TrainProgress) -> None:
            nonlocal knows_its_progress
            knows_its_progress = True  # the default loop does
            advanced(TrainProgress(progress.done, self.samples, work=progress.work))

        def report_estimate(share: float) -> None:
            if not knows_its_progress:
                advanced(TrainProgress(share, self.samples, is_guess=not self._training_cpu_s))

        pids = [worker.pid for worker in self.workers]
        began_at, before = monotonic_s(), self._last_request if isinstance(request, MergeRequest) else NO_TIME
        watch = CodeWatch(pids, self.folder, self.limits, code.threads, self._training_cpu_s, before)
        await asyncio.to_thread(shorten, self.folder.with_suffix(".log"))
        self._each(WorkerProcess.resume)
        watching = asyncio.create_task(watch.excess(report_estimate))
        asking = asyncio.create_task(
            self._ask_all(
                request, descriptors, expect=expect, timeout_s=self.limits.request_s + SPARE_S, advanced=report
            )
        )
        try:
            await asyncio.wait({asking, watching}, return_when=asyncio.FIRST_COMPLETED)
            if not asking.done():
                await self._end(watching.result())
            reply = await asking
        except AttemptFailed as error:
            if isinstance(error, OutOfMemory):
                granted = f": [training.code] memory_mib grants {format_bytes(self.limits.memory_bytes)}"
                raise OutOfMemory(
                    NO_MEMORY,
                    why=error.what,
                    summary=NO_MEMORY + granted * isinstance(request, LoadRequest),
                    mend="raise memory_mib in [training.code], or give the machine more memory",
                ) from None
            raise self.filtered(error) from None
        finally:
            self._each(WorkerProcess.suspend)
            for task in (asking, watching):
                task.cancel()
            await asyncio.gather(asking, watching, return_exceptions=True)
        if isinstance(reply, TrainReply):
            self._training_cpu_s = before.cpu_s + watch.cpu_s
        self._last_request = TimeUsed(monotonic_s() - began_at, watch.cpu_s)
        self._check_result_size(request)
        return reply

    def _check_result_size(self, request: object) -> None:
        """Enforce a limit of files that follows the model; the kernel enforces one that the operator has set."""
        if not isinstance(request, InitialiseRequest | TrainRequest | MergeRequest | ExportRequest):
            return
        result = self.folder / request.file
        with suppress(FileNotFoundError):  # the caller says so
            if result.lstat().st_size > (limit := self.limits.update_bytes):
                result.unlink()
                why = f"it has more than {limit >> 20} MiB; the limit is [training.code] update_mib"
                raise AttemptFailed(f"the job's code has written too large a {result.name}", why=why, summary=EXCEEDED)

    def filtered(self, error: AttemptFailed) -> AttemptFailed:
        """Return an error of the job's own code with a ``summary`` that other sites may see."""
        assert self.code is not None, "only own code is not trusted"
        summary = summary_for_others(error, self.code.bundle, self.code.words)
        cause = "code" if is_of_code(error) else error.cause
        return AttemptFailed(error.what, why=error.why, mend=error.mend, summary=summary, cause=cause)

    def _each(self, change: Callable[[WorkerProcess], None]) -> None:
        for worker in self.workers:
            change(worker)

    async def _end(self, reason: str) -> None:
        """End the processes because they exceed a limit; does nothing without a reason."""
        if reason:
            await self.end()
            await asyncio.to_thread(self._make_room)
            raise AttemptFailed("the job's code was ended", why=reason, summary=EXCEEDED)

    def _make_room(self) -> None:
        """Delete the checkpoints if the folder is full, because each later request would be ended at once."""
        if self.room_bytes() == 0:
            for path in self.folder.glob(f"{CHECKPOINT}-*"):
                with suppress(OSError):  # the code may have made a folder instead
                    path.unlink()

    async def _ask_all(
        self,
        request: object,
        descriptors: Sequence[int] = (),
        *,
        expect: type[ReplyT],
        timeout_s: float,
        advanced: Callable[[TrainProgress], object] = lambda _: None,
    ) -> ReplyT:
        """Ask all processes; return the first one's reply.

        If one fails, all are ended, because others may wait for it.
        """

        async def ask(number: int) -> ReplyT:
            report = advanced if number == 0 else lambda _: None
            return await self.workers[number].ask(
                request, descriptors, expect=expect, timeout_s=timeout_s, advanced=report
            )

        if len(self.workers) == 1:
            return await ask(0)
        asked = [asyncio.create_task(ask(number)) for number in range(len(self.workers))]
        try:
            _, waiting = await asyncio.wait(asked, return_when=asyncio.FIRST_EXCEPTION)
            if waiting:  # the others may have noticed the failure before this process
                await asyncio.wait(waiting, timeout=NOTICED_S)
            pairs = zip(self.workers, asked, strict=True)
            if dying := [task for worker, task in pairs if not (task.done() or worker.is_alive)]:
                await asyncio.wait(dying)  # for the exit status
            failed = [number for number, task in enumerate(asked) if task.done() and task.exception()]
            cause = min(failed, key=lambda number: self.workers[number].is_alive, default=0)
            if failed:
                line = f"process {cause}: {asked[cause].exception()}"
                await asyncio.to_thread(append, self.folder.with_suffix(".log"), line)
            return await asked[cause]
        except AttemptFailed:
            await self.end()
            raise
        finally:
            for task in asked:
                task.cancel()
            await asyncio.gather(*asked, return_exceptions=True)

    def room_bytes(self) -> int:
        """How much a request may write to the work folder."""
        if self.code is None:
            return FREE_BYTES
        return max(0, self.limits.disk_bytes - size_of(self.folder, files_max=self.code.limits.files_max))

    def checked(self, metrics: Metrics) -> Metrics:
        """Return the metrics that may leave the site, and the number of samples held out.

        Raises:
            AttemptFailed: own code reports others.
        """
        if self.code is not None:
            metrics = checked_metrics(metrics, self.code.words)
        return (*metrics, ("holdout", float(self.holdout)))

    async def check_update(self, update: Path, base: Path, *, has_controls: bool) -> None:
        """Check that own code has written an update for ``base``.

        Raises:
            AttemptFailed: names, shapes or size differ, or a file is gone.
        """
        if self.code is None:
            return
        try:
            await asyncio.to_thread(_check_update, update, base, has_controls=has_controls)
        except OSError as error:
            raise AttemptFailed("the update cannot be read", why=str(error)) from None


def is_confined(sandbox: str) -> bool:
    """Whether the kernel confines a process completely; ``sandbox``: as a worker reports it."""
    return bool(re.fullmatch(r"(landlock \d+|mount namespace), seccomp", sandbox))


def check_confined(sandbox: str) -> None:
    """Check ``is_confined``.

    Raises:
        AttemptFailed: it does not, so this site runs no own code.
    """
    if not is_confined(sandbox):
        what = "this site runs no own code: its kernel cannot confine a process completely"
        raise AttemptFailed(what, why=f"it has {sandbox}", mend="atoll doctor says what to do", summary=what)


def _check_update(update: Path, base: Path, *, has_controls: bool) -> None:
    with base.open("rb") as file:
        length = int.from_bytes(file.read(LENGTH_BYTES), "little")
        header, size = header_of_update(file.read(min(length, HEADER_BYTES_MAX)), has_controls=has_controls)
    with update.open("rb") as file:
        is_equal = file.read(len(header)) == header
    if not is_equal or update.stat().st_size != len(header) + size:
        what = "the update does not have the names and shapes of the round's parameters"
        raise AttemptFailed(what, summary=what)
