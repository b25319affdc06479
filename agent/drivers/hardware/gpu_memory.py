"""Reads the memory of NVIDIA GPUs without taking any, as a CUDA context would.

NVML runs in a process of its own, because a lost GPU can block it for ever.
"""

import json
import sys
from collections.abc import Sequence
from typing import NamedTuple

from agent.drivers.hardware.nvml import TIMEOUT_S
from agent.drivers.system.python_command import module_command
from agent.drivers.system.short_process import run_process


class GpuMemory(NamedTuple):
    """Of one GPU."""

    free_bytes: int
    total_bytes: int


def read_gpu_memory(gpus: Sequence[str]) -> list[GpuMemory]:
    """Return the memory of GPUs that are named by number or UUID; nothing unless all of them tell."""
    done = run_process(module_command(__name__, *gpus), TIMEOUT_S)
    if done.is_late or done.failure:
        return []
    return [GpuMemory(*row) for row in json.loads(done.output)]


def main() -> None:
    """Print the memory of the GPUs that the arguments name."""
    import pynvml  # noqa: PLC0415 - only this process needs it

    pynvml.nvmlInit()
    handles = [
        pynvml.nvmlDeviceGetHandleByIndex(int(gpu)) if gpu.isdigit() else pynvml.nvmlDeviceGetHandleByUUID(gpu)
        for gpu in sys.argv[1:]
    ]
    json.dump([(memory.free, memory.total) for memory in map(pynvml.nvmlDeviceGetMemoryInfo, handles)], sys.stdout)


if __name__ == "__main__":
    main()
