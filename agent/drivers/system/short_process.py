"""Runs a program to its end, within limits of time and output. Every process that is not supervised starts here.

The process stays in its caller's process group, so that Ctrl-C or a closed terminal ends both. Programs that read
what users bring confine themselves (``agent.workers.sandbox``).
"""

import asyncio
import os
import tempfile
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from subprocess import DEVNULL, PIPE, Popen, TimeoutExpired
from typing import Any, BinaryIO, Final

import psutil

from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.cpu_starvation import cpu_wait_s
from agent.drivers.system.file_descriptors import wait_for_pipes
from agent.drivers.system.linux_calls import memfd_create
from agent.drivers.system.platforms import IS_LINUX, IS_WINDOWS, KILLED
from agent.drivers.system.python_command import without_python_settings
from agent.drivers.system.shielding import shield
from agent.foundation.frozen_struct import Struct
from agent.foundation.hang_criteria import PATIENCE_MAX

OUTPUT_BYTES_MAX: Final = 128 << 20
"""The longest output is that of the decoded pictures of a request, which have up to 100 MiB."""
ERRORS_BYTES_MAX: Final = 256 << 10
"""Bytes kept from the end of standard error, which is where programs say why they fail."""
REASON_CHARS_MAX: Final = 1000
LOOK_S: Final = 1.0
"""How often to look whether the process has ended, in case that one of its children keeps the pipes open."""
KILL_S: Final = 10.0
"""A killed process ends at once, unless it hangs in the driver of a lost GPU or disk."""


class Outcome(Struct):
    """How a process has ended."""

    failure: str
    """Why it has failed, without any text that the process wrote; empty if it has succeeded."""
    status: int | None = None
    """Its exit status, negative for a signal; None if it did not start, or was stopped at a limit."""
    is_late: bool = False
    output: bytes = b""
    errors: str = ""

    @property
    def text(self) -> str:
        """Its standard output as text."""
        return self.output.decode(errors="replace")

    @property
    def reason(self) -> str:
        """As ``failure``, but the last line of standard error if the process itself has given up."""
        last = self.errors.strip().rpartition("\n")[2] if (self.status or 0) > 0 else ""
        return last[:REASON_CHARS_MAX] or self.failure


def run_process(
    command: Sequence[str], limit_s: float, *, watch: Callable[[bytes], None] | None = None, **options: Any
) -> Outcome:
    """Run a program and wait for its end. If it is stopped, its children are killed too.

    Args:
        command: the program and its arguments.
        limit_s: the time that it has, not counting its waits for a processor (see ``cpu_starvation``).
        watch: gets each piece of standard error as it arrives.
        options: those of ``subprocess.Popen``; ``stdin`` may also be bytes. By default there is no input, and the
            environment is ``without_python_settings``.
    """
    process = _start(command, options)
    return process if isinstance(process, Outcome) else _finish(process, limit_s, watch)


async def run_process_async(command: Sequence[str], limit_s: float, **options: Any) -> Outcome:
    """Do what ``run_process`` does without blocking the event loop. Cancelling this kills the process."""
    if isinstance(process := _start(command, options), Outcome):
        return process
    # A thread of its own, because a process may run for hours and the loop has only a few.
    thread, finished = ThreadPoolExecutor(1), None
    try:
        finished = asyncio.get_running_loop().run_in_executor(thread, _finish, process, limit_s, None)
        return await shield(finished)
    finally:
        _kill(process)
        thread.shutdown(wait=False)
        if finished is not None and not finished.done():
            await asyncio.wait([finished])


def _start(command: Sequence[str], options: dict[str, Any]) -> Popen[bytes] | Outcome:
    options = {"stdin": DEVNULL, "stdout": PIPE, "stderr": PIPE, "env": without_python_settings(), **options}
    if IS_WINDOWS and options["env"] is not None:
        # Without the first, a program gets neither sockets nor random numbers. Its output is read as UTF-8.
        options["env"] = {"SYSTEMROOT": os.environ.get("SYSTEMROOT", ""), "PYTHONUTF8": "1", **options["env"]}
    try:
        with ExitStack() as stack:
            if isinstance(given := options["stdin"], bytes):  # unlike a pipe, a file takes all at once
                options["stdin"] = file = stack.enter_context(_nameless_file())
                file.write(given)
                file.seek(0)
            return Popen(command, **options)
    except OSError as error:
        return Outcome(f"the process cannot be started: {error.strerror}")


def _nameless_file() -> BinaryIO:
    """Return a new file, which Linux keeps in memory."""
    return os.fdopen(memfd_create("input"), "wb") if IS_LINUX else tempfile.TemporaryFile()


def _finish(process: Popen[bytes], limit_s: float, watch: Callable[[bytes], None] | None) -> Outcome:
    """Read the process's output until it ends or exceeds a limit."""
    output, errors, begun_at, allowed_s = bytearray(), bytearray(), monotonic_s(), limit_s
    pipes = {stream.fileno(): kept for stream, kept in ((process.stdout, output), (process.stderr, errors)) if stream}
    try:
        while (left_s := begun_at + allowed_s - monotonic_s()) > 0 and len(output) <= OUTPUT_BYTES_MAX:
            with suppress(TimeoutExpired):
                process.wait(0 if pipes else min(left_s, LOOK_S))
            status = process.returncode
            ready = wait_for_pipes(pipes, min(left_s, LOOK_S) if status is None and pipes else 0)
            if status is not None and not ready:
                return Outcome(_failure(status), status, False, bytes(output), errors.decode(errors="replace"))
            for pipe in ready:
                if not (piece := os.read(pipe, 1 << 16)):
                    del pipes[pipe]
                    continue
                pipes[pipe] += piece
                if watch and pipes[pipe] is errors:
                    watch(piece)
            del errors[:-ERRORS_BYTES_MAX]
            allowed_s = min(max(allowed_s, limit_s + cpu_wait_s(process.pid)), PATIENCE_MAX * limit_s)
    finally:
        _kill(process)
        for stream in filter(None, (process.stdout, process.stderr)):
            stream.close()
        with suppress(TimeoutExpired):
            process.wait(KILL_S)
    if left_s > 0:
        return Outcome(f"the process wrote more than {OUTPUT_BYTES_MAX >> 20} MiB")
    return Outcome(f"the process took longer than {limit_s:g} s", is_late=True)


def _failure(status: int) -> str:
    if status == KILLED:
        return "the process was killed, probably for lack of memory"
    return f"the process ended with status {status}" if status else ""


def _kill(process: Popen[bytes]) -> None:
    """Kill the process and its descendants, unless it has ended."""
    if process.poll() is not None:
        return
    children = []
    with suppress(psutil.Error, OSError):
        children = psutil.Process(process.pid).children(recursive=True)
    process.kill()
    for child in children:
        with suppress(psutil.Error, OSError):
            child.kill()
