"""Installs the extra that a model needs, if the user agrees. The Debian package and the image only name the remedy."""

import importlib
import os
import shlex
import shutil
import sys
from collections.abc import Callable, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import TypeVar

from agent.drivers.system.extras import INSTALLATION, MODULES, Extra, MissingExtra
from agent.foundation.errors import AtollError, UsageError

INSTALL_S_MAX = 4 * 3600.0
"""PyTorch with CUDA has gigabytes, and the link may be slow."""
GPU_DEVICES = (Path("/dev/nvidiactl"), Path("/dev/nvmap"))
"""As in ``packaging/setup.sh``."""

T = TypeVar("T")


def with_missing_packages(attempt: Callable[[], T], *, has_consent: bool) -> T:
    """Return the result of ``attempt``, which is repeated after each extra that it lacked has been installed.

    Raises:
        UsageError: an extra is missing, and may not or cannot be installed; it names the command.
        AtollError: the installation has failed.
    """
    installed: set[Extra] = set()
    while True:
        try:
            return attempt()
        except MissingExtra as error:
            command = INSTALLATION.command(error.extra)
            if error.extra in installed or not command or not _can_run(command):
                raise
            if not has_consent:
                _ask(error, command)
            _install(error, command)
            installed.add(error.extra)


def _can_run(command: Sequence[str]) -> bool:
    return os.access(sys.prefix, os.W_OK) and shutil.which(command[0]) is not None


def _ask(error: MissingExtra, command: Sequence[str]) -> None:
    """Return if the user agrees."""
    if sys.stdin is None or not (sys.stdin.isatty() and sys.stderr.isatty()):
        raise UsageError(error.what, why=error.why, mend=f"add --yes to install them now; or {error.mend}") from None
    print(f"This model needs Python packages that are missing: {', '.join(error.modules)}", file=sys.stderr)
    print(f"  {shlex.join(command)}", file=sys.stderr)
    if _brings_torch(error.extra):
        build = "with CUDA, several GB" if _has_gpu() else "for the CPU, about 2 GB in all"
        print(f"This includes PyTorch ({build}).", file=sys.stderr)
    print(f"Install them into {sys.prefix}? [Y/n] ", end="", file=sys.stderr, flush=True)
    if sys.stdin.readline().lower() not in ("\n", "y\n", "yes\n"):
        raise error


def _install(error: MissingExtra, command: Sequence[str]) -> None:
    if INSTALLATION.kind != "make" and _brings_torch(error.extra) and not _has_gpu():  # make does that itself
        _install_torch_for_cpu()
    if failure := _run(command):
        raise AtollError(
            f"the extra {error.extra} cannot be installed",
            why=f"{failure}; its output is above",
            mend="check the network and the free disk space, and run the command again",
        )
    importlib.invalidate_caches()


def _install_torch_for_cpu() -> None:
    """PyPI's PyTorch brings gigabytes of CUDA libraries. uv knows where the build without them is."""
    installer = INSTALLATION.installer()
    constraints = INSTALLATION.source / "constraints.txt"
    pinned = ("--constraint", str(constraints)) if INSTALLATION.kind == "checkout" else ()
    uv = ("uv",) if shutil.which("uv") else (INSTALLATION.python, "-m", "uv")
    steps = [] if shutil.which("uv") or find_spec("uv") else [(*installer, *pinned, "uv")]
    steps += [(*uv, "pip", "install", "--python", INSTALLATION.python, *pinned, "--torch-backend=cpu", "torch")]
    if any(map(_run, steps)):
        print("atoll: no PyTorch for the CPU alone could be had; pip's own may be gigabytes larger", file=sys.stderr)


def _run(command: Sequence[str]) -> str:
    """Run it with its progress on standard error, which keeps standard output free; return why it has failed."""
    from agent.drivers.system.short_process import run_process  # noqa: PLC0415 - it would delay every start

    print(f"atoll: running {shlex.join(command)}", file=sys.stderr, flush=True)
    return run_process(command, INSTALL_S_MAX, stdout=sys.stderr.fileno(), stderr=None).failure


def _brings_torch(extra: Extra) -> bool:
    return "torch" in MODULES.get(extra, ()) and find_spec("torch") is None


def _has_gpu() -> bool:
    return any(device.exists() for device in GPU_DEVICES)
