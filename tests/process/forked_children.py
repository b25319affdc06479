"""Starts a site's other processes by a fork of the control process, which has loaded their modules already.

``python -m agent.gateway`` takes half a second of CPU time, a trainer's fork server two seconds, and the tests start
hundreds of them. Only ``subprocess``'s call of the operating system is replaced, so pipes, sessions and exit codes are
those of a real start.
"""

import asyncio
import gc
import importlib
import logging
import os
import runpy
import signal
import subprocess
import sys
import tempfile
import traceback
import typing
import warnings
from collections.abc import Callable, Sequence
from functools import cache, partial
from pathlib import Path

from tests.process import sqlite_fork

MODULES = (
    "agent.gateway.__main__",
    "agent.workers.onnx.model_worker",
    "agent.workers.training.fork_server",
    "agent.workers.training.trainer_process",
    "agent.workers.accuracy.measurement",
    "agent.workers.aggregation.aggregation",
    "agent.workers.data.dataset_summary",
    "agent.features.learning.workers.person_search",
    "agent.features.privacy.workers.dataset_sums",
    "agent.features.learning.workers.learning_worker",
    "agent.workers.sandbox.confined_converter",
    "agent.cli.command_for_client",
    "agent.features.web_ui.cli.command_for_page",
)
PACKAGES = ("agent", "agent.gateway")
"""Started by their ``__main__``."""
IMPORTED_LATE = ("agent.gateway.grpc.service", "sklearn.datasets", "sklearn.metrics")
"""What they import when they run, and the code of examples."""
STREAMS = ((6, 0), (9, 1), (11, 2))
"""Positions of the child's streams in the arguments of ``fork_exec``, and their descriptors."""
FREE_BYTES_MAX = 64 << 20
"""glibc keeps up to this much free memory in a process that does not limit it (mallopt(3))."""

_fork_exec = subprocess._fork_exec
_inherited = []
"""Streams of the process that forked: when they are deleted, they write what it has not written yet."""


def load() -> None:
    """Import the modules; without PyTorch, those for training are left out."""
    os.environ |= {"OPENBLAS_NUM_THREADS": "1", "ORT_DISABLE_TELEMETRY": "1"}
    for name in (*MODULES, *IMPORTED_LATE):
        importlib.import_module(name)
    export_a_model()
    subprocess._fork_exec = fork_module


@cache
def start_autograd() -> None:
    """Make this process's first backward pass, before it traces a model.

    That pass starts a thread for each GPU, after which PyTorch refuses backward passes in forked processes. On a
    machine without GPUs, its build for CUDA pretends to have eight once it has traced a model.
    """
    import torch  # noqa: PLC0415 - takes seconds

    if os.environ.get("CUDA_VISIBLE_DEVICES") == "" or not Path("/dev/nvidiactl").exists():
        torch.ones(1, requires_grad=True).sum().backward()


def export_a_model() -> None:
    """PyTorch's exporter loads half of itself at its first use. One thread: others would not survive a fork."""
    import torch  # noqa: PLC0415 - loaded by the server
    from torch._export import utils  # noqa: PLC0415
    from torch.onnx._internal.exporter._registration import ONNXRegistry  # noqa: PLC0415

    from agent.workers.training.export import to_onnx  # noqa: PLC0415

    # Each export would list all operators again, several times: most of the time that a small model takes.
    ONNXRegistry.from_torchlib = staticmethod(cache(ONNXRegistry.from_torchlib))
    utils._materialize_cpp_cia_ops = cache(utils._materialize_cpp_cia_ops)
    utils._check_valid_to_preserve = cache(utils._check_valid_to_preserve)
    torch._ops.Callable = typing.Callable  # this one caches the annotation that an export evaluates for each operator
    torch.set_num_threads(1)
    start_autograd()
    to_onnx(torch.nn.Linear(3, 2), {"x": torch.zeros(2, 3)}, "y")


def fork_module(*given) -> int:
    """As ``_posixsubprocess.fork_exec``; a Python process that runs one of our modules is forked instead."""
    words = [os.fsdecode(word) for word in given[0]]
    module = words[words.index("-m") + 1] if "-m" in words else ""
    if words[0] != sys.executable or module not in (*MODULES, *PACKAGES):
        return _fork_exec(*given)
    if pid := sqlite_fork.fork():
        return pid
    try:
        _become(given)
        status = run_module(module, words[words.index(module) + 1 :])
    except BaseException:  # noqa: BLE001 - nothing may return into the control process's loop
        traceback.print_exc()
        status = 1
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status)


def run_module(module: str, arguments: Sequence[str]) -> int:
    """Run a loaded module as ``python -m`` does, and return the exit status."""
    sys.argv = [module, *arguments]
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # the module is loaded
        return status_of(partial(runpy.run_module, module, run_name="__main__", alter_sys=True))


def status_of(program: Callable[[], object]) -> int:
    """Exit status of a program that is run here."""
    try:
        program()
    except SystemExit as ended:
        if isinstance(ended.code, int | None):
            return ended.code or 0
        sys.stderr.write(f"{ended.code}\n")
        return 1
    return 0


def open_streams() -> None:
    """Python's objects for the standard streams, which may belong to other kinds of files than before the fork."""
    _inherited.extend((sys.stdin, sys.stdout, sys.stderr))
    sys.stdin = open(0, closefd=False)  # noqa: SIM115 - open until the end
    sys.stdout = open(1, "w", closefd=False)  # noqa: SIM115
    sys.stderr = open(2, "w", buffering=1, closefd=False, errors="backslashreplace")  # noqa: SIM115


def _become(given) -> None:
    """Take over the descriptors, folder and environment.

    The control process's loop, signals, heap limit and log are forgotten.
    """
    from agent.drivers.system.memory_tuning import keep_free  # noqa: PLC0415 - loaded by the server

    gc.freeze()  # collecting the parent's objects would copy their pages, and close descriptors that are reused here
    kept, folder, environment = given[3], given[4], given[5]
    os.setpgid(0, 0)
    for place, number in STREAMS:
        if given[place] >= 0:
            os.dup2(given[place], number)
    open_streams()
    # ``given[13]`` is closed too, which tells ``subprocess`` that the start has succeeded.
    low = 3
    for descriptor in sorted({*kept} - {given[13]}):
        os.closerange(low, descriptor)
        low = descriptor + 1
    os.closerange(low, os.sysconf("SC_OPEN_MAX") if low > 1 << 16 else 1 << 16)
    if folder is not None:
        os.chdir(folder)
    if environment is not None:
        os.environ.clear()
        os.environ.update(os.fsdecode(entry).split("=", 1) for entry in environment)
    tempfile.tempdir = None  # the environment may name another one
    signal.set_wakeup_fd(-1)
    for number in (signal.SIGTERM, signal.SIGCHLD):
        signal.signal(number, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    asyncio.set_event_loop(None)
    asyncio._set_running_loop(None)
    # With the control process's heap limit, a trainer would take page faults for each tensor.
    keep_free(FREE_BYTES_MAX)
    logging.root.handlers.clear()
    logging.root.setLevel(logging.WARNING)
    gc.enable()
