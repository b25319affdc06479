"""Fork server: a process that has imported PyTorch or numpy and forks each new worker.

``python -m agent.workers.training.fork_server --channel-fd N``. Importing PyTorch takes 1.5 s of CPU time and 150 MiB;
a fork takes milliseconds and shares that memory.

The fork server itself handles no data, parameters or jobs. The child confines itself
(``agent.workers.sandbox.sandbox``) before it gets anything. Landlock confines only the calling thread, so neither this
module nor its imports may start threads.

Each request is answered at once. A child that has ended is reaped only when the control process asks for its
exit status, so its pid is not reused before. When this process ends, all its children end.
"""

import argparse
import contextlib
import importlib
import os
import sys
import tempfile
import traceback
from collections.abc import Callable
from io import TextIOWrapper
from pathlib import Path
from typing import NoReturn, cast

from agent.drivers.processes.blocking_channel import BlockingChannel, exit_with_parent
from agent.drivers.system.extras import site_advice
from agent.drivers.system.memory_tuning import importing
from agent.foundation.errors import UsageError
from agent.logic.training.code_report_filter import NO_PYTORCH
from agent.logic.training.trainer_messages import (
    FROM_FORK_SERVER,
    TO_FORK_SERVER,
    AttemptFailed,
    ForkReply,
    ForkRequest,
    ReapReply,
    ReapRequest,
    TrainerReady,
)
from agent.workers.aggregation.training_request_loop import serve_requests

CHILDREN_MAX = 200
"""Enough for eight trainers of 16 processes, one aggregation process and some exports; more is an error of the
caller."""


Run = Callable[[BlockingChannel, ForkRequest], None]
"""Main function of a worker: confines the process and serves the channel until it closes."""
_MODULES = {
    "trainer": "agent.workers.training.trainer_process",
    "aggregation": "agent.workers.aggregation.aggregation",
    "gate": "agent.workers.privacy_filter.filter_process",
}
"""The module of each kind of worker."""


class ForkServer:
    """Forks workers and reaps them."""

    def __init__(self, channel: BlockingChannel) -> None:
        """``channel``: to the control process; children close it."""
        self._channel = channel
        self._children: set[int] = set()

    def answer(self, message: object, descriptors: list[int]) -> ForkReply | ReapReply:
        """Return the reply to ``message``.

        Raises:
            UsageError: too many children, an unknown pid, or a missing package.
        """
        match message, descriptors:
            case ForkRequest(), [channel, log]:
                return self._fork(message, channel, log)
            case ReapRequest(pid), []:
                return self._reap(pid)
            case _:
                raise AssertionError(f"{type(message).__name__} with {len(descriptors)} descriptors")

    def _fork(self, fork: ForkRequest, channel: int, log: int) -> ForkReply:
        if len(self._children) >= CHILDREN_MAX:
            raise UsageError(f"{CHILDREN_MAX} workers run already", mend="end one first")
        run = _imported(fork)
        parent = os.getpid()
        pid = os.fork()
        if not pid:
            self._become(run, fork, channel, log, parent)
        self._children.add(pid)
        return ForkReply(pid)

    def _become(self, run: Run, fork: ForkRequest, channel: int, log: int, parent: int) -> NoReturn:
        """Run the worker in the child; never returns."""
        status = 1
        try:
            exit_with_parent()
            if os.getppid() != parent:
                os._exit(status)  # the parent ended before exit_with_parent
            os.setpgid(0, 0)
            self._channel.close_copy()
            for output in (sys.stdout, sys.stderr):
                os.dup2(log, output.fileno())
                if isinstance(output, TextIOWrapper):
                    output.reconfigure(line_buffering=True)  # the process may be killed
            os.close(log)
            with contextlib.suppress(OSError):
                Path("/proc/self/comm").write_text(fork.kind)  # the name that ps shows
            os.environ.update(HOME=fork.folder, TMPDIR=fork.folder)
            tempfile.tempdir = None  # an import may have cached the parent's
            run(BlockingChannel.from_descriptor(channel), fork)
            status = 0
        except BaseException:  # noqa: BLE001 - nothing may return into the parent's loop
            traceback.print_exc()
        finally:
            try:
                sys.stdout.flush()
                sys.stderr.flush()
            finally:  # also if the log is full, or if a job's code has closed the output
                os._exit(status)

    def _reap(self, pid: int) -> ReapReply:
        if pid not in self._children:
            raise UsageError(f"process {pid} is no child of this one, or was reaped before")
        found, status = os.waitpid(pid, os.WNOHANG)
        if not found:
            return ReapReply(None)
        self._children.discard(pid)
        return ReapReply(os.waitstatus_to_exitcode(status))


def _imported(fork: ForkRequest) -> Run:
    """Import the worker's module and return its ``run``; sites without training need no PyTorch."""
    try:
        with importing():  # it also keeps a child's garbage collector from touching, and so copying, shared pages
            module = importlib.import_module(_MODULES[fork.kind])
            if fork.uses_optimizers:
                importlib.import_module("torch._dynamo")
    except MemoryError:
        raise
    except Exception as error:  # noqa: BLE001 - a half-installed package can raise anything
        raise AttemptFailed(
            f"a {fork.kind} cannot start",
            why=f"{type(error).__name__}: {error}",
            mend=site_advice("train"),
            summary=NO_PYTORCH if fork.kind == "trainer" else "",
        ) from None
    return cast("Run", module.run)


def main() -> None:
    """Serve the channel until it closes."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--channel-fd", type=int, required=True)
    exit_with_parent()
    channel = BlockingChannel.from_descriptor(parser.parse_args().channel_fd)
    runtime = f"Python {sys.version.split()[0]}"
    channel.send(FROM_FORK_SERVER.pack(TrainerReady(runtime, "none: its children confine themselves")))
    serve_requests(channel, TO_FORK_SERVER, FROM_FORK_SERVER, ForkServer(channel).answer)


if __name__ == "__main__":
    main()
