"""What a Python engine may use in its sandbox, and the environment variables that tell it so."""

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from agent.drivers.system.compiler_lookup import COMPILER_PATH
from agent.drivers.system.python_command import SOURCE_ROOT
from agent.features.model_servers.drivers.python_installation import find_installation
from agent.features.model_servers.workers.engines.kernel_cache import cache_variables
from agent.wire.worker_settings import DeviceSettings
from agent.workers.sandbox import gpu_files
from agent.workers.sandbox.compilers import system_toolchain_paths
from agent.workers.sandbox.device_opening import further_files
from agent.workers.sandbox.job_network_namespace import SHARED_MEMORY
from agent.workers.sandbox.nccl import NCCL_READS, PRIVATE_ENVIRONMENT
from agent.workers.sandbox.sandbox import confine_isolated

TEMPORARY: Final = Path("/tmp")  # noqa: S108 - the sandbox has its own
_CUDA: Final = "/usr/local/cuda"
_READ: Final = (
    *NCCL_READS,
    _CUDA,
    "/opt/cuda",
    "/etc/nv_tegra_release",
    "/etc/os-release",
    "/etc/ld.so.conf",
    "/etc/ld.so.conf.d",
    "/etc/nvcc.profile",
    "/etc/ssl/certs",  # HTTP clients load them when they are made, even if they are never used
)
_DEFAULTS: Final = {
    **PRIVATE_ENVIRONMENT,
    "GLOO_SOCKET_IFNAME": "lo",
    "VLLM_HOST_IP": "127.0.0.1",
    "SGLANG_HOST_IP": "127.0.0.1",
    "USER": "atoll",  # the list of users is hidden
}


@dataclass(frozen=True, slots=True)
class SandboxRequest:
    """The argument of ``python_sandbox``."""

    program: str
    arguments: list[str]
    socket: str
    port: int
    """0: the engine itself listens on ``socket``."""
    cache: str
    read: list[str]
    devices: list[str]
    """Those that the operator has named."""
    gpus: list[str]
    memory_bytes: int
    """0: unbounded."""


def confine_engine(request: SandboxRequest) -> tuple[str, dict[str, str]]:
    """Confine this process; return by what, and the engine's environment variables.

    Raises:
        OSError: the system refuses the sandbox.
        ConfigError: the program cannot be run, or a path cannot be opened.
    """
    installation = find_installation(Path(request.program))
    cache, cuda = Path(request.cache), os.environ.get("CUDA_HOME") or os.environ.get("CUDA_PATH") or _CUDA
    read = [*installation.paths, *system_toolchain_paths(), *map(Path, (*_READ, cuda, *request.read))]
    read += further_files(gpu_files.searched_libraries(), DeviceSettings())
    devices, gpus = gpu_files.select_gpus(request.gpus)
    # Without a limit of the site, they get the size that Linux gives to /dev/shm.
    size = request.memory_bytes or os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 2
    sandbox = confine_isolated(
        read=[path for path in read if os.access(path, os.F_OK)],
        write=[cache],
        sockets=Path(request.socket).parent,
        in_memory={TEMPORARY: size, SHARED_MEMORY: size},
        devices=[*devices, *gpu_files.character_devices(request.devices)],
        memory_bytes=request.memory_bytes or None,
    )
    variables = _DEFAULTS | dict(os.environ) | cache_variables(cache) | {"TMPDIR": str(TEMPORARY)}
    variables["PATH"] = os.pathsep.join((str(installation.python.parent), f"{cuda}/bin", COMPILER_PATH))
    variables |= {"CUDA_VISIBLE_DEVICES": ",".join(gpus), "CUDA_DEVICE_ORDER": "PCI_BUS_ID"}
    if variables.get("PYTHONPATH") == str(SOURCE_ROOT):  # that was for this module
        del variables["PYTHONPATH"]
    return sandbox, variables
