"""Checks of the machine: they need neither settings nor an agent."""

import ctypes
import errno
import os
import platform
import resource
import sqlite3
import sys
from collections.abc import Callable, Iterator
from functools import partial
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

from agent.cli.doctor.findings import Finding, fine, fine_if, guarded, not_measured, problem
from agent.cli.shared.unexpected_errors import INSTALL_AGAIN
from agent.drivers.processes.file_confinement import why_no_mount_namespace
from agent.drivers.processes.landlock_version import landlock_abi
from agent.drivers.system.extras import site_advice
from agent.drivers.system.python_command import module_command
from agent.drivers.system.short_process import run_process
from agent.wire.worker_settings import GPU_START_S_MAX

PYTHON_MIN = (3, 11)
SQLITE_MIN = (3, 37, 0)
"""STRICT tables (sqlite.org/stricttables.html)."""
ONNXRUNTIME_PACKAGES = ("onnxruntime", "onnxruntime-gpu")
PACKAGES = (
    "aiohttp",
    "cryptography",
    "grpcio",
    "huggingface-hub",
    "iso3166",
    "jinja2",
    "jmespath",
    "llguidance",
    "msgpack",
    "msgspec",
    "numpy",
    "nvidia-ml-py",
    "orjson",
    "packaging",
    "paho-mqtt",
    "protobuf",
    "psutil",
    "pyrage",
    "python-multipart",
    "rich",
    "sqlite-utils",
    "tokenizers",
    "tzdata",
    "uvloop",
    "yarl",
    "zeroconf",
    "zstandard",
)
"""What the package itself needs; a test compares them with pyproject.toml."""
LANGUAGE_PACKAGES = frozenset({"huggingface-hub", "llguidance", "tokenizers"})
"""The packages that only language models and ``hf:`` need, and that `make demo` leaves out."""
DEMO_STAMP = ".ready-for-demo"
"""The file with which ``packaging/setup.sh`` marks the demo's virtual environment."""
TRAINING_PACKAGES = ("torch", "safetensors", "onnx", "onnxscript")
GPU_PACKAGE = "/opt/atoll/extras/gpu/site-packages"
"""On Python's path if `atoll-gpu` is installed."""
CUDA_START = "agent.workers.onnx.device_start"
GPU_S_MAX = 60.0
"""CUDA's libraries are read from a cold disk."""
FILES_MIN = 4096
"""A connection to each of some hundred sites, applications, workers and blobs."""
_TIME_ERROR = 5
_WITHOUT_LANDLOCK = {
    errno.ENOSYS: ("not built into this kernel", "install a kernel that has Landlock, such as Debian's"),
    errno.EOPNOTSUPP: (
        "switched off in this kernel",
        "boot with the option lsm=landlock,NAMES, where NAMES is the text of /sys/kernel/security/lsm",
    ),
}
"""The state and its remedy, by the error of Landlock's system calls."""
_TIMEX_BYTES = 256
"""``struct timex`` has 208 bytes on 64-bit Linux."""


def machine_findings(*, has_data: bool) -> Iterator[Finding]:
    """Every finding about this machine, the most basic first; ``has_data``: its site binds data sets."""
    checks: dict[str, Callable[[], Finding]] = {
        "python": _python,
        "sqlite": _sqlite,
        "packages": _packages,
        "onnxruntime": _onnxruntime,
        "gpu": _gpu,
        "gpu: sandbox": _cuda_in_sandbox,
        "training packages": partial(_training_packages, has_data=has_data),
        "sandbox: landlock": _landlock,
        "sandbox: seccomp": _seccomp,
        "clock": _clock,
        "open files": _open_files,
    }
    if not _has_gpu():
        del checks["gpu: sandbox"]
        if GPU_PACKAGE not in sys.path:
            del checks["gpu"]
    for name, check in checks.items():
        yield guarded(name, check)


def _python() -> Finding:
    ok = sys.version_info[:2] >= PYTHON_MIN
    return fine_if(ok, f"{platform.python_version()} at {sys.executable}", "install Python 3.14")


def _sqlite() -> Finding:
    ok = sqlite3.sqlite_version_info >= SQLITE_MIN
    return fine_if(ok, sqlite3.sqlite_version, "SQLite 3.37 or newer is needed (STRICT tables)")


def _packages() -> Finding:
    found, missing = _versions(PACKAGES)
    evidence = ", ".join(found) + ("; missing: " + ", ".join(missing) if missing else "")
    is_demo = Path(sys.prefix, DEMO_STAMP).exists()
    if is_demo and missing and LANGUAGE_PACKAGES.issuperset(missing):
        return fine(evidence, "this site cannot serve language models; run `make install` in the checkout")
    return fine_if(not missing, evidence, INSTALL_AGAIN)


def _onnxruntime() -> Finding:
    found, _ = _versions(ONNXRUNTIME_PACKAGES)
    if not found:
        return problem("not installed", "install onnxruntime, or onnxruntime-gpu where there is an NVIDIA GPU")
    both = len(found) == len(ONNXRUNTIME_PACKAGES)
    return fine(
        ", ".join(found),
        "both packages install into the same directory, so one has overwritten parts of the"
        " other: remove both and install one"
        if both
        else "",
    )


def _has_gpu(root: Path = Path("/dev")) -> bool:
    return any((root / name).exists() for name in ("nvidiactl", "nvmap"))


def _gpu() -> Finding:
    """Look for CUDA's libraries in a process of its own: they take hundreds of megabytes."""
    if not _has_gpu():
        return fine(
            "`atoll-gpu` is installed, but this machine has no NVIDIA GPU, or no driver for it",
            "models run on the CPU: install NVIDIA's driver and restart the agent, or remove `atoll-gpu`",
        )
    done = run_process(module_command("agent.workers.sandbox.cuda_libraries"), GPU_S_MAX)
    if done.is_late:
        return not_measured(
            f"CUDA's libraries did not load within {GPU_S_MAX:.0f} s", "check NVIDIA's driver with nvidia-smi"
        )
    if done.failure:
        return not_measured("there is a GPU, but ONNX Runtime does not start")
    missing = done.text.strip()
    if missing == "libcuda.so.1":
        what = "install NVIDIA's driver (docs/operate/install.md)"
    elif platform.machine() == "x86_64":
        what = site_advice("gpu")
    else:
        python = ".".join(platform.python_version_tuple()[:2])
        what = (
            f"install CUDA, cuDNN 9 and an onnxruntime-gpu built for this GPU and Python {python}"
            " (docs/operate/platforms.md)"
        )
    return fine(
        f"CUDA's {missing} is missing" if missing else "CUDA's libraries are installed",
        f"models run on the CPU: {what}" if missing else "",
    )


def _cuda_in_sandbox() -> Finding:
    """Start CUDA as a worker does, and compute in the sandbox."""
    done = run_process(module_command(CUDA_START, "CUDAExecutionProvider"), GPU_START_S_MAX)
    if not (cause := done.reason or done.text):
        return fine("CUDA computes in the sandbox")
    mend = "models and training run on the CPU: docs/operate/gpus.md explains each cause"
    if done.is_late:
        return not_measured(cause, mend)
    return problem(cause, mend) if "outside the sandbox" in cause else fine(cause, mend)


def _training_packages(*, has_data: bool) -> Finding:
    found, missing = _versions(TRAINING_PACKAGES)
    if missing and not has_data:  # some of them come with every installation
        return fine(f"this site only serves, without {', '.join(missing)}; to train, {site_advice('train')}")
    parts = (", ".join(found), f"missing: {', '.join(missing)}" if missing else "")
    return fine(
        "; ".join(filter(None, parts)),
        f"this site can serve but not train; to take part in jobs, {site_advice('train')}" if missing else "",
    )


def _versions(names: tuple[str, ...]) -> tuple[list[str], list[str]]:
    found, missing = [], []
    for name in names:
        try:
            found.append(f"{name} {version(name)}")
        except PackageNotFoundError:
            missing.append(name)
    return found, missing


def _landlock() -> Finding:
    if abi := landlock_abi():
        return fine(f"ABI {abi}")
    number = ctypes.get_errno()
    state, remedy = _WITHOUT_LANDLOCK.get(
        number, (f"refused ({os.strerror(number)})", "allow Landlock's system calls in this container or service")
    )
    if not (why := why_no_mount_namespace()):
        return fine(f"{state}; mount namespaces confine the workers instead")
    return fine(
        f"{state}, and mount namespaces fail ({why})",
        "Python models and jobs with their own code are refused, and workers can read files that they do not need: "
        f"{remedy}, or allow user namespaces (docs/operate/platforms.md)",
    )


def _seccomp() -> Finding:
    lines = Path("/proc/self/status").read_text(encoding="ascii", errors="replace").splitlines()
    if any(line.startswith("Seccomp:") for line in lines):
        return fine("the kernel filters system calls")
    return fine(
        "this kernel lacks it", "nothing prevents workers from opening sockets: use a kernel with CONFIG_SECCOMP_FILTER"
    )


def _clock() -> Finding:
    state = ctypes.CDLL(None, use_errno=True).adjtimex(ctypes.create_string_buffer(_TIMEX_BYTES))
    if state == -1:
        return not_measured("the kernel does not tell this process", "check that the machine runs a time service")
    if state != _TIME_ERROR:
        return fine("synchronised, according to the kernel")
    return fine(
        "not synchronised, as far as the kernel knows",
        "run a time service (systemd-timesyncd, chrony): certificates and catalog changes need"
        " the time to within 5 minutes",
    )


def _open_files() -> Finding:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    ok = hard == resource.RLIM_INFINITY or hard >= FILES_MIN
    return fine_if(
        ok,
        f"{soft} (may be raised to {'any' if hard == resource.RLIM_INFINITY else hard})",
        f"allow {FILES_MIN} open files (LimitNOFILE= in the unit, ulimit -n)",
    )
