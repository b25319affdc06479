"""Real libraries follow the variables, and their stacks leave the code its memory."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from agent.drivers.system.library_threads import POOL_VARIABLES, with_stacks

POOLS = """
import os, onnxruntime, tokenizers
counts = [len(os.listdir("/proc/self/task"))]
session = onnxruntime.InferenceSession("examples/double.onnx", providers=["CPUExecutionProvider"])
counts.append(len(os.listdir("/proc/self/task")))
tokenizers.Tokenizer(tokenizers.models.BPE()).encode_batch(["a"] * 9)
print(counts[1] - counts[0] + 1, len(os.listdir("/proc/self/task")) - counts[1])
"""
STACKS = """
import resource, threading
resource.setrlimit(resource.RLIMIT_DATA, ({0}, {0}))
for _ in range(192):
    threading.Thread(target=threading.Event().wait, daemon=True).start()
print(len(bytes(50 << 20)) >> 20)
"""


def printed(source):
    variables = dict.fromkeys(POOL_VARIABLES, "5") | {"ORT_DISABLE_TELEMETRY": "1"}
    return subprocess.check_output([sys.executable, "-c", source], env=variables, cwd=Path(__file__).parents[4]).split()


@pytest.mark.process
def test_onnx_runtime_and_tokenizers_start_as_many_threads_as_they_are_told():
    assert printed(POOLS) == [b"5", b"5"]


@pytest.mark.process
def test_a_thread_for_each_of_many_processors_fits(monkeypatch):
    monkeypatch.setattr(os, "cpu_count", lambda: 192)
    assert printed(STACKS.format(with_stacks(100 << 20, 4))) == [b"50"]


def test_two_cores_keep_the_operators_limit(monkeypatch):
    monkeypatch.setattr(os, "cpu_count", lambda: 2)
    assert (with_stacks(1000, 1), with_stacks(1000, 2), with_stacks(0, 64)) == (1000, 1000, None)
