"""How much memory texts get on a GPU, and what happens when it fails."""

import ctypes
import os
from types import SimpleNamespace

import pytest

from agent.features.language.workers.gpu_memory import GpuMemory
from agent.foundation.memory_shortage import Shortage, shortage_of
from agent.wire.worker_messages import EXIT_GPU_FAULT
from agent.workers.runtime.cuda_context import CudaContext
from agent.workers.runtime.exceptions import LoadRefused, RunFailed
from agent.workers.runtime.gpu_duties import DUTIES
from agent.workers.sandbox import cuda_libraries
from tests.unit.workers.memory_of_a_gpu import HostMemory

MIB = 1 << 20


@pytest.mark.parametrize("free_mib", [800, 100])
def test_texts_get_half_of_what_the_model_leaves_whatever_is_free(free_mib) -> None:
    gpu = HostMemory(1300 * MIB)
    gpu.free = free_mib * MIB
    assert gpu.text_bytes(500 * MIB) == 400 * MIB
    gpu.bytes_max = 700 * MIB
    assert gpu.text_bytes(500 * MIB) == 100 * MIB
    with pytest.raises(LoadRefused, match=r"leaves 0 MiB .* raise serving.gpu_memory_bytes"):
        HostMemory(800 * MIB, bytes_max=400 * MIB).text_bytes(500 * MIB)


def test_addresses_reach_cuda_whole_and_its_errors_are_told(monkeypatch: pytest.MonkeyPatch) -> None:
    calls, status = [], 0

    def call(*arguments: ctypes.c_size_t) -> int:
        calls.append([argument.value for argument in arguments])
        return status

    cuda = SimpleNamespace(cudaMemcpy2D=call, cudaDeviceSynchronize=call)
    monkeypatch.setattr(cuda_libraries, "runtime", lambda: cuda)
    far = 0x7F12_3456_7890
    GpuMemory().copy(far, 64, far + 4096, 32, 16, 2)
    assert calls == [[far, 64, far + 4096, 32, 16, 2, 4]]
    monkeypatch.setattr(DUTIES, "_library", CudaContext())
    monkeypatch.setattr(os, "_exit", calls.append)
    status = 719
    with pytest.raises(RunFailed, match="cudaDeviceSynchronize returns error 719"):
        GpuMemory().wait()
    assert calls[-1] == EXIT_GPU_FAULT


@pytest.mark.parametrize(("free_mib", "limit_mib", "is_full"), [(800, 400, False), (10, 900, True), (10, 0, True)])
def test_the_operators_limit_is_not_taken_for_a_full_gpu(free_mib, limit_mib, is_full):
    with pytest.raises(LoadRefused) as refused:
        HostMemory(free_mib * MIB, bytes_max=limit_mib * MIB).text_bytes(500 * MIB)
    assert (shortage_of(refused.value) is Shortage.GPU) == is_full
