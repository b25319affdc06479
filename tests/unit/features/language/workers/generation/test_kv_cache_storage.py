"""Rows take memory as far as their texts reach."""

import gc
import os

import numpy as np

from agent.drivers.system.memory_tuning import resident_bytes
from agent.features.language.workers.generation.kv_cache_storage import CacheMemory
from agent.features.language.workers.generation.schedule import Move

FLOAT = np.dtype(np.float32)


def test_rows_change_places_with_what_is_in_them() -> None:
    memory = CacheMemory(2, 3, 2, 100, 16, FLOAT)
    for row in range(3):
        memory.values[:, row, :, :20] = row + 1
    memory.exchange(Move(2, 0, 9, 20))
    assert (memory.values[:, 0, :, :9] == 3).all()
    assert (memory.values[:, 2, :, :20] == 1).all()
    memory.exchange(Move(2, 1, 20, 0))
    assert (memory.values[:, 1, :, :20] == 1).all()
    assert not memory.values[:, 2].any()


def test_a_row_takes_memory_only_for_its_text_and_returns_it() -> None:
    memory = CacheMemory(8, 4, 8, 1 << 22, 64, FLOAT)  # 256 GiB of addresses

    def taken_mib() -> int:
        return round((resident_bytes(os.getpid()) - before) / 2**20)

    gc.collect()  # or the garbage of earlier tests could be freed while this one measures
    before = resident_bytes(os.getpid())
    memory.values[:, 1, :, :4096] = 1
    assert 60 < taken_mib() < 70
    kept = memory.taken(1, 4096)
    assert 60 < taken_mib() < 70
    assert not memory.values[:, 1, :, :4096].any()
    kept.copy(0, memory, 2, 4096, is_moved=True)
    assert 60 < taken_mib() < 70
    assert memory.values[:, 2, :, :4096].all()
    memory.exchange(Move(2, 0, 1024, 0))
    assert memory.values[:, 0, :, :1024].all()
    assert 14 < taken_mib() < 20
    memory.clear(0)
    assert taken_mib() < 5
