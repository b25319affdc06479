"""Starts llama-server for one model, and connects to it.

The server gets its files as links in a temporary folder, where it also makes its socket. The folder is deleted once the
model is loaded. From then on only this process can reach the socket, through a descriptor, and nothing is left if it is
killed.
"""

import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path
from typing import Final

from agent.drivers.system.python_command import module_command
from agent.features.model_servers.drivers.model_server_client import ModelServer, ServerConnection
from agent.features.model_servers.workers.llama_server_dry_run import SANDBOX, DryRunResult, rehearse
from agent.features.model_servers.workers.llama_server_model import CONTEXT, LlamaServerModel
from agent.features.model_servers.workers.llama_server_placement import VERBOSITY, Placement
from agent.foundation.errors import AtollError, Unreachable
from agent.wire.worker_settings import LlamaServerSettings
from agent.workers.runtime.control_channel import start_thread
from agent.workers.runtime.exceptions import LoadRefused

SOCKET: Final = "server.sock"
"""The ending tells llama-server that this is not a host's name."""
LOAD_S_MAX: Final = 3600.0
"""Time to read a terabyte from a disk."""
END_S: Final = 5.0
"""A process closes its connections a moment before it has ended."""
POLL_S: Final = 0.05
LINE_BYTES_MAX: Final = 4096
_FAULT: Final = re.compile(r"(?:error|failed|unknown|invalid|GGML_ASSERT)\b.*", re.IGNORECASE)
"""The first line with one of these words names the cause; those after it only say that loading has failed."""
_GPU_ERROR: Final = re.compile(r"(?:[\d.]+ )?(?:E )?((?:CUDA|ROCm) error: .*)")
"""The server aborts after this line."""
_LEVEL: Final = re.compile(r"(?:[\d.]+ )?([DIWE]) ")
"""Begins a message: its time and level. Further lines of a message have neither."""


class SocketServer(ModelServer):
    """A model server on a Unix socket, whose path is its ``address``."""

    __slots__ = ()

    @property
    def label(self) -> str:
        """As ``ModelServer.label``."""
        return self.url

    def connect(self, timeout_s: float | None = None) -> ServerConnection:
        """As ``ModelServer.connect``."""
        connected = socket.socket(socket.AF_UNIX)
        try:
            connected.settimeout(timeout_s)
            connected.connect(self.address)
        except OSError as error:
            connected.close()
            raise self.unreachable(error) from None
        return ServerConnection(self, connected, "localhost", 80)

    def unreachable(self, error: Exception) -> Unreachable:
        """As ``ModelServer.unreachable``."""
        return Unreachable(
            "llama-server does not answer",
            why=(error.strerror if isinstance(error, OSError) else "") or type(error).__name__,
            mend="the site starts it again; ask again",
        )


class LlamaServerProcess:
    """The server of one model, which may be started again after it has ended. It is its worker's ``GpuLibrary``."""

    def __init__(self, settings: LlamaServerSettings) -> None:
        self._settings = settings
        self._socket = os.open(os.devnull, os.O_PATH)
        """Stands for the socket of the latest server. Its number never changes, because other threads use it."""
        self.server = SocketServer("http://llama-server", address=f"/proc/self/fd/{self._socket}")
        self._process: subprocess.Popen[bytes] | None = None
        self._has_ended = threading.Event()
        self._fault = ""
        """What the server has printed about why it fails."""
        self._gpu_error = ""
        self.has_ram_cache = False
        """Whether the next server may keep the prompts that have left its slots."""
        self.has_less_context = False
        """Whether the latest server has reduced its context to fit the GPU's free memory."""
        self._last_line: deque[str] = deque(maxlen=1)
        self.placement = Placement()
        """Where the latest server has the model."""
        self._is_listening = threading.Event()
        """The server's output has been read up to the end of loading."""

    def start(self, name: str, model: LlamaServerModel, on_end: Callable[[], None], *, has_gpu: bool = False) -> None:
        """Start the server, and wait until it has loaded the model. It ends with the calling thread.

        ``name``: the model's name in answers. ``on_end`` is called by another thread when the server has ended.
        ``has_gpu``: the server may find one, so ``placement`` is read from its output.

        Raises:
            LoadRefused: it has ended, or takes too long.
        """
        options = VERBOSITY if has_gpu else ()
        tokens = self._start(name, model, on_end, options, has_context=True)
        self.has_less_context = self.placement.oversized_context == tokens
        if self.has_less_context:
            # llama.cpp never reduces a context that is set, and moves layers to the CPU instead. Leaving it unset
            # from the start would let one model take all of the GPU's memory.
            self.stop()
            self._start(name, model, on_end, options, has_context=False)

    def _start(
        self,
        name: str,
        model: LlamaServerModel,
        on_end: Callable[[], None],
        options: tuple[str, ...],
        *,
        has_context: bool,
    ) -> int:
        """Start one server; return the context that the site's settings allow."""
        # Those limits are for this process's numpy.
        inherited = {key: setting for key, setting in os.environ.items() if not key.endswith("_NUM_THREADS")}
        settings = self._settings
        with tempfile.TemporaryDirectory(prefix="atoll-") as folder:
            for file, descriptor in model.files.items():
                Path(folder, file).symlink_to(f"/proc/self/fd/{descriptor}")
            command = module_command(
                SANDBOX,
                folder,
                str(settings.memory_bytes),
                self.rehearsal.files,
                settings.program,
                *options,
                *settings.options,
                "--host",
                f"{folder}/{SOCKET}",
            )
            own = model.environment(name, folder, settings, has_ram_cache=self.has_ram_cache)
            environment = inherited | own | {"HOME": folder}
            tokens = int(environment[CONTEXT] if has_context else environment.pop(CONTEXT))
            # It does not work in the folder: Intel's MKL ends a process whose working folder is deleted.
            self._process = process = subprocess.Popen(
                command,
                cwd="/",
                env=environment,
                pass_fds=[*model.files.values()],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
            )
            self._has_ended, self._fault = threading.Event(), ""
            self._gpu_error = ""
            self._is_listening, self.placement = threading.Event(), Placement()
            start_thread("output", partial(self._copy_output, process, on_end, is_verbose=bool(options)))
            until = time.monotonic() + LOAD_S_MAX
            while not self._has_loaded(Path(folder, SOCKET)):
                if self._has_ended.wait(POLL_S):
                    raise self._refusal(self.stop())
                if time.monotonic() > until:
                    self.stop()
                    raise LoadRefused(f"llama-server has not loaded it in {LOAD_S_MAX:g} s")
        if options:
            self._is_listening.wait(END_S)  # it logs in a thread, which may lag behind
        return tokens

    @cached_property
    def rehearsal(self) -> DryRunResult:
        """What the program has shown in runs without a model; raises as ``rehearse``."""
        return rehearse(self._settings.program, self._settings.device)

    def stop(self) -> str:
        """End the server, unless it has ended; return how it has."""
        assert self._process is not None
        self._process.kill()
        self._has_ended.wait()
        status = self._process.returncode
        return f"exit code {status}" if status >= 0 else f"killed by {signal.Signals(-status).name}"

    def has_crashed(self) -> bool:
        """Whether the server has just ended by a fault of its own."""
        process, has_ended = self._process, self._has_ended.wait(END_S)
        assert process is not None
        return has_ended and -process.returncode not in (0, signal.SIGKILL, signal.SIGTERM)

    def read_memory(self) -> tuple[int, int]:
        """Return zeros: the server does not tell the free memory, which the GPU's shared worker reports."""
        return 0, 0

    def find_fault(self) -> str:
        """Return the GPU's error with which the server has ended, if any."""
        return self._gpu_error if self._has_ended.is_set() else ""

    def _has_loaded(self, address: Path) -> bool:
        try:
            found = os.open(address, os.O_PATH | os.O_NOFOLLOW)
            os.dup2(found, self._socket, inheritable=False)
            os.close(found)
            with self.server.connect(LOAD_S_MAX) as connection:
                return connection.ask("GET", "/health").status == 200  # noqa: PLR2004 - OK
        except (FileNotFoundError, AtollError):
            return False

    def _refusal(self, end: str) -> LoadRefused:
        why = self._fault or "".join(self._last_line)
        if "SIGKILL" in end:
            why = "probably it does not fit the memory"
        is_old = "unknown" in why
        return LoadRefused(
            f"llama-server cannot load it ({end})",
            why=why,
            mend="a newer llama.cpp may know it" if is_old else "atoll model logs shows its output",
        )

    def _copy_output(self, process: "subprocess.Popen[bytes]", on_end: Callable[[], None], *, is_verbose: bool) -> None:
        """Copy the server's output to the model's log, until it ends."""
        assert process.stdout is not None
        level = ""
        with process:
            for line in iter(partial(process.stdout.readline, LINE_BYTES_MAX), b""):
                text = line.decode("utf-8", "replace").strip()
                level = found[1] if (found := _LEVEL.match(text)) else level
                if is_verbose and not self._is_listening.is_set():
                    self.placement.read(text)
                    if "listening on" in text:
                        self._is_listening.set()
                if is_verbose and level == "D" and not _asks_for_debug(self._settings.options):
                    continue  # it may quote a request
                with suppress(OSError):  # a full disk must not end the server
                    os.write(sys.stderr.fileno(), line)
                self._last_line.append(text)
                if gpu_error := _GPU_ERROR.match(text):
                    self._gpu_error = gpu_error[1]
                if not self._fault and not (found and level == "I") and (found := _FAULT.search(text)):
                    self._fault = found[0]
        self._has_ended.set()
        on_end()


def _asks_for_debug(options: tuple[str, ...]) -> bool:
    """Whether the operator has chosen what the server logs."""
    return any(option in ("-v", "-lv") or "verbos" in option for option in options)
