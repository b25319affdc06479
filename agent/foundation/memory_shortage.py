"""Tells from the text of a library's error which memory is short. Few libraries have an exception for it."""

import re
from enum import StrEnum
from typing import Final


class Shortage(StrEnum):
    """Which memory is short. A text that quotes one of these values is classified as that one again."""

    HOST = "the machine's memory does not suffice"
    GPU = "the GPU's free memory does not suffice"
    GPU_LIMIT = "serving.gpu_memory_bytes allows too little memory"
    """Unloading other models would not help."""


_HOST: Final = re.compile(r"(can't|Cannot) allocate memory|bad allocation|bad_alloc|does not fit the memory")
"""From PyTorch, the loader, C++ and workers."""
_GPU: Final = re.compile(
    r"(CUDA|CUDA error:|CUDA failure 2:|Malloc failed:) out of memory|CUDA_ERROR_OUT_OF_MEMORY"
    r"|cudaErrorMemoryAllocation|_ALLOC_FAILED|DEVICE_ALLOCATION_FAILED|the resource allocation failed"
    r"|CUBLAS failure 3:|ErrorOutOfDeviceMemory|Error Code 2: OutOfMemory|free memory of the GPU"
)
"""From CUDA, cuBLAS, cuDNN, Vulkan, TensorRT and workers. An error may quote an input, so "out of memory" alone does
not count.
"""
_ARENA: Final = "Failed to allocate memory"
"""ONNX Runtime says this for every device."""
_ARENA_LIMIT: Final = re.compile(r"Available memory of \d+ is smaller than requested bytes")
_TORCH_LIMIT: Final = re.compile(r"Tried to allocate (\S+ \w+)\..{,99} of which (\S+ \w+) is free.{,999} allowed;")
"""PyTorch names its limit even if the GPU is full."""
_SIZE: Final = re.compile(r"(\d+(?:\.\d+)?) ([KMG])iB")


def find_shortage(text: str, *, is_on_gpu: bool = False) -> Shortage | None:
    """Return which memory an error's text is about; None if it is about something else."""
    for shortage in Shortage:
        if shortage in text:
            return shortage
    sizes = _TORCH_LIMIT.search(text)
    if _ARENA_LIMIT.search(text) or (sizes and _read_bytes(sizes[1]) < _read_bytes(sizes[2])):
        return Shortage.GPU_LIMIT
    if _GPU.search(text) or (is_on_gpu and _ARENA in text):
        return Shortage.GPU
    if _HOST.search(text) or _ARENA in text:
        return Shortage.HOST
    return None


def shortage_of(error: BaseException | None, *, is_on_gpu: bool = False) -> Shortage | None:
    """As ``find_shortage``, for an exception and its causes."""
    while error is not None:
        if shortage := find_shortage(str(error), is_on_gpu=is_on_gpu):
            return shortage
        if isinstance(error, MemoryError):
            return Shortage.HOST
        error = error.__cause__ or error.__context__
    return None


def _read_bytes(size: str) -> float:
    """Read a size such as ``2.50 GiB``; 0 for less than a KiB."""
    found = _SIZE.fullmatch(size)
    if found is None:
        return 0
    return float(found[1]) * {"K": 1 << 10, "M": 1 << 20, "G": 1 << 30}[found[2]]
