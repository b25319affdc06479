"""A worker process that answers requests over a channel.

A started process inherits only its channel and a log file, and has a new environment. It runs with ``-P -s`` in
``/``, so that Python never loads code from a folder that the worker can write.
"""

import asyncio
import contextlib
import os
import signal
import socket
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import BinaryIO, Protocol, Self, TypeVar

from agent.drivers.processes.blocking_channel import Frame, pair
from agent.drivers.processes.hang_detection import hang_of
from agent.drivers.processes.job_logs import shorten
from agent.drivers.processes.oom_kills import kills
from agent.drivers.processes.process_channel import Channel
from agent.drivers.system.cpu_starvation import patient_timeout
from agent.drivers.system.python_command import SOURCE_ROOT
from agent.drivers.system.shielding import shield
from agent.foundation.errors import AtollError, Malformed
from agent.foundation.hang_criteria import Liveness
from agent.foundation.state_machine_interface import NEVER
from agent.logic.bundles.code_bundle import HASH_SEED
from agent.logic.training.trainer_messages import AttemptFailed, OutOfMemory, RequestFailed, TrainerReady, TrainProgress
from agent.wire.messagepack_codec import Tagged

ReplyT = TypeVar("ReplyT")

START_S_MAX = 60.0
"""Starting Python takes 0.2 s; it may be 30 times slower from an SD card with eight starts at once."""
DYING_S_MAX = 2.0
"""Time for a process with PyTorch to exit after its channel was closed."""
HUNG_LOOKS = 60
"""Seconds without CPU use or I/O after which a busy worker counts as hanging."""
REPORTS_PER_S_MAX = 100
"""Progress reports; a worker that sends more would keep this process busy."""
LOG_TAIL_BYTES = 4096
LAST_OUTPUT_CHARS = 300
GPU_VARIABLES = ("CUDA_VISIBLE_DEVICES", "LD_LIBRARY_PATH")
"""The only variables that a worker inherits: the agent's GPUs, and where a container has their driver."""


@contextlib.contextmanager
def channel_and_log(log: Path) -> Iterator[tuple[socket.socket, socket.socket, BinaryIO]]:
    """For a new child: both ends of its channel, and its log. Our end stays open unless the block fails.

    The child appends to the log, also after this process has shortened it.
    """
    shorten(log)
    ours, theirs = pair()
    try:
        with theirs, log.open("ab") as errors:
            yield ours, theirs, errors
    except BaseException:
        ours.close()
        raise


class Child(Protocol):
    """A process that can be ended."""

    @property
    def pid(self) -> int:
        """The process id."""
        ...

    async def end(self, patience_s: float) -> int:
        """Wait for its end, and kill it after ``patience_s``. May be called twice.

        Returns:
            Exit status, or the signal that killed it as a negative number.
        """
        ...

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal, unless it has ended."""
        ...


class SpawnedChild:
    """A direct child of this process."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    @property
    def pid(self) -> int:
        """The process id."""
        return self._process.pid

    async def end(self, patience_s: float) -> int:
        """As ``Child``."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(patience_s):
                return await self._process.wait()
        self.send_signal(signal.SIGKILL)
        return await shield(self._process.wait())

    def send_signal(self, number: signal.Signals) -> None:
        """As ``Child``."""
        with contextlib.suppress(ProcessLookupError):
            self._process.send_signal(number)


class WorkerProcess:
    """A running worker. It handles one request at a time, and is ended if it does not answer properly."""

    def __init__(
        self, name: str, child: Child, channel: Channel, log: Path, tags: tuple[Tagged, Tagged], log_start: int = 0
    ) -> None:
        """Use ``start``, or call ``wait_ready`` for a process that was created otherwise.

        ``log_start``: size of the log before the process started.
        """
        self.name = name
        self.device = self.passed_over = ""
        """As in ``TrainerReady``."""
        self.sandbox = ""
        self.runtime = ""
        self.start_s = 0.0
        self._child = child
        self._channel = channel
        self._status: int | None = None
        self._log, self._log_start = log, log_start
        self._requests, self._replies = tags
        self._is_ended = False
        self._kills = kills()
        self.idle_looks = HUNG_LOOKS
        """Seconds without CPU use or I/O after which it counts as hanging while busy."""

    @classmethod
    async def start(
        cls,
        module: str,
        *,
        name: str,
        python: str,
        folder: Path,
        threads: int,
        tags: tuple[Tagged, Tagged],
        environment: Mapping[str, str] | None = None,
    ) -> Self:
        """Start ``python -m module``; call ``wait_ready`` next.

        Args:
            module: takes ``--channel-fd`` and first sends ``TrainerReady``.
            name: for messages.
            python: the interpreter.
            folder: for temporary files; the log is ``folder.log`` beside it.
            threads: for numerical libraries.
            tags: message types of requests and replies.
            environment: further variables.

        Raises:
            AttemptFailed: the program does not exist.
        """
        log = folder.with_suffix(".log")
        with channel_and_log(log) as (ours, theirs, errors):
            log_start = errors.tell()
            command = (python, "-P", "-s", "-m", module, "--channel-fd", str(theirs.fileno()))
            try:
                process = await asyncio.create_subprocess_exec(
                    *command,
                    pass_fds=(theirs.fileno(),),
                    stdin=asyncio.subprocess.DEVNULL,
                    stdout=asyncio.subprocess.DEVNULL,
                    stderr=errors,
                    cwd="/",
                    env={**(environment or {}), **_environment(folder, threads)},
                    process_group=0,
                )
            except OSError as error:
                raise AttemptFailed(f"the {name} did not start", why=str(error)) from None
        return cls(name, SpawnedChild(process), Channel(ours), log, tags, log_start)

    async def wait_ready(self, began: float, limit_s: float | None = None) -> None:
        """Wait until it is ready; ``began``: start of the request (monotonic, seconds).

        Raises:
            AttemptFailed: it did not start; the text contains its last output.
        """
        ready = await self._reply(TrainerReady, limit_s or START_S_MAX)
        self.sandbox, self.runtime = ready.sandbox, ready.runtime
        self.device, self.passed_over = ready.device, ready.passed_over
        self.start_s = time.monotonic() - began

    @property
    def pid(self) -> int:
        """The process id."""
        return self._child.pid

    @property
    def is_alive(self) -> bool:
        """Whether it accepts requests."""
        return not self._is_ended and not self._channel.is_over

    @property
    def ended_by_itself(self) -> bool:
        """Whether the request crashed it, rather than a signal from outside or a time-out."""
        status = self._status
        return status is not None and -status not in (0, signal.SIGKILL, signal.SIGTERM)

    async def ask(
        self,
        request: object,
        descriptors: Sequence[int] = (),
        *,
        expect: type[ReplyT],
        timeout_s: float,
        advanced: Callable[[TrainProgress], object] = lambda _: None,
    ) -> ReplyT:
        """Send a request and return the reply.

        ``timeout_s`` restarts with each progress message, which is passed to ``advanced``, and does not count
        the time that the process waits for a processor. If the caller is cancelled, the process is ended.

        Raises:
            AttemptFailed: the worker answered ``RequestFailed`` and continues; or it died, timed out or sent a wrong
                reply, and was ended.
        """
        try:
            await self._channel.send(self._requests.pack(request), descriptors)
        except AtollError:
            raise await self._exit_error() from None
        except asyncio.CancelledError:
            await self.end()
            raise
        return await self._reply(expect, timeout_s, advanced)

    def suspend(self) -> None:
        """Stop the process between two requests, so that it uses no CPU."""
        if not self._is_ended:
            self._child.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Continue it before a request."""
        if not self._is_ended:
            self._child.send_signal(signal.SIGCONT)

    async def end(self, patience_s: float = 0.0) -> None:
        """Wait for the process to end, and kill it after ``patience_s``."""
        self._is_ended = True
        self._channel.close()
        status = await self._child.end(patience_s)
        self._status = status if self._status is None else self._status

    async def _reply(
        self, expect: type[ReplyT], timeout_s: float, advanced: Callable[[TrainProgress], object] = lambda _: None
    ) -> ReplyT:
        began, reports = time.monotonic(), 0
        try:
            while isinstance(reply := await self._receive(timeout_s), TrainProgress):
                reports += 1
                _check_rate(reports, time.monotonic() - began)
                advanced(reply)
        except TimeoutError:
            await self.end()
            why = f"no response within {timeout_s:g} s"
            raise AttemptFailed(f"the {self.name} was ended", why=why, summary=f"the {self.name} gave {why}") from None
        except Malformed as error:
            await self.end()
            raise AttemptFailed(f"the {self.name} was ended", why=str(error)) from None
        except asyncio.CancelledError:
            await self.end()
            raise
        if isinstance(reply, expect):
            return reply
        if isinstance(reply, RequestFailed):
            if reply.is_memory:
                raise OutOfMemory(reply.reason, summary=reply.summary, fault=reply.fault)
            raise AttemptFailed(reply.reason, summary=reply.summary, fault=reply.fault, cause="site")
        await self.end()
        raise AttemptFailed(f"the {self.name} was ended", why="its response does not match the request")

    async def _receive(self, timeout_s: float) -> object:
        async with patient_timeout(timeout_s, self.pid):
            frame = await self._frame()
        if frame is None:
            raise await self._exit_error()
        return self._decoded(*frame)

    async def _frame(self) -> Frame | None:
        """Return the next frame; None at the end.

        Raises:
            AttemptFailed: the process hung and was killed.
        """
        liveness = Liveness(self.idle_looks, NEVER, HUNG_LOOKS)
        receiving = asyncio.ensure_future(self._channel.receive())
        watching = asyncio.ensure_future(hang_of(self.pid, liveness))
        try:
            await asyncio.wait({receiving, watching}, return_when=asyncio.FIRST_COMPLETED)
            if receiving.done():
                return receiving.result()
        finally:
            receiving.cancel()
            watching.cancel()
            await asyncio.gather(receiving, watching, return_exceptions=True)
        await self.end()
        raise AttemptFailed(f"the {self.name} was ended", why=f"it hung: {watching.result()}")

    def _decoded(self, data: bytes, descriptors: list[int]) -> object:
        for descriptor in descriptors:
            os.close(descriptor)
        if descriptors:
            raise Malformed("a response came with descriptors", why="none has any")
        reply: object = self._replies.unpack(data)
        return reply

    async def _exit_error(self) -> AttemptFailed:
        """End a process whose channel is closed; return the reason as an error."""
        was_wanted = not self._is_ended
        await self.end(DYING_S_MAX)
        status = self._status
        last_output = await asyncio.to_thread(_last_line, self._log, self._log_start)
        if status is None or status >= 0:
            what = f"the {self.name} ended with status {status}"
            if last_output.startswith(MemoryError.__name__):
                what = f"the {self.name} was refused memory"
                return OutOfMemory(what, why=last_output, summary=what)
            return AttemptFailed(what, why=last_output, summary=what)
        what = f"the {self.name} was killed by {signal.Signals(-status).name}"
        if status != -signal.SIGKILL or not was_wanted:
            return AttemptFailed(what, why=last_output, summary=what)
        is_certain = kills() > self._kills
        what += ": the machine ran out of memory" if is_certain else ", most likely because memory ran out"
        return OutOfMemory(what, summary=what)


def _environment(folder: Path, threads: int) -> Mapping[str, str]:
    return {
        **{name: os.environ[name] for name in GPU_VARIABLES if name in os.environ},
        "PYTHONPATH": str(SOURCE_ROOT),
        "PYTHONDONTWRITEBYTECODE": "1",
        "PYTHONHASHSEED": HASH_SEED,
        "LC_ALL": "C.UTF-8",
        "HOME": str(folder),
        "TMPDIR": str(folder),
        "USER": "atoll",  # otherwise getpass.getuser() reads /etc/passwd
        "OMP_NUM_THREADS": str(threads),
        "OPENBLAS_NUM_THREADS": "1",  # otherwise its threads start before the sandbox
        "ORT_DISABLE_TELEMETRY": "1",
        "HF_HUB_OFFLINE": "1",  # otherwise transformers takes the sandbox's refusal for a damaged cache
        "USE_HUB_KERNELS": "NO",  # otherwise it loads no model on a GPU, because it cannot download kernels
        "TORCH_CPP_LOG_LEVEL": "ERROR",  # otherwise it warns that there are no host names in a job's network
        "TORCH_DISABLE_NATIVE_JIT": "1",  # otherwise some products on a GPU start Triton's compiler, a process
        "JOBLIB_MULTIPROCESSING": "0",  # otherwise scikit-learn warns that the sandbox has no shared memory
    }


def _check_rate(reports: int, after_s: float) -> None:
    if reports > REPORTS_PER_S_MAX * (1.0 + after_s):
        raise Malformed("it reports its progress too often")


def _last_line(log: Path, start: int) -> str:
    """Return the last line of a log that begins at ``start``."""
    try:
        with log.open("rb") as file:
            end = file.seek(0, os.SEEK_END)
            file.seek(max(min(start, end), end - LOG_TAIL_BYTES))
            lines = file.read(LOG_TAIL_BYTES).decode(errors="replace").strip().splitlines()
    except OSError:
        return ""
    return lines[-1][:LAST_OUTPUT_CHARS] if lines else ""
