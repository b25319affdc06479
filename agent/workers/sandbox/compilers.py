"""What ``torch.compile`` needs in the sandbox: compilers as child processes, and a folder for what they build.

A child inherits the whole sandbox. It also stays in the trainer's process group, which the control process measures,
suspends and kills as one.

Sources: PyTorch 2.13, ``torch/_inductor/{cpp_builder,cpu_vec_isa,async_compile,config}.py``; Triton 3.9,
``runtime/{build,cache}.py`` and ``backends/nvidia/{driver,compiler}.py``.
"""

import os
import select
import signal
import sys
import sysconfig
from contextlib import suppress
from pathlib import Path
from typing import Final

from agent.drivers.system.compiler_lookup import COMPILER_PATH
from agent.drivers.system.linux_calls import pidfd_open

_TOOLCHAIN: Final = ("/sbin/ldconfig", "/sbin/ldconfig.real", "/usr/libexec/gcc", "/usr/include", "/usr/local/include")
"""Triton asks ``ldconfig`` for the driver's library; on Ubuntu, that is a script which starts ``ldconfig.real``. The
rest of GCC and Triton's ``ptxas`` are among libraries."""


def toolchain_paths() -> list[Path]:
    """Return the programs and headers beside the libraries. Inductor starts Python to try what it has built."""
    python = (sys.executable, f"{sys.prefix}/pyvenv.cfg", sysconfig.get_path("include"))
    return [*system_toolchain_paths(), *filter(Path.exists, map(Path, python))]


def system_toolchain_paths() -> list[Path]:
    """As ``toolchain_paths``, without those of this Python."""
    return [path for path in map(Path, (*COMPILER_PATH.split(os.pathsep), *_TOOLCHAIN)) if path.exists()]


def compiler_environment(cache: Path) -> dict[str, str]:
    """Return the variables with which Inductor and Triton stay within the sandbox and a job's limits."""
    return {
        "PATH": COMPILER_PATH,
        "TORCHINDUCTOR_CACHE_DIR": str(cache),
        "TRITON_CACHE_DIR": str(cache / "triton"),
        # A pool of workers needs /dev/shm for its locks, and each worker loads PyTorch.
        "TORCHINDUCTOR_COMPILE_THREADS": "1",
        "TORCHINDUCTOR_CPP_CACHE_PRECOMPILE_HEADERS": "0",  # each takes more than 100 MiB of the job's disk
    }


def end_group_with_this_process() -> None:
    """Start a process that kills this one's process group when this one has ended, also if the agent has crashed.

    Call it before any thread starts, and before the sandbox closes, so that the job's code cannot reach that process.
    """
    leader = os.getpid()
    assert os.getpgrp() == leader, "the fork server gives each worker a group of its own"
    # Not PR_SET_PDEATHSIG: Landlock lets no signal leave the sandbox, not even that one.
    ending = pidfd_open(leader)
    if watcher := os.fork():
        os.close(ending)
        os.setpgid(watcher, watcher)  # it must stay awake while the group is suspended
        return
    try:
        os.dup2(ending, 0)
        os.closerange(1, os.sysconf("SC_OPEN_MAX"))  # the trainer's channel must close when the trainer ends
        select.select([0], [], [])
        with suppress(ProcessLookupError):
            os.killpg(leader, signal.SIGKILL)
    finally:
        os._exit(0)
