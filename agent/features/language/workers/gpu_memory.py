"""A GPU's memory: how much is free, and copies of parts of a tensor. ONNX Runtime offers neither in Python.

Source: NVIDIA, CUDA Runtime API, "Memory Management" and "API synchronization behavior".
"""

import ctypes
from typing import Final

from agent.foundation.memory_shortage import Shortage
from agent.workers.runtime.exceptions import LoadRefused, RunFailed
from agent.workers.runtime.gpu_duties import DUTIES
from agent.workers.runtime.session import CUDA_PROVIDER
from agent.workers.sandbox import cuda_libraries

TEXT_PART = 2
"""One in this many of the bytes that a model leaves of a GPU is for texts. The rest is for the model's computations,
and for other models.
"""
RUN_PART = 4
"""A cache gets its full size only if one in this many of its bytes then stays free for runs."""
TEXT_BYTES_MIN = 64 << 20
"""With less, the model would fail on its first long text."""

_ANY_DIRECTION: Final = 4
"""``cudaMemcpyDefault``: CUDA sees from the addresses what is on the GPU."""
_WORD: Final = ctypes.sizeof(ctypes.c_size_t)


class GpuMemory:
    """The memory of the first GPU that this process may use."""

    provider = CUDA_PROVIDER
    device = "cuda"
    """ONNX Runtime's names for the GPU."""

    def __init__(self, bytes_max: int = 0) -> None:
        """``bytes_max``: that a model and its texts may take; 0: what is free."""
        self.bytes_max = bytes_max

    def text_bytes(self, model_bytes: int) -> int:
        """Return the memory for texts beside a model of this size. It does not depend on what else is on the GPU.

        Raises:
            LoadRefused: there is too little, or too little of it is free now.
        """
        free, total = self.read()
        if self.bytes_max:
            allowed = max(0, self.bytes_max - model_bytes)
            if allowed < TEXT_BYTES_MIN:
                raise LoadRefused(
                    f"the model leaves {allowed >> 20} MiB of its limit", mend="raise serving.gpu_memory_bytes"
                )
            total = min(total, self.bytes_max)
        if free < TEXT_BYTES_MIN:
            raise LoadRefused(f"the model leaves {free >> 20} MiB", why=Shortage.GPU)
        return max(TEXT_BYTES_MIN, total - model_bytes) // TEXT_PART

    def grant_bytes(self, wanted: int, held: int) -> int:
        """Return the size that a cache can have now. It replaces one of ``held`` bytes, which is freed afterwards."""
        free, _ = self.read()
        if wanted <= free and wanted + wanted // RUN_PART <= free + held:
            return wanted
        return min(wanted, free, (free + held) // TEXT_PART)

    def read(self) -> tuple[int, int]:
        """Return the bytes that nobody uses, and all bytes."""
        found = (ctypes.c_size_t * 2)()
        place = ctypes.addressof(found)
        self._call("cudaMemGetInfo", place, place + _WORD)
        return found[0], found[1]

    def clear(self, address: int, size: int) -> None:
        """Fill memory with zeros."""
        self._call("cudaMemset", address, 0, size)
        self.wait()

    def copy(self, target: int, target_step: int, source: int, source_step: int, width: int, count: int) -> None:
        """Begin to copy ``count`` parts of ``width`` bytes; ``wait`` ends it.

        Each part begins ``target_step`` and ``source_step`` bytes after the former one, on the GPU or not.
        """
        self._call("cudaMemcpy2D", target, target_step, source, source_step, width, count, _ANY_DIRECTION)

    def wait(self) -> None:
        """Wait for what was begun: ONNX Runtime does not."""
        self._call("cudaDeviceSynchronize")

    def _call(self, name: str, *arguments: int) -> None:
        """Call a function of CUDA; all of its arguments fit a machine word."""
        cuda = cuda_libraries.runtime()
        if status := getattr(cuda, name)(*map(ctypes.c_size_t, arguments)):
            DUTIES.end_if_broken()
            raise RunFailed(f"the GPU has failed: {name} returns error {status}")
