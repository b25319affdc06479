"""The CUDA context of ONNX Runtime.

Source: NVIDIA, CUDA Runtime API, "Memory Management" and ``cudaErrorIllegalAddress``.
"""

import ctypes

from agent.workers.sandbox import cuda_libraries
from agent.workers.sandbox.cuda_driver import is_integrated


class CudaContext:
    """The ``GpuLibrary`` of workers that compute with ONNX Runtime."""

    def read_memory(self) -> tuple[int, int]:
        """As ``GpuLibrary.read_memory``."""
        free = ctypes.c_size_t()
        total = ctypes.c_size_t()
        if status := cuda_libraries.runtime().cudaMemGetInfo(ctypes.byref(free), ctypes.byref(total)):
            raise RuntimeError(f"cudaMemGetInfo returns error {status}")
        return (0, 0) if is_integrated() else (free.value, total.value)

    def find_fault(self) -> str:
        """As ``GpuLibrary.find_fault``."""
        status = cuda_libraries.runtime().cudaDeviceSynchronize()
        return f"CUDA error {status}" if status else ""
