"""Starts an engine for one model, waits until it answers, copies its output to the model's log, and ends it.

The engine makes its socket in a temporary folder, which is deleted once the model is loaded. From then on only this
process can reach the socket, through a descriptor.
"""

import math
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO, Final

from agent.features.model_servers.drivers.model_server_client import OK
from agent.features.model_servers.workers.engines.engine import SOCKET, Adapter, Engine, EngineCommand
from agent.features.model_servers.workers.engines.engine_socket import PortServer, SocketServer
from agent.foundation.errors import AtollError
from agent.workers.runtime.control_channel import start_thread
from agent.workers.runtime.exceptions import LoadRefused

LOAD_S_MAX: Final = 3600.0
"""Time to read a terabyte from a disk."""
END_S: Final = 5.0
"""A process closes its connections a moment before it has ended."""
STOP_S_MAX: Final = 60.0
"""Time for the kernel to take back the memory of a large engine, before its sandbox is killed too."""
HEALTH_S_MAX: Final = 30.0
"""An engine that ignores HTTP for so long hangs."""
CRASH_S_MAX: Final = 60.0
"""An engine has ended this long after it has told of a crash. An older line has only quoted a request."""
POLL_S: Final = 0.05
LINE_BYTES_MAX: Final = 4096
LINES_KEPT: Final = 400
"""An engine's processes each print a traceback after the line with the cause."""


class EngineProcess:
    """The engine of one model, which may be started again after it has ended."""

    def __init__(
        self,
        engine: Engine,
        on_end: Callable[[], None] = lambda: None,
        on_progress: Callable[[str], None] = lambda _: None,
    ) -> None:
        """Another thread calls ``on_end`` when the engine has ended, and ``on_progress`` while it loads."""
        self.engine = engine
        self._on_end = on_end
        self._on_progress = on_progress
        self._socket = os.open(os.devnull, os.O_PATH)
        """Stands for the socket of the latest start. Its number never changes, because other threads use it."""
        server_type = PortServer if engine.port else SocketServer
        self.server = server_type(f"http://{engine.settings.engine}", address=f"/proc/self/fd/{self._socket}")
        self._process: subprocess.Popen[bytes] | None = None
        self._has_ended = threading.Event()
        self._starting = threading.Lock()
        self._is_loading = False
        self.is_stopped_for_good = False
        self._lines: deque[str] = deque(maxlen=LINES_KEPT)
        self._told_crash_at = -math.inf

    def start(self, adapters: Sequence[Adapter] = ()) -> None:
        """Start the engine, and wait until it has loaded the model. It ends with the calling thread.

        Raises:
            LoadRefused: it has ended, or takes too long.
        """
        try:
            self._start(adapters)
        except LoadRefused:
            if not self.engine.adjust_start(tuple(self._lines)):
                raise
            self._start(adapters)
        while self.engine.must_start_again():
            self.stop()
            self._start(adapters)
        try:
            self.engine.inspect(self.server)
        except AtollError:
            self.stop()
            raise

    def _start(self, adapters: Sequence[Adapter]) -> None:
        with tempfile.TemporaryDirectory(prefix="atoll-", ignore_cleanup_errors=True) as folder:
            self._launch(self.engine.make_command(Path(folder), adapters))
            until = time.monotonic() + LOAD_S_MAX
            while not self._has_loaded(Path(folder, SOCKET)):
                if self._has_ended.wait(POLL_S):
                    raise self._explain_failure(self.stop())
                if time.monotonic() > until:
                    self.stop()
                    raise LoadRefused(f"{self.engine.label} has not loaded it in {LOAD_S_MAX:g} s")
        self._is_loading = False

    def _launch(self, command: EngineCommand) -> None:
        with self._starting:
            # It does not work in the folder: Intel's MKL ends a process whose working folder is deleted.
            self._process = process = subprocess.Popen(
                command.arguments,
                cwd="/",
                env=command.environment,
                pass_fds=command.descriptors,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
            )
            self._has_ended = threading.Event()
            self._is_loading = True
            self._lines.clear()
            self._told_crash_at = -math.inf
            start_thread("output", self._copy_output, process)

    def begin_stop(self) -> None:
        """Have the engine and its children ended. A large one then needs seconds to give its memory back."""
        if (process := self._process) is not None:
            process.send_signal(self.engine.stop_signal)
            process.send_signal(signal.SIGCONT)  # a suspended sandbox would not take the signal

    def stop(self) -> str:
        """End the engine and its children, unless they have ended; return how it has."""
        if (process := self._process) is None:
            return ""
        self.begin_stop()
        if not self._has_ended.wait(STOP_S_MAX):
            process.kill()
            self._has_ended.wait()
        status = process.returncode
        return f"exit code {status}" if status >= 0 else f"killed by {signal.Signals(-status).name}"

    def stop_for_good(self) -> None:
        """As ``stop``; the thread that would start the engine again waits for ever."""
        self._starting.acquire()
        self.is_stopped_for_good = True
        self.stop()

    def await_end(self) -> bool:
        """Give an engine that has stopped listening a moment to end by itself; return whether it has."""
        return self._has_ended.wait(END_S)

    @property
    def has_told_crash(self) -> bool:
        """Whether its output has lately shown a fault. A request may have forged that, so it never ends the engine."""
        return time.monotonic() < self._told_crash_at + CRASH_S_MAX

    def find_crash(self) -> float | None:
        """Return when the engine that is ending has had a fault that a request may have caused; None if it has not."""
        assert self._process is not None
        if not self.has_told_crash:
            self.stop()
        if self.has_told_crash:  # now also by its last lines
            return self._told_crash_at
        return time.monotonic() if self.engine.is_crash(self._process.returncode) else None

    def is_healthy(self, timeout_s: float = HEALTH_S_MAX) -> bool:
        """Whether the engine says that it can answer."""
        try:
            with self.server.connect(timeout_s) as connection:
                return connection.ask("GET", "/health", is_beside=True).status == OK
        except AtollError:
            return False

    def find_cause(self) -> str:
        """Return what the engine has printed about why it has ended."""
        lines = tuple(self._lines)
        return self.engine.find_cause(lines) or "".join(lines[-1:])

    def _has_loaded(self, address: Path) -> bool:
        try:
            found = os.open(address, os.O_PATH | os.O_NOFOLLOW)
        except FileNotFoundError:
            return False
        os.dup2(found, self._socket, inheritable=False)
        os.close(found)
        return self.is_healthy()

    def _explain_failure(self, end: str) -> LoadRefused:
        is_killed = "SIGKILL" in end and not self.engine.kills_itself
        why = "probably it does not fit the memory" if is_killed else self.find_cause()
        return LoadRefused(f"{self.engine.label} cannot load it ({end})", why=why, mend=self.engine.advise(why))

    def _copy_output(self, process: "subprocess.Popen[bytes]") -> None:
        """Copy the engine's output to the model's log, until it ends."""
        assert process.stdout is not None
        with process:
            for line in _read_lines(process.stdout):
                if self._is_loading and (progress := self.engine.read_progress(line)):
                    self._on_progress(progress)
                if self.engine.tells_crash(line) and not self.has_told_crash:
                    self._told_crash_at = time.monotonic()
                if self.engine.read_output(line):
                    self._lines.append(line)
                    with suppress(OSError):  # a full disk must not end the engine
                        os.write(sys.stderr.fileno(), f"{line}\n".encode())
        self._has_ended.set()
        self._on_end()


def _read_lines(output: IO[bytes]) -> Iterator[str]:
    """Yield each line as soon as it has ended. A progress bar ends its lines with a carriage return."""
    unfinished = b""
    while piece := os.read(output.fileno(), LINE_BYTES_MAX):
        *lines, unfinished = (unfinished + piece).replace(b"\r", b"\n").split(b"\n")
        if len(unfinished) >= LINE_BYTES_MAX:
            lines.append(unfinished)
            unfinished = b""
        yield from (line.decode("utf-8", "replace").rstrip() for line in lines if line.strip())
    if unfinished.strip():
        yield unfinished.decode("utf-8", "replace").rstrip()
