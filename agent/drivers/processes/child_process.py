"""Supervises a child process: starts it, restarts it with back-off when it ends or hangs, and stops it.

Children are spawned and not forked, because ONNX Runtime hangs with a session inherited over fork.
They get a minimal environment and end by themselves when their channel closes.
"""

import asyncio
import contextlib
import logging
import os
import signal
import socket
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import nullcontext
from pathlib import Path
from types import MappingProxyType

from agent.drivers.processes.blocking_channel import pair
from agent.drivers.processes.early_start import EarlyProcess, describe_child, take_over
from agent.drivers.processes.hang_detection import hang_of
from agent.drivers.processes.process_channel import Channel
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.memory_tuning import resident_bytes
from agent.drivers.system.python_command import code_path
from agent.foundation.backoff import Backoff
from agent.foundation.errors import AtollError, Busy
from agent.foundation.frozen_struct import Struct
from agent.foundation.hang_criteria import IDLE_LOOKS, Liveness
from agent.wire.answers.status import Process

RESTART = Backoff(first_s=0.1, max_s=10.0)
STEADY_S = 30.0
"""After running this long, the back-off starts over."""
UNSTEADY_S = 60.0
"""A child that ended more recently counts as unsteady; longer than the longest back-off."""
STOP_TIMEOUT_S = 1.5
"""Time between SIGTERM and SIGKILL; the whole site stops within 5 s."""
START_LOOKS = 60
"""Checks for which a starting child may wait for a device or a lock before its first message."""
BACKLOG_FRAMES_MAX = 65_536
"""Messages that may wait for a child. One change of the catalog can bring several for each of thousands of models."""
KEPT_VARIABLES = (
    "PATH",
    "HOME",
    "LANG",
    "LC_ALL",
    "TZ",
    "VIRTUAL_ENV",
    "LD_LIBRARY_PATH",
    "CUDA_VISIBLE_DEVICES",
    "CUDA_DEVICE_ORDER",
    "TMPDIR",
)
"""Variables that a child inherits; no secrets and no settings of other programs."""

_log = logging.getLogger("atoll.processes")

_Started = asyncio.subprocess.Process | EarlyProcess


def bare_environment() -> dict[str, str]:
    """The environment of a child."""
    kept = {name: os.environ[name] for name in KEPT_VARIABLES if name in os.environ}
    # CUDA would number the fastest GPU first, unlike nvidia-smi, the sensors and the settings.
    kept.setdefault("CUDA_DEVICE_ORDER", "PCI_BUS_ID")
    return {**kept, **code_path(), "ORT_DISABLE_TELEMETRY": "1", "PYTHONUNBUFFERED": "1"}


class Callbacks(Struct):
    """Called in the event loop when something happens to the child."""

    received: Callable[[bytes], None]
    gone: Callable[[str], None]
    started: Callable[[], None] = lambda: None
    ping: bytes = b""
    """Message that a healthy child answers at once; empty: it is not checked for hanging."""
    working_looks: int = 60
    """See ``Liveness``."""
    start_looks: int = 0
    """Added to ``START_LOOKS``."""
    before_restart: Callable[[], Awaitable[None]] | None = None


class ChildProcess:
    """A supervised process."""

    def __init__(
        self,
        name: str,
        module: str,
        settings: bytes,
        callbacks: Callbacks,
        environment: Mapping[str, str] = MappingProxyType({}),
        log: Path | None = None,
        descriptors: Sequence[int] = (),
    ) -> None:
        """Runs ``python -m module --channel-fd N`` with ``environment`` added to the minimal one.

        ``settings``: the first message to each process. Nothing else is sent until ``callbacks.started``.
        ``log``: the file to which its output is appended; None: this process's own output.
        ``descriptors``: open files that each process gets with that message.
        """
        self._descriptors = tuple(descriptors)
        self._log = log
        self.name, self.restarts = name, 0
        self._last_end, self._ended_at = "", float("-inf")
        self.state = "starting"
        self._module, self._settings, self._callbacks = module, settings, callbacks
        self._environment = dict(environment)
        self._process: _Started | None = None
        self._channel: Channel | None = None
        self._is_stopping = self._skips_backoff = self._is_pinged = False
        self._liveness, self._hang = Liveness(), ""
        self._is_renewing = False

    @property
    def pid(self) -> int | None:
        """Process id while it runs."""
        process = self._process
        return process.pid if process is not None and process.returncode is None else None

    def status(self) -> Process:
        """Its row among the ``processes`` of ``atoll status``."""
        return Process(
            name=self.name, pid=self.pid, state=self.state, restarts=self.restarts, rss_bytes=resident_bytes(self.pid)
        )

    def unsteady(self, now: float) -> str:
        """Why and when it ended recently; empty if it did not."""
        ago_s = now - self._ended_at
        if ago_s > UNSTEADY_S:
            return ""
        return f"{self.state}; it ended {ago_s:.0f} s ago ({self._last_end}), {self.restarts} restarts"

    async def run(self) -> None:
        """Keep it running until ``stop``."""
        delay_s = RESTART.first_s
        while not self._is_stopping:
            began = monotonic_s()
            reason = await self._run_once()
            if self._is_ended():
                break
            if monotonic_s() - began > STEADY_S:
                delay_s = RESTART.first_s
            self.state = f"restarting: {reason}"
            if not self._is_renewing:
                self._last_end = reason
                self._ended_at = monotonic_s()
            self._is_renewing = False
            self._callbacks.gone(reason)
            if self._skips_backoff:
                self._skips_backoff, delay_s = False, RESTART.first_s
            _log.warning("%s ended (%s); it is started again in %.1f s", self.name, reason, delay_s)
            if self._callbacks.before_restart is not None:
                await self._callbacks.before_restart()
            await asyncio.sleep(delay_s)
            delay_s = RESTART.next_s(delay_s)
            self.restarts += 1
        self.state = "stopped"

    def configure(self, settings: bytes) -> None:
        """Send the running process other settings, and start later ones with them."""
        if settings != self._settings:
            self._settings = settings
            self.post(settings)

    def skip_backoff(self) -> None:
        """Restart without back-off, because somebody else ended the child; call it in the ``gone`` callback."""
        self._skips_backoff = True

    def _is_ended(self) -> bool:
        return self._is_stopping  # ``stop`` may have been called during an await

    async def _start(self) -> tuple[_Started, socket.socket]:
        """Return a new process, and this end of its channel."""
        environment = bare_environment() | self._environment
        if self._log is None and (early := take_over(self._module, environment)) is not None:
            return early, early.channel
        ours, theirs = pair()
        try:
            with theirs, nullcontext() if self._log is None else self._log.open("ab") as output:
                options = describe_child(self._module, theirs, environment)
                command = options.pop("args")
                return await asyncio.create_subprocess_exec(*command, stdout=output, stderr=output, **options), ours
        except BaseException:
            ours.close()
            raise

    async def _run_once(self) -> str:
        try:
            process, connection = await self._start()
        except OSError as error:
            return f"cannot be started: {error}"
        self._process = process
        self._channel = channel = Channel(connection, BACKLOG_FRAMES_MAX)
        self.post(self._settings, self._descriptors)
        if self._is_ended():
            await self._end(process)
        self.state, self._hang = "running", ""
        looks = START_LOOKS + self._callbacks.start_looks
        self._liveness = Liveness(looks, max(looks, self._callbacks.working_looks))
        self._is_pinged = True  # the first message comes from the child, when it has started
        self._callbacks.started()
        watching = asyncio.create_task(self._watch(process))
        try:
            while (frame := await channel.receive()) is not None:
                data, descriptors = frame
                for descriptor in descriptors:  # no message of a child needs any
                    os.close(descriptor)
                self._answered()
                self._callbacks.received(data)
        except AtollError as error:
            _log.warning("%s sent an invalid message: %s", self.name, error)
        finally:
            watching.cancel()
            channel.close()
            self._channel = None
        # The channel closes when the process ends; kill one that goes on without it.
        try:
            async with asyncio.timeout(STOP_TIMEOUT_S):
                code = await process.wait()
        except TimeoutError:
            process.kill()
            code = await process.wait()
        return f"it hung: {self._hang}" if self._hang else _exit_reason(code)

    async def _watch(self, process: _Started) -> None:
        """Kill the process if it hangs."""
        if not self._callbacks.ping:
            return
        self._hang = await hang_of(process.pid, self._liveness, self._ping)
        _log.error("%s hangs and is ended: %s", self.name, self._hang)
        self.state = f"hangs: {self._hang}"
        with contextlib.suppress(ProcessLookupError):
            process.kill()

    def _ping(self) -> None:
        if not self._is_pinged:
            self._is_pinged = self.post(self._callbacks.ping)

    def _answered(self) -> None:
        self._is_pinged, liveness = False, self._liveness
        liveness.answered()
        liveness.idle_looks, liveness.working_looks = IDLE_LOOKS, self._callbacks.working_looks

    def kill(self) -> None:
        """End the process at once; it is started again."""
        if (process := self._process) is not None:
            with contextlib.suppress(ProcessLookupError):
                process.kill()

    def renew(self) -> None:
        """As ``kill``, for a process that has no fault, and so does not count as unsteady."""
        self._is_renewing = True
        self.kill()

    async def send(self, data: bytes) -> bool:
        """As ``post``, but wait until the kernel has taken the message or the child is gone."""
        return self.post(data) and await self.drain()

    async def drain(self) -> bool:
        """Wait until the kernel has taken the messages so far; False if the child is gone."""
        if self._channel is not None:
            with contextlib.suppress(AtollError):
                await self._channel.drain()
                return True
        return False

    def post(self, data: bytes, descriptors: Sequence[int] = ()) -> bool:
        """Send to the child; False if it is not running, or is ended because it does not read."""
        if self._channel is None:
            return False
        try:
            self._channel.post(data, descriptors)
        except Busy:
            # It must not go on without this message. The next process is told everything anew.
            self._hang = f"{BACKLOG_FRAMES_MAX:,} messages waited for it"
            self.kill()
            return False
        except AtollError:
            return False
        return True

    async def finish(self, timeout_s: float) -> None:
        """Wait for a child that was told to end; stop it after ``timeout_s``."""
        self._is_stopping = True
        if self._process is not None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await self._process.wait()
        await self.stop()

    async def stop(self) -> None:
        """Send SIGTERM, then SIGKILL if needed."""
        self._is_stopping = True
        process = self._process
        if process is not None and process.returncode is None:
            await self._end(process)

    async def _end(self, process: _Started) -> None:
        with contextlib.suppress(ProcessLookupError):
            process.send_signal(signal.SIGTERM)
        try:
            async with asyncio.timeout(STOP_TIMEOUT_S):
                await process.wait()
        except TimeoutError:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()


def _exit_reason(code: int) -> str:
    if code >= 0:
        return f"exit code {code}"
    with contextlib.suppress(ValueError):
        return f"killed by {signal.Signals(-code).name}"
    return f"killed by signal {-code}"
