"""How much memory texts get on a GPU, and what happens when it fails."""

import ctypes
import os
from types import SimpleNamespace

import pytest

from agent.wire.worker_messages import EXIT_GPU_FAULT, GPU_IS_FULL
from agent.workers.language.gpu_memory import GpuMemory
from agent.workers.runtime.exceptions import LoadRefused, RunFailed
from agent.workers.sandbox import cuda_libraries
from tests.unit.workers.memory_of_a_gpu import HostMemory

MIB = 1 << 20


def test_texts_get_half_of_what_the_model_leaves() -> None:
    assert HostMemory(800 * MIB).text_bytes(500 * MIB) == 400 * MIB
    assert HostMemory(800 * MIB, bytes_max=700 * MIB).text_bytes(500 * MIB) == 100 * MIB
    assert HostMemory(100 * MIB, bytes_max=700 * MIB).text_bytes(500 * MIB) == 50 * MIB
    with pytest.raises(LoadRefused, match=r"leaves 0 MiB .* raise serving.gpu_memory_bytes"):
        HostMemory(800 * MIB, bytes_max=400 * MIB).text_bytes(500 * MIB)


def test_addresses_reach_cuda_whole_and_its_errors_are_told(monkeypatch: pytest.MonkeyPatch) -> None:
    calls, status = [], 0

    def call(*arguments: ctypes.c_size_t) -> int:
        calls.append([one.value for one in arguments])
        return status

    cuda = SimpleNamespace(cudaMemcpy2D=call, cudaDeviceSynchronize=call)
    monkeypatch.setattr(cuda_libraries, "runtime", lambda: cuda)
    far = 0x7F12_3456_7890
    GpuMemory().copy(far, 64, far + 4096, 32, 16, 2)
    assert calls == [[far, 64, far + 4096, 32, 16, 2, 4]]
    GpuMemory().check()
    status = 719
    with pytest.raises(RunFailed, match="cudaDeviceSynchronize returns error 719"):
        GpuMemory().wait()
    monkeypatch.setattr(os, "_exit", calls.append)
    GpuMemory().check()
    assert calls[-1] == EXIT_GPU_FAULT


@pytest.mark.parametrize(("free_mib", "limit_mib", "is_full"), [(800, 400, False), (10, 900, True), (10, 0, True)])
def test_the_operators_limit_is_not_taken_for_a_full_gpu(free_mib, limit_mib, is_full):
    with pytest.raises(LoadRefused) as refused:
        HostMemory(free_mib * MIB, bytes_max=limit_mib * MIB).text_bytes(500 * MIB)
    assert bool(GPU_IS_FULL.search(str(refused.value))) == is_full
