"""The tests fork trainers from a process in which other tests have traced and trained models."""

import os
import subprocess
import sys
from pathlib import Path

# In a process of its own, since only the first backward pass counts.
FORK = """
import os, torch
from torch._subclasses import FakeTensorMode
from tests.process import forked_children

forked_children.start_autograd()
with FakeTensorMode():
    torch.ones(1, requires_grad=True).sum().backward()
if (pid := os.fork()) == 0:
    torch.ones(1, requires_grad=True).sum().backward()
    os._exit(0)
os._exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
"""


def test_the_child_can_make_a_backward_pass():
    command, without_gpus = [sys.executable, "-c", FORK], {**os.environ, "CUDA_VISIBLE_DEVICES": ""}
    done = subprocess.run(command, cwd=Path(__file__).parents[2], env=without_gpus, timeout=120, check=False)
    assert done.returncode == 0
