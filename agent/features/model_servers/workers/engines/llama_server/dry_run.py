"""Finds out which files llama-server needs, and whether it still finds its GPUs in the sandbox.

Another program cannot be confined once it has started its driver. So it first runs ``--list-devices`` outside the
sandbox and without any model, while the dynamic loader logs each library that it loads. If it lists a GPU, it runs the
same inside the sandbox.

Sources: ld.so(8); llama.cpp ``common/arg.cpp``.
"""

import json
import os
import re
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from agent.drivers.system.python_command import module_command
from agent.drivers.system.short_process import run_process
from agent.wire.worker_settings import DeviceSettings
from agent.workers.runtime.exceptions import LoadRefused
from agent.workers.sandbox import gpu_files
from agent.workers.sandbox.device_opening import INSIDE, REHEARSAL_S_MAX, further_files, with_refusals

SANDBOX: Final = "agent.features.model_servers.workers.engines.llama_server.sandbox"
_LIST: Final = "--list-devices"
_GPU: Final = re.compile(r"^ +([A-Za-z]+\d+): ", re.MULTILINE)
"""Such as ``CUDA0`` or ``Vulkan0``; the libraries for the CPU have no number."""
_NOT_LOADED: Final = 127
"""The dynamic loader's exit status."""
_BESIDE_BIN: Final = ("lib", "lib64", "share/vulkan")
"""An installed llama.cpp lists its backends there, and these read data such as compiled kernels."""


@dataclass(frozen=True, slots=True)
class DryRunResult:
    """What the trial runs have shown."""

    files: str
    """The argument ``FILES`` of the sandbox."""
    has_gpu: bool
    """Whether the program finds a GPU outside the sandbox."""
    fault: str
    """Why a GPU is missing inside the sandbox; empty if none is."""


def rehearse(program: str, settings: DeviceSettings) -> DryRunResult:
    """Run the program without a model.

    Raises:
        LoadRefused: it lacks a library.
    """
    with tempfile.TemporaryDirectory(prefix="atoll-") as folder:
        environment = {**os.environ, "HOME": folder}
        logging = {"LD_DEBUG": "files", "LD_DEBUG_OUTPUT": f"{folder}/loader"}
        outside = run_process([program, _LIST], REHEARSAL_S_MAX, env=environment | logging)
        log = "".join(path.read_text(errors="replace") for path in Path(folder).glob("loader.*"))
    if outside.status == _NOT_LOADED:
        raise LoadRefused("llama-server does not start", why=outside.reason, mend="install that library")
    gpus, place = _GPU.findall(outside.text), Path(program).parent
    read = [*further_files(gpu_files.libraries_in(log), settings)]
    if place.name == "bin":
        installed = [place.parent / name for name in _BESIDE_BIN]
        read = [*installed, *(path for path in read if not any(map(path.resolve().is_relative_to, installed)))]
    devices = [*gpu_files.gpu_devices(), *gpu_files.character_devices(settings.devices)]
    if gpus:  # any device makes the sandbox allow the calls of drivers
        devices += [*gpu_files.render_devices(), Path(os.devnull)]
    files = json.dumps([read, devices], default=str)
    return DryRunResult(files, bool(gpus), _fault(program, files, gpus) if gpus else "")


def _fault(program: str, files: str, gpus: list[str]) -> str:
    with tempfile.TemporaryDirectory(prefix="atoll-") as folder:
        command = module_command(SANDBOX, folder, "0", files, program, _LIST)
        found = _GPU.findall(run_process(command, REHEARSAL_S_MAX, env={**os.environ, "HOME": folder}).text)
        lost = ", ".join(gpu for gpu in gpus if gpu not in found)
        return lost and with_refusals(f"{INSIDE}: llama-server does not find {lost}", command)
