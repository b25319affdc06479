"""A run takes the cores that are idle, and leaves those that others want."""

import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import onnxruntime as ort
import psutil
import pytest
from onnx import TensorProto, helper

from agent.features.language.workers.idle_cores import FORGET_S, LOOKS, IdleCores, ThreadChoice, runnable_threads


def threads_beside(choice: ThreadChoice, others: list[int], now: float = 0.0) -> list[int]:
    found = []
    for count in others:
        found.append(choice.before_run(now))
        choice.after_run(count, now)
    return found


def test_a_core_is_left_to_a_process_that_keeps_wanting_it_and_taken_back_afterwards() -> None:
    choice = ThreadChoice(2, 2)
    assert threads_beside(choice, [0, 3, 0, 0, 1, 0, 0, 0, 0, 0]) == [2] * 10
    assert threads_beside(choice, [1] * 5 + [0] * 5) == [2, 2, 2, 1, 1, 1, 1, 1, 2, 2]


def test_a_request_after_a_pause_begins_with_all_threads() -> None:
    choice = ThreadChoice(8, 8)
    assert threads_beside(choice, [20] * LOOKS)[-1] == 2, "a quarter goes on"
    assert threads_beside(choice, [0] * LOOKS, 2 * FORGET_S) == [8] * LOOKS


def test_a_quota_on_a_large_machine_is_used_whole() -> None:
    assert {*threads_beside(ThreadChoice(4, 64), [50] * 20)} == {4}


def test_two_models_divide_the_cores() -> None:
    both, seen = (ThreadChoice(32, 32), ThreadChoice(32, 32)), []
    for _ in range(100):
        seen.append([cores.before_run(0) for cores in both])
        for cores in both:
            cores.after_run(sum(seen[-1]) - cores.threads, 0)
    assert all(12 <= threads <= 20 for pair in seen[30:] for threads in pair), seen


def test_the_kernel_counts_at_least_this_thread() -> None:
    assert runnable_threads() >= 1


def helpers_work() -> None:
    """Print the CPU time of the session's own threads, relative to the caller's.

    It is measured while others want all cores, and afterwards.
    """
    x, y = (helper.make_tensor_value_info(name, TensorProto.FLOAT, [512, 512]) for name in "xy")
    graph = helper.make_graph([helper.make_node("MatMul", ["x", "x"], ["y"])], "square", [x], [y])
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 21)], ir_version=10)
    options = ort.SessionOptions()
    options.intra_op_num_threads, options.log_severity_level = 3, 4
    options.add_session_config_entry("session.intra_op.spin_duration_us", "1000")
    session = ort.InferenceSession(model.SerializeToString(), options, ["CPUExecutionProvider"])
    runnable = [0]
    cores = IdleCores(session, 3, runnable=lambda: runnable[0])
    for runnable[0] in (100_000, 0):
        for runs in (20, 60):  # the second time counts
            before = cpu_times()
            for _ in range(runs):
                with cores.run():
                    (found,) = session.run(None, {"x": np.ones((512, 512), np.float32)})
                assert (found == 512).all()
        own, helpers = cpu_times() - before
        os.write(1, b"%f " % (helpers / own))
    os._exit(0)


def cpu_times() -> np.ndarray:
    times = {thread.id: thread.user_time + thread.system_time for thread in psutil.Process().threads()}
    return np.array([times.pop(os.getpid()), sum(times.values())])


@pytest.mark.slow
def test_onnx_runtime_does_without_parked_threads_and_uses_them_again() -> None:
    """In a process of its own, because the session must last as long as that."""
    program = f"from {MODULE} import helpers_work; helpers_work()"
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=Path(__file__).parents[5], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    parked, working = map(float, done.stdout.split())
    assert parked < 0.1 < working


MODULE = "tests.unit.features.language.workers.test_idle_cores"
