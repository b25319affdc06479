"""A test that has used gRPC does not spoil the processes that later tests fork."""

import os
import warnings
from pathlib import Path

import grpc
import pytest


def test_a_forked_child_starts_no_threads_of_grpc(tmp_path: Path) -> None:
    with grpc.insecure_channel(f"unix:{tmp_path}/nobody") as channel:
        with pytest.raises(grpc.RpcError):
            channel.unary_unary("/service/method")(b"")
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # about forks beside threads
            pid = os.fork()
        if not pid:
            os._exit(len([*Path("/proc/self/task").iterdir()]))
    threads = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    assert threads == 1
