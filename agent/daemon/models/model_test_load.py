"""Tries a model in a separate worker process before it is published.

The process has the same sandbox, limits and checks as a serving worker, and one that runs code may call other models.
It runs at the lowest priority with one thread, so that it does not delay requests, and ends with the trial.
"""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path

from agent.daemon.models.worker_plan import Launch
from agent.drivers.processes.child_process import Callbacks, ChildProcess
from agent.drivers.system.cpu_starvation import patient_timeout
from agent.drivers.training.trainer_client import check_confined
from agent.foundation.errors import Busy, UsageError
from agent.foundation.memory_shortage import find_shortage
from agent.logic.training.trainer_messages import AttemptFailed
from agent.wire import worker_messages

START_TIMEOUT_S = 60.0
"""A worker needs one second to import its libraries, on a small busy machine ten."""
TRIAL_TIMEOUT_S = 900.0
"""Some accelerators take this long to compile a model."""
NICENESS = 19
UNCHECKED = "to publish it without this check, add --no-check"

TrialResult = worker_messages.ModelLoaded | worker_messages.ModelRefused


class ModelTestLoad:
    """A worker process that tries one model."""

    def __init__(
        self,
        launch: Launch,
        *,
        log: Path | None = None,
        connect: Callable[[ChildProcess], None] = lambda _: None,
        needs_sandbox: bool = False,
        needs: str = "install onnxruntime here, or push at a site that has it",
        mend: str = "export it anew, perhaps with another opset_version",
    ) -> None:
        """``connect`` gives the process a gateway.

        ``needs_sandbox``: only a complete sandbox may run the model. ``needs``: what helps if the
        process does not start. ``mend``: what helps if the model ends it.
        """
        self._connect, self._needs_sandbox, self._needs, self._mend = (connect, needs_sandbox, needs, mend)
        self._gpu_start_s = launch.gpu_start_s
        loop = asyncio.get_running_loop()
        self._spawned: asyncio.Future[None] = loop.create_future()
        self._ready: asyncio.Future[None] = loop.create_future()
        self._answer: asyncio.Future[TrialResult] = loop.create_future()
        self._child = ChildProcess(
            "model-trial",
            launch.module,
            worker_messages.TO_WORKER.pack(launch.settings),
            Callbacks(self._received, self._gone, self._started),
            launch.environment,
            log,
        )

    async def run(self, message: worker_messages.LoadModel, descriptors: Sequence[int]) -> worker_messages.ModelLoaded:
        """Load the model from its files' ``descriptors`` (which the caller closes) and run it.

        Raises:
            UsageError: it cannot be served; says why.
            Busy: it cannot be tried at this site.
        """
        async with self.running(message, descriptors) as loaded:
            return loaded

    @contextlib.asynccontextmanager
    async def running(
        self, message: worker_messages.LoadModel, descriptors: Sequence[int]
    ) -> AsyncIterator[worker_messages.ModelLoaded]:
        """As ``run``, but the process keeps the model until the block ends."""
        life = asyncio.create_task(self._child.run(), name="model-trial")
        try:
            yield self._loaded(await self._await_result(message, descriptors))
        finally:
            await self._child.stop()
            with contextlib.suppress(asyncio.CancelledError):
                await life

    @staticmethod
    def _loaded(answer: TrialResult) -> worker_messages.ModelLoaded:
        if isinstance(answer, worker_messages.ModelLoaded):
            return answer
        if find_shortage(answer.reason):
            raise Busy(
                "the model is too big to be tried at this site",
                why=answer.reason,
                mend=f"push it at a site with more memory; {UNCHECKED}",
            )
        if answer.is_temporary:
            raise Busy("the model cannot be tried now", why=answer.reason, mend=UNCHECKED)
        raise UsageError("the model cannot be served", why=answer.reason)

    async def _await_result(self, message: worker_messages.LoadModel, descriptors: Sequence[int]) -> TrialResult:
        try:
            await asyncio.wait((self._spawned, self._ready), return_when=asyncio.FIRST_COMPLETED)
            async with patient_timeout(START_TIMEOUT_S + self._gpu_start_s, self._child.pid):
                await self._ready
            self._child.post(worker_messages.TO_WORKER.pack(message), descriptors)
            async with patient_timeout(TRIAL_TIMEOUT_S, self._child.pid):
                return await self._answer
        except TimeoutError:
            raise Busy(
                "the model could not be tried at this site in time",
                why=f"the limit is {TRIAL_TIMEOUT_S:g} s",
                mend=UNCHECKED,
            ) from None

    def _started(self) -> None:
        if not self._spawned.done():
            self._spawned.set_result(None)
        # Set it before threads start, because they inherit it.
        if (pid := self._child.pid) is not None:
            with contextlib.suppress(OSError):
                os.setpriority(os.PRIO_PROCESS, pid, NICENESS)

    def _received(self, data: bytes) -> None:
        message = worker_messages.FROM_WORKER.unpack(data)
        if isinstance(message, worker_messages.WorkerReady):
            if not self._ready.done():
                self._begin(message.sandbox)
        elif isinstance(message, TrialResult) and not self._answer.done():
            self._answer.set_result(message)

    def _begin(self, sandbox: str) -> None:
        """Let the process have the model, unless that is code and the sandbox is incomplete."""
        try:
            if self._needs_sandbox:
                check_confined(sandbox)
        except AttemptFailed as error:
            self._ready.set_exception(Busy("the model cannot be tried at this site", why=str(error), mend=UNCHECKED))
        else:
            self._connect(self._child)
            self._ready.set_result(None)

    def _gone(self, reason: str) -> None:
        """The process ended by itself: before it was ready a library is missing, afterwards the model is at fault."""
        no_worker = Busy(
            "no model can be tried at this site",
            why=f"its model worker does not start ({reason}); the log says why, and atoll doctor",
            mend=f"{self._needs}; {UNCHECKED}",
        )
        if "SIGKILL" in reason:
            ended: Exception = Busy(
                "the model could not be tried at this site",
                why="the process was killed, probably because memory ran out",
                mend=f"push it at a site with more memory; {UNCHECKED}",
            )
        else:
            ended = UsageError(
                "the model cannot be served", why=f"the process that loads it crashes ({reason})", mend=self._mend
            )
        if not self._ready.done():
            self._ready.set_exception(no_worker)
        elif not self._answer.done():
            self._answer.set_exception(ended)
