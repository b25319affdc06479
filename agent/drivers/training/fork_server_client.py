"""Client of the fork server (``agent.workers.training.fork_server``), which starts workers in milliseconds.

The fork server starts with the first worker and ends some time after the last one, so that the site's next job,
export or mean starts quickly.
"""

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Coroutine, Mapping
from pathlib import Path
from typing import Any, Literal, TypeVar

from agent.drivers.processes.process_channel import Channel
from agent.drivers.system.linux_calls import pidfd_open, pidfd_send_signal
from agent.drivers.system.platforms import KILLED
from agent.drivers.system.shielding import shield
from agent.drivers.training.worker_process import WorkerProcess, channel_and_log
from agent.logic.training.aggregation_messages import FROM_AGGREGATION, TO_AGGREGATION
from agent.logic.training.privacy_filter_messages import FROM_GATE, TO_GATE
from agent.logic.training.trainer_messages import (
    FROM_FORK_SERVER,
    FROM_TRAINER,
    TO_FORK_SERVER,
    TO_TRAINER,
    AttemptFailed,
    ForkReply,
    ForkRequest,
    Rank,
    ReapReply,
    ReapRequest,
)
from agent.wire.worker_settings import GPU_REQUIRED, GPU_START_S_MAX, NO_DEVICE, DeviceSettings

ValueT = TypeVar("ValueT")
Kind = Literal["trainer", "aggregation", "gate"]
TAGS = {
    "trainer": (TO_TRAINER, FROM_TRAINER),
    "aggregation": (TO_AGGREGATION, FROM_AGGREGATION),
    "gate": (TO_GATE, FROM_GATE),
}
FORK_S_MAX = 120.0
"""The first fork waits for the import of PyTorch: usually 2 s, perhaps 30 s from a slow SD card on a busy
machine."""
REAP_S_MAX = 10.0
"""Time-out of requests that are answered at once."""
GOODBYE_S_MAX = 1.0
"""Time for workers to end when the site stops, which must take less than four seconds in all."""
POLL_S = 0.02
"""Polling interval for a child's end without pidfd (before Linux 5.3)."""


class ForkedChild:
    """A worker that the fork server has started."""

    def __init__(self, pid: int, fork_server: WorkerProcess, owner: "ForkServerClient") -> None:
        """``pid`` was not reaped yet, so the pidfd refers to this child."""
        self.pid = pid
        self._fork_server, self._owner = fork_server, owner
        self._pidfd = _open_pidfd(pid)
        self._status: int | None = None
        self._ending: asyncio.Task[int] | None = None

    async def end(self, patience_s: float) -> int:
        """As ``agent.drivers.training.worker_process.Child``; it also completes if the caller is cancelled."""
        if self._ending is None:
            self._ending = self._owner.spawn(self._ended(patience_s))
        return await shield(self._ending)

    async def _ended(self, patience_s: float) -> int:
        try:
            if await self._is_gone_within(patience_s):
                if self._status is None:
                    self._send(signal.SIGKILL)  # for what is left of its group
                return await self._final_status()
            self._send(signal.SIGKILL)
            await self._is_gone_within(None)
            # The status is known, but the fork server must reap the child.
            self._owner.spawn(self._final_status())
            return KILLED
        finally:
            if self._pidfd is not None:
                os.close(self._pidfd)
            self._owner.ended(self)

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal, as in ``agent.drivers.training.worker_process.Child``.

        Does nothing once the worker is being ended, because its pidfd may be closed.
        """
        if self._ending is None:
            self._send(number)

    def _send(self, number: signal.Signals) -> None:
        with contextlib.suppress(ProcessLookupError):
            if self._pidfd is None:
                os.kill(self.pid, number)
            else:
                pidfd_send_signal(self._pidfd, number)
            # Also to the compilers that it has started. It was not reaped, so the number is still its group's.
            os.killpg(self.pid, number)

    async def _is_gone_within(self, patience_s: float | None) -> bool:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(patience_s):
                if self._pidfd is not None:
                    await _readable(self._pidfd)
                    return True
                while self._status is None:
                    self._status = await self._ask_status()
                    await asyncio.sleep(POLL_S)
                return True
        return False

    async def _final_status(self) -> int:
        if self._status is None:
            self._status = await self._ask_status()
        return KILLED if self._status is None else self._status

    async def _ask_status(self) -> int | None:
        """Ask for its exit status; None: still running. If the fork server has ended, the child was killed with it."""
        asking = self._owner.spawn(self._owner.ask(self._fork_server, ReapRequest(self.pid)))
        try:
            reply = await shield(asking)
        except AttemptFailed:
            return KILLED
        return reply.status


class ForkServerClient:
    """Starts the fork server on demand and stops it some time after the last worker."""

    def __init__(
        self,
        *,
        folder: Path,
        python: str,
        threads: int,
        kept_s: float,
        gpu: int = -1,
        device: DeviceSettings = NO_DEVICE,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        """Store the settings; nothing is started yet.

        Args:
            folder: the log is ``folder.log`` beside it.
            python: the interpreter.
            threads: limit for numerical libraries in each worker.
            kept_s: how long it stays without workers.
            gpu: the one that trainers may use; -1: none.
            device: how trainers open it.
            environment: further variables of all workers.
        """
        self._folder, self._python, self._threads, self._kept_s = folder, python, threads, kept_s
        self._gpu, self._device, self._environment = gpu, device, environment
        self._process: WorkerProcess | None = None
        self._lock = asyncio.Lock()
        self._forking = 0
        self._children: set[ForkedChild] = set()
        self._idle_timer: asyncio.TimerHandle | None = None
        self._is_closed = False
        self._tasks: set[asyncio.Task[Any]] = set()

    @property
    def process(self) -> WorkerProcess | None:
        """The running fork server, if any."""
        return self._process

    async def fork(
        self,
        kind: Kind,
        *,
        folder: Path,
        dataset: Path | None,
        memory_bytes: int | None,
        file_bytes: int = 0,
        threads: int = 0,
        uses_optimizers: bool = False,
        rank: Rank = Rank(),  # noqa: B008 - frozen
        packages: Path | None = None,
        base: Path | None = None,
        has_code: bool = False,
        samples: str = "",
        may_use_nccl: bool = False,
        may_compile: bool = False,
    ) -> WorkerProcess:
        """Start a worker and wait until it is ready.

        Args:
            kind: what the worker does.
            folder: the worker's own; its log is ``folder.log`` beside it.
            dataset: file or folder that the worker may read.
            memory_bytes: limit of its private memory.
            file_bytes: limit of each file that it writes; 0: as large as parameters may be.
            threads: limit for its numerical libraries; 0: the default of all workers.
            uses_optimizers: see ``ForkRequest``.
            rank: its place among those that train together.
            packages: folder with packages that the job's code brings.
            base: see ``ForkRequest``.
            has_code: see ``ForkRequest``.
            samples: see ``ForkRequest``.
            may_use_nccl: see ``ForkRequest``.
            may_compile: see ``ForkRequest``.

        Raises:
            AttemptFailed: it did not start; the text says why.
        """
        request = ForkRequest(
            kind,
            str(folder),
            str(dataset or ""),
            threads or self._threads,
            memory_bytes or 0,
            file_bytes,
            self._gpu if kind == "trainer" else -1,
            uses_optimizers,
            rank,
            str(packages or ""),
            base=str(base or ""),
            has_code=has_code,
            samples=samples,
            device=self._device,
            may_use_nccl=may_use_nccl,
            may_compile=may_compile,
        )
        return await self.start(request, folder.with_suffix(".log"))

    async def start(self, request: ForkRequest, log: Path) -> WorkerProcess:
        """As ``fork``, for a complete request."""
        began, is_slow = time.monotonic(), request.gpu >= 0 or request.rank.network != "private"
        self._forking += 1
        try:
            forking = self.spawn(self._forked(request, log))
            try:
                worker = await shield(forking)
            except asyncio.CancelledError:
                forking.add_done_callback(self._end_unwanted)
                raise
            await worker.wait_ready(began, GPU_START_S_MAX if is_slow else None)
            if worker.passed_over and self._device.is_required:
                await worker.end()
                raise AttemptFailed(GPU_REQUIRED, why=worker.passed_over)
        finally:
            self._forking -= 1
            self.ended(None)
        return worker

    async def close(self) -> None:
        """End the fork server and all workers; running requests fail."""
        self._is_closed = True
        self._cancel_idle_timer()
        # End the workers first, while the fork server can reap them; orphans are left to pid 1.
        for child in tuple(self._children):
            self.spawn(child.end(0.0))
        loop = asyncio.get_running_loop()
        until_s = loop.time() + GOODBYE_S_MAX
        while self._tasks and (left_s := until_s - loop.time()) > 0:
            await asyncio.wait(self._tasks, timeout=left_s)
        await self._end()
        while self._tasks or self._children:
            ends = (child.end(0.0) for child in tuple(self._children))
            await asyncio.gather(*ends, *self._tasks, return_exceptions=True)

    def ended(self, child: ForkedChild | None) -> None:
        """Record that a worker or a start has ended; after the last one the fork server stops later."""
        if child is not None:
            self._children.discard(child)
        self._cancel_idle_timer()
        if self._process is not None and not self._is_wanted() and not self._is_closed:
            loop = asyncio.get_running_loop()
            self._idle_timer = loop.call_later(self._kept_s, lambda: self.spawn(self._stop_if_idle()))

    def spawn(self, work: Coroutine[Any, Any, ValueT]) -> asyncio.Task[ValueT]:
        """Run a task that outlives its caller; ``close`` waits for it."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def ask(self, fork_server: WorkerProcess, request: ReapRequest) -> ReapReply:
        """Send a request; one at a time.

        Raises:
            AttemptFailed: the fork server has ended.
        """
        async with self._lock:
            return await fork_server.ask(request, expect=ReapReply, timeout_s=REAP_S_MAX)

    def _is_wanted(self) -> bool:
        return bool(self._forking or self._children)

    async def _forked(self, request: ForkRequest, log: Path) -> WorkerProcess:
        async with self._lock:
            fork_server = await self._ensure_running()
            with channel_and_log(log) as (ours, theirs, errors):
                log_start = errors.tell()
                given = (theirs.fileno(), errors.fileno())
                reply = await fork_server.ask(request, given, expect=ForkReply, timeout_s=FORK_S_MAX)
            child = ForkedChild(reply.pid, fork_server, self)
            self._children.add(child)
        return WorkerProcess(request.kind, child, Channel(ours), log, TAGS[request.kind], log_start)

    async def _ensure_running(self) -> WorkerProcess:
        if self._process is not None and not self._process.is_alive:
            await self._end()
        self._check_open()
        if self._process is None:
            self._process = started = await WorkerProcess.start(
                "agent.workers.training.fork_server",
                name="fork-server",
                python=self._python,
                folder=self._folder,
                threads=self._threads,
                tags=(TO_FORK_SERVER, FROM_FORK_SERVER),
                environment=self._environment,
            )
            try:
                self._check_open()
            except AttemptFailed:
                await self._end()
                raise
            await started.wait_ready(time.monotonic())
        return self._process

    def _check_open(self) -> None:
        if self._is_closed:
            raise AttemptFailed("this site is stopping")

    async def _stop_if_idle(self) -> None:
        async with self._lock:
            if not self._is_wanted():
                await self._end()

    async def _end(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            await process.end()

    def _end_unwanted(self, forking: asyncio.Task[WorkerProcess]) -> None:
        if not forking.cancelled() and forking.exception() is None:
            self.spawn(forking.result().end())

    def _cancel_idle_timer(self) -> None:
        if self._idle_timer is not None:
            self._idle_timer.cancel()
            self._idle_timer = None


def _open_pidfd(pid: int) -> int | None:
    """Open a pidfd; None before Linux 5.3."""
    try:
        return pidfd_open(pid)
    except OSError:
        return None


async def _readable(descriptor: int) -> None:
    loop = asyncio.get_running_loop()
    is_readable = asyncio.Event()
    loop.add_reader(descriptor, is_readable.set)
    try:
        await is_readable.wait()
    finally:
        loop.remove_reader(descriptor)
