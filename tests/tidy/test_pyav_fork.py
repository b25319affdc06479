"""The tests fork workers from a thread, after another thread has converted video frames."""

import subprocess
import sys
from pathlib import Path

# In a process of its own, since a deadlock would stop the one that runs the tests.
FORK = """
import os, signal, threading, av
from tests import pyav_fork

def fork():
    if (pid := os.fork()) == 0:
        os._exit(0)
    threading.Timer(20, os.kill, (pid, signal.SIGKILL)).start()
    os._exit(os.waitpid(pid, 0)[1])

pyav_fork.keep_converters()
av.VideoFrame(640, 480, "yuv420p").to_ndarray(format="rgb24")
threading.Thread(target=fork).start()
threading.Event().wait()
"""


def test_the_child_does_not_wait_for_the_converter_of_another_thread():
    command = [sys.executable, "-c", FORK]
    assert subprocess.run(command, cwd=Path(__file__).parents[2], timeout=60, check=False).returncode == 0
