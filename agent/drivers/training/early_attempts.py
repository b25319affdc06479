"""Lets a trainer begin a job's next round while its update travels (``Job.overlap``).

An early attempt consists of two requests. The first one trains until the trainer pauses between two steps, which it
answers with ``Paused``. The second one brings the last round's result, or drops the attempt. So the wait lies between
two requests, where own code is suspended and no time limit runs (``agent.workers.training.early_attempt``).
"""

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, suppress
from pathlib import Path

from agent.drivers.processes.files_passed_to_workers import created, opened
from agent.drivers.system.clock import monotonic_s
from agent.drivers.training.trainer_client import JobTrainer
from agent.foundation.errors import AtollError
from agent.foundation.frozen_struct import Struct
from agent.logic.bundles.error_summary import summary_of
from agent.logic.training.parameter_header import HEADER_BYTES_MAX
from agent.logic.training.trainer_messages import (
    AttemptFailed,
    DropRequest,
    LocalData,
    OutOfMemory,
    Paused,
    TrainProgress,
)
from agent.wire.catalog_documents import Job
from agent.wire.data_report import DataReport
from agent.wire.training_work import Span, Work

DROP_S_MIN = 5.0
"""A trainer that does not pause within this time is ended, because its code may make no steps."""
DROP_STEPS = 3
"""If that is longer, it has the time of so many steps, so that a large model keeps its optimizer."""

Advanced = Callable[[TrainProgress], object]
Fill = Callable[[Callable[[float], object]], AbstractAsyncContextManager[object]]
"""Provides the attempt's shards; it takes ``Listener.on_wait``."""
Ask = Callable[[int, Advanced], Awaitable[Paused]]
"""Sends the attempt's ``TrainRequest`` with this descriptor."""

_log = logging.getLogger("atoll.jobs")


class RoundKey(Struct):
    """What an attempt must be for, to take an early one over."""

    job: Job
    data: LocalData
    round: int
    spans: tuple[Span, ...]


class Listener(Struct):
    """Those who are told how an attempt gets on."""

    advanced: Advanced
    on_wait: Callable[[float], object]
    """As for ``ShardFolders.filled``."""


NO_LISTENER = Listener(lambda _: None, lambda _: None)


def allows_early_attempts(job: Job) -> bool:
    """A submission refuses ``overlap`` with these keys. A site does not rely on that, because steps would go unpaid."""
    has_other_rounds = job.evaluate_only or job.optional_recipe or job.correction != "none" or job.proximal
    return bool(job.overlap) and not (job.privacy.epsilon or job.privacy.secure_sum or has_other_rounds)


class EarlyAttempt:
    """One that runs or is paused. It does not hold the trainer's lock: whoever does must take it over or end it."""

    def __init__(self, key: RoundKey, trainer: JobTrainer, report: DataReport | None, last: Work | None) -> None:
        """``report``: the trainer's, which it cannot give meanwhile. ``last``: its work in the round before."""
        self.key, self.trainer, self.report = key, trainer, report
        step_s = last.seconds / last.steps if last is not None and last.steps else 0.0
        self._drop_s = max(DROP_S_MIN, DROP_STEPS * step_s)
        self._listener = NO_LISTENER
        self._task: asyncio.Task[None] | None = None
        self._is_called, self._has_stopped = asyncio.Event(), asyncio.Event()
        self._is_training = self._is_paused = False
        self.lacked_memory = False
        self.paused_at = self.used_s = 0.0
        """When it has paused, and for how long it had run by then."""

    def begin(self, fill: Fill, ask: Ask) -> None:
        """Begin to train."""
        self._task = asyncio.create_task(self._run(fill, ask))
        self._task.add_done_callback(lambda _: self._has_stopped.set())

    async def pause(self, listener: Listener) -> bool:
        """Stop it after its current step; return whether it can go on with a ``MergeRequest``."""
        self._listener = listener
        self._is_called.set()
        await self._has_stopped.wait()
        return self._is_paused

    def hand_over(self) -> None:
        """Note that the caller sends the ``MergeRequest``. The shards stay until ``end``."""
        self._is_paused = False

    async def end(self) -> None:
        """Drop it unless it was handed over, and give its shards back. The trainer stays if it stops in time."""
        try:
            with suppress(TimeoutError, AttemptFailed):
                async with asyncio.timeout(self._drop_s):
                    if self._is_training:
                        await self.pause(NO_LISTENER)
                    if self._is_paused:
                        await self.trainer.ask(DropRequest(), expect=Paused, timeout_s=self._drop_s)
                        self._is_paused = False
        finally:
            await self.kill()

    async def kill(self) -> None:
        """End it at once, with its trainer if that is still in the attempt."""
        assert self._task is not None, "it has begun"
        is_in_attempt, self._is_paused = self._is_training or self._is_paused, False
        if not self._task.cancelling():
            self._task.cancel()
        await asyncio.wait([self._task])
        if is_in_attempt:
            await self.trainer.end()

    async def _run(self, fill: Fill, ask: Ask) -> None:
        try:
            async with fill(lambda after_s: self._listener.on_wait(after_s)):  # noqa: PLW0108 - the listener changes
                began_at = monotonic_s()
                self._is_paused = (await self._train(ask)).can_go_on
                self.paused_at = monotonic_s()
                self.used_s = self.paused_at - began_at
                if self._is_paused:
                    self._has_stopped.set()
                    await asyncio.Future()  # the shards stay until this task is cancelled
        except (AtollError, OSError) as error:  # the ordinary attempt reports it, if it meets it too
            self.lacked_memory = isinstance(error, OutOfMemory)
            level = logging.WARNING if self.lacked_memory else logging.INFO
            _log.log(
                level, "job %s: round %d has not begun early: %s", self.key.job.id, self.key.round, summary_of(error)
            )

    async def _train(self, ask: Ask) -> Paused:
        """All processes see at once that a pipe is closed, and no message is left over if they have paused already."""
        reading, writing = os.pipe()
        calling = asyncio.create_task(self._is_called.wait())
        calling.add_done_callback(lambda _: os.close(writing))
        self._is_training = True
        try:
            return await ask(reading, lambda progress: self._listener.advanced(progress))  # noqa: PLW0108 - as above
        finally:
            self._is_training = False
            calling.cancel()
            os.close(reading)


def copy_update(written: Path, copy: Path, base: Path) -> None:
    """Copy a trainer's update to where its code cannot reach it, and delete the original.

    Moving it is not enough: the code may have kept the file open, and could change it after it was checked.

    Raises:
        AttemptFailed: a file cannot be opened.
        OSError: the disk is full.
    """
    try:
        with opened(written) as source, created(copy) as target:
            left = base.stat().st_size + HEADER_BYTES_MAX  # enough for the check to refuse a longer file
            while left and (sent := os.sendfile(target, source, None, left)):
                left -= sent
    finally:
        written.unlink(missing_ok=True)
