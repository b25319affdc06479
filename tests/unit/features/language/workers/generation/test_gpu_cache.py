"""Texts keep their keys and values when they change places on a GPU, or leave it and come back."""

import numpy as np

from agent.features.language.workers.generation.gpu_cache import GpuCache
from agent.features.language.workers.generation.schedule import Move
from tests.unit.workers.memory_of_a_gpu import HostMemory

SHAPE = 2, 3, 2, 100, 16
"""Layers, rows, heads, tokens and width."""


def test_texts_change_places_leave_and_come_back() -> None:
    values = np.zeros(SHAPE, np.float16)
    for row in range(3):
        values[:, row, :, :20] = row + 1
    cache = GpuCache(HostMemory(), SHAPE, values.dtype, values, values.ctypes.data)
    cache.exchange(Move(2, 0, 9, 20))
    assert (values[:, 0, :, :9] == 3).all()
    assert (values[:, 2, :, :20] == 1).all()
    cache.exchange(Move(1, 2, 20, 0))
    assert (values[:, 2, :, :20] == 2).all()
    kept = cache.taken(2, 15)
    values[:] = 0
    kept.copy(0, cache, 1, 12, is_moved=True)
    assert (values[:, 1, :, :12] == 2).all()
    assert np.count_nonzero(values) == 2 * 2 * 12 * 16
    device, _, dtype, shape, address = cache.place(1, 1, 2)
    assert (device, dtype, shape) == ("cpu", np.float16, [2, *SHAPE[2:]])
    assert address == values[1, 1].ctypes.data
