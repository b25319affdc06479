"""The network of a job's processes; namespaces cannot be left, so each has a process of its own."""

import subprocess
import sys
from pathlib import Path

PROGRAM = """
import os, socket
from agent.workers.sandbox.job_network_namespace import enter_network, make_network
from agent.workers.sandbox.user_namespace import enter_user_namespace

def outcome(there):
    with socket.socket() as connection:
        connection.settimeout(5)
        return os.strerror(connection.connect_ex(there))

outside = socket.create_server(("127.0.0.1", 0)).getsockname()
ready, made = os.pipe()
over, ended = os.pipe()
first = os.fork()
if not first:
    os.close(ended)
    make_network()
    enter_user_namespace(0)  # as its sandbox does on a kernel without Landlock
    inside = socket.create_server(("127.0.0.1", 29500))
    os.write(made, b"1")
    os.read(over, 1)
    os._exit(0)
os.read(ready, 1)
enter_network(first)
print(outcome(("127.0.0.1", 29500)), outcome(outside), sep="\\n")
status = dict(line.split(":", 1) for line in open("/proc/self/status"))
print(int(status["CapEff"], 16))
"""


def test_processes_reach_each_other_and_nothing_else():
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM],
        cwd=Path(__file__).parents[4],
        capture_output=True,
        text=True,
        timeout=50,
        check=False,
    )
    assert done.stdout.splitlines() == ["Success", "Connection refused", "0"], done.stderr
