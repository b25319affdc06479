"""A GPU whose memory is this machine's, with CUDA's functions as NVIDIA documents them."""

import ctypes

from agent.features.language.workers.gpu_memory import GpuMemory
from agent.workers.runtime.session import CPU_PROVIDER


class HostMemory(GpuMemory):
    provider, device = CPU_PROVIDER, "cpu"

    def __init__(self, free: int = 1 << 30, bytes_max: int = 0) -> None:
        super().__init__(bytes_max)
        self.free = free
        self.total = free

    def _call(self, name: str, *arguments: int) -> None:
        getattr(self, f"_{name}")(*arguments)

    def _cudaMemGetInfo(self, free: int, total: int) -> None:  # noqa: N802
        ctypes.c_size_t.from_address(free).value = self.free
        ctypes.c_size_t.from_address(total).value = self.total

    def _cudaMemset(self, target: int, value: int, count: int) -> None:  # noqa: N802
        ctypes.memset(target, value, count)

    def _cudaMemcpy2D(  # noqa: N802
        self, target: int, target_pitch: int, source: int, source_pitch: int, width: int, height: int, kind: int
    ) -> None:
        assert kind == 4
        assert width <= min(target_pitch, source_pitch)
        for row in range(height):
            ctypes.memmove(target + row * target_pitch, source + row * source_pitch, width)

    def _cudaDeviceSynchronize(self) -> None:  # noqa: N802
        pass
