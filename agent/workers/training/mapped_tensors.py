"""The tensors of a mapped safetensors file as PyTorch's, without copies."""

import mmap
import warnings
from typing import Final

import torch
from torch import Tensor

from agent.logic.training.safetensors_header import StoredTensor

TYPES: Final = {
    "F64": torch.float64,
    "F32": torch.float32,
    "F16": torch.float16,
    "BF16": torch.bfloat16,
    "I64": torch.int64,
    "I32": torch.int32,
    "I16": torch.int16,
    "I8": torch.int8,
    "U8": torch.uint8,
    "BOOL": torch.bool,
}
PIECE_VALUES: Final = 1 << 22
"""Values that are converted or compared at a time: 16 MiB as float32, where one embedding may have gigabytes."""
_MAP_NORESERVE: Final = 0x4000
"""Linux ``include/uapi/asm-generic/mman.h``. Without it, no file above the machine's memory can be mapped privately."""


def map_privately(descriptor: int) -> memoryview:
    """Map a file for one model. Pages that its code changes are copied, so that no other model sees that."""
    return memoryview(mmap.mmap(descriptor, 0, mmap.MAP_PRIVATE | _MAP_NORESERVE, mmap.PROT_READ | mmap.PROT_WRITE))


def view_of(content: bytes | memoryview, stored: StoredTensor) -> Tensor:
    """Return the tensor in the memory of ``content``; it must not be written to unless ``content`` may."""
    if stored.start == stored.end:  # PyTorch takes no empty buffer
        return torch.empty(stored.shape, dtype=TYPES[stored.dtype])
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # PyTorch has no read-only tensors
        flat = torch.frombuffer(memoryview(content)[stored.start : stored.end], dtype=TYPES[stored.dtype])
    return flat.reshape(stored.shape)
