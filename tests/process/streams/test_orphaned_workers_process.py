"""The workers of streams and samples end quietly if the control process dies while they owe it an answer."""

import json
import socket
import subprocess
import sys

import pytest
from daemon_cluster import ROOT, scratch

from agent.drivers.processes.blocking_channel import BlockingChannel
from agent.features.learning.logic.learning_messages import LearningSettings
from agent.features.streams.logic.stream_messages import TO_STREAM_WORKER, StreamWorkerSettings
from agent.wire.messagepack_codec import pack

pytestmark = pytest.mark.process


def stream_settings(folder):
    sections = {"site": {"state_dir": str(folder), "runtime_dir": str(folder)}}
    return TO_STREAM_WORKER.pack(StreamWorkerSettings("shop", json.dumps(sections).encode(), ()))


def learning_settings(folder):
    return pack(LearningSettings(*(str(folder / name) for name in ("socket", "calls", "samples", "log")), 0, ()))


@pytest.mark.parametrize(
    ("worker", "settings"),
    [("streams.workers.stream_worker", stream_settings), ("learning.workers.learning_worker", learning_settings)],
)
def test_a_worker_whose_report_nobody_reads_ends_without_an_error(worker, settings):
    control, inherited = socket.socketpair()
    with scratch() as folder, inherited:
        with control:
            BlockingChannel(control).send(settings(folder))
        command = [sys.executable, "-m", f"agent.features.{worker}", "--channel-fd", str(inherited.fileno())]
        done = subprocess.run(
            command, pass_fds=[inherited.fileno()], cwd=ROOT, capture_output=True, text=True, check=False
        )
    assert (done.returncode, done.stderr) == (0, "")
