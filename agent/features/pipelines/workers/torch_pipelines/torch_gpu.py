"""The CUDA context of PyTorch."""

import torch

from agent.workers.sandbox.cuda_driver import is_integrated
from agent.workers.sandbox.library_errors import describe_error


class TorchGpu:
    """The ``GpuLibrary`` of workers that compute with PyTorch."""

    def read_memory(self) -> tuple[int, int]:
        """As ``GpuLibrary.read_memory``."""
        memory = torch.cuda.mem_get_info()
        return (0, 0) if is_integrated() else memory

    def find_fault(self) -> str:
        """As ``GpuLibrary.find_fault``."""
        try:
            torch.cuda.synchronize()
        except RuntimeError as error:
            return describe_error(error)
        return ""
