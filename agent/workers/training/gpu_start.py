"""Starts CUDA for a trainer; see ``agent.workers.sandbox.device_opening``.

CUDA does not survive a fork, so the fork server never touches it: each trainer starts it for itself.

Source: PyTorch ``torch/cuda/__init__.py``.
"""

import os
from pathlib import Path

import torch

from agent.workers.sandbox.cuda_driver import cuda_started
from agent.workers.sandbox.device_opening import Unsupported
from agent.workers.sandbox.gpu_files import gpu_devices


def compute(device: str) -> None:
    """Use PyTorch's own kernels, cuBLAS and cuDNN on a device such as ``cuda:0``; raises whatever goes wrong."""
    if not torch.backends.cuda.is_built():  # type: ignore[no-untyped-call]
        raise Unsupported("this PyTorch is built without CUDA; install atoll-train-gpu, or see docs/operate/gpus.md")
    with cuda_started("PyTorch", torch.device(device).index):
        torch.cuda.set_device(device)  # otherwise "cuda" would be the same GPU in all processes of a host
        ones = torch.ones(1, 1, 8, 8, device=device)
        torch.conv2d(ones @ ones, ones).item()
        del ones
        torch.cuda.empty_cache()
        torch.cuda.reset_accumulated_memory_stats(device)  # they tell later whether the job has used the GPU


def provided_gpus() -> int:
    """Return the number of GPUs that the engine of a site has given to this process."""
    if not gpu_devices():
        return 0
    if (visible := os.environ.get("CUDA_VISIBLE_DEVICES")) is not None:
        return sum(device not in ("", "-1", "NoDevFiles") for device in visible.split(","))
    return max(1, sum(1 for _ in Path("/dev").glob("nvidia[0-9]*")))


def hide_gpu() -> None:
    """Make all code choose the CPU: PyTorch calls a GPU available even if it has no kernels for it."""
    torch.cuda.is_available = lambda: False
