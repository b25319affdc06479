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


def test_a_worker_says_during_its_first_run_that_it_can_return_memory(worker):
    assert not worker.read_gpu().can_return
    assert worker.duties.run(worker.model, worker.read_gpu).can_return


def test_a_run_that_was_under_way_when_memory_was_wanted_returns_it_at_its_end(worker):
    def be_asked_for_memory():
        _, watch, is_memory_wanted = gpu_duties.start_thread.call_args.args
        is_memory_wanted.wait.side_effect = [True, InterruptedError]
        with pytest.raises(InterruptedError):
            watch(is_memory_wanted)

    worker.duties.run(worker.model, be_asked_for_memory)
    assert (worker.model.shrink.call_count, worker.read_gpu().can_return) == (1, False)
    worker.duties.run(worker.model, Mock())
    assert worker.model.shrink.call_count == 1, "later runs keep their memory"


def test_another_error_ends_the_process_only_if_the_context_is_broken(worker, monkeypatch):
    monkeypatch.setattr(os, "_exit", sys.exit)
    compute = Mock(side_effect=ValueError("wrong shape"))
    with pytest.raises(ValueError, match="wrong shape"):
        worker.duties.run(worker.model, compute)
    worker.find_fault = lambda: "CUDA error 700"
    with pytest.raises(SystemExit, match=str(EXIT_GPU_FAULT)):
        worker.duties.run(worker.model, compute)
