"""What a worker tries before a run fails for lack of memory, and what it reports."""

import os
import sys
from unittest.mock import Mock

import pytest

from agent.logic.serving.error_responses import MemoryShortage
from agent.wire.worker_messages import EXIT_GPU_FAULT
from agent.workers.runtime import gpu_duties

FULL = RuntimeError("CUDA error: out of memory")
AT_LIMIT = RuntimeError("Available memory of 4 is smaller than requested bytes of 8")


@pytest.fixture
def worker(monkeypatch):
    monkeypatch.setattr(gpu_duties, "MEMORY_RETURN_S", 0)
    monkeypatch.setattr(gpu_duties, "start_thread", Mock())
    made = Mock(duties=gpu_duties.GpuDuties(), read_memory=lambda: (1, 2), find_fault=lambda: "")
    made.duties.begin(made, made)
    return made


@pytest.mark.parametrize(("errors", "waits"), [([AT_LIMIT], 0), ([FULL], 0), ([FULL, FULL], 1)])
def test_a_run_is_repeated_after_memory_was_returned(worker, errors, waits):
    other = Mock()
    worker.duties.used(other)
    assert worker.duties.run(worker.model, Mock(side_effect=[*errors, 7])) == 7
    assert (worker.model.shrink.called, other.shrink.called) == (True, True)
    assert (worker.read_gpu().waits, worker.read_gpu().shortages) == (waits, 0)


@pytest.mark.parametrize(("error", "waits", "shortages"), [(FULL, 1, 3), (AT_LIMIT, 0, 0)])
def test_only_a_full_gpu_concerns_other_workers_and_few_runs_wait_for_them(worker, error, waits, shortages):
    for _ in range(3):
        with pytest.raises(MemoryShortage):
            worker.duties.run(worker.model, Mock(side_effect=error))
    assert (worker.read_gpu().waits, worker.read_gpu().shortages) == (waits, shortages)


def test_another_error_ends_the_process_only_if_the_context_is_broken(worker, monkeypatch):
    monkeypatch.setattr(os, "_exit", sys.exit)
    compute = Mock(side_effect=ValueError("wrong shape"))
    with pytest.raises(ValueError, match="wrong shape"):
        worker.duties.run(worker.model, compute)
    worker.find_fault = lambda: "CUDA error 700"
    with pytest.raises(SystemExit, match=str(EXIT_GPU_FAULT)):
        worker.duties.run(worker.model, compute)
