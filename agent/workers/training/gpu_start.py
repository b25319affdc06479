"""Starts CUDA for a trainer; see ``agent.workers.sandbox.device_opening``.

CUDA does not survive a fork, so the fork server never touches it: each trainer starts it for itself.

Source: PyTorch ``torch/cuda/__init__.py``.
"""

import torch

from agent.workers.sandbox.cuda_driver import cuda_started
from agent.workers.sandbox.device_opening import Unsupported


def compute(device: str) -> None:
    """Use PyTorch's own kernels, cuBLAS and cuDNN on a device such as ``cuda:0``; raises whatever goes wrong."""
    if not torch.backends.cuda.is_built():  # type: ignore[no-untyped-call]
        raise Unsupported("this PyTorch is built without CUDA; see docs/operate/gpus.md")
    with cuda_started("PyTorch", torch.device(device).index):
        ones = torch.ones(1, 1, 8, 8, device=device)
        torch.conv2d(ones @ ones, ones).item()
        del ones
        torch.cuda.empty_cache()
        torch.cuda.reset_accumulated_memory_stats(device)  # they tell later whether the job has used the GPU


def hide_gpu() -> None:
    """Make all code choose the CPU: PyTorch calls a GPU available even if it has no kernels for it."""
    torch.cuda.is_available = lambda: False
