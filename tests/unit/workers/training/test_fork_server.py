"""Requests that the fork server refuses; tests/process tests the forks."""

import importlib
import os
import signal
from collections.abc import Iterator

import pytest

from agent.drivers.processes.blocking_channel import BlockingChannel, pair
from agent.drivers.system.extras import site_advice
from agent.foundation.errors import UsageError
from agent.logic.training.code_report_filter import NO_PYTORCH
from agent.logic.training.trainer_messages import ForkRequest, ReapReply, ReapRequest
from agent.workers.training import fork_server as module
from agent.workers.training.fork_server import ForkServer


@pytest.fixture
def fork_server() -> Iterator[ForkServer]:
    ours, theirs = pair()
    channel = BlockingChannel(theirs)
    yield ForkServer(channel)
    channel.close()
    ours.close()


def test_only_its_own_children_are_waited_for(fork_server: ForkServer) -> None:
    for pid in (1, os.getpid()):
        with pytest.raises(UsageError, match="no child"):
            fork_server.answer(ReapRequest(pid), [])


def test_a_child_is_asked_after_without_waiting_and_let_go_of_once(fork_server: ForkServer) -> None:
    pid = os.posix_spawn("/bin/sleep", ["sleep", "60"], {})
    fork_server._children.add(pid)
    assert fork_server.answer(ReapRequest(pid), []) == ReapReply(None)
    os.kill(pid, signal.SIGKILL)
    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    assert fork_server.answer(ReapRequest(pid), []) == ReapReply(-signal.SIGKILL)
    with pytest.raises(UsageError, match="reaped before"):
        fork_server.answer(ReapRequest(pid), [])


def test_children_are_bounded(fork_server: ForkServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "CHILDREN_MAX", 0)
    with pytest.raises(UsageError, match="0 workers run already"):
        fork_server.answer(ForkRequest("aggregation", "/nowhere"), [0, 1])


@pytest.mark.parametrize("broken", ["agent.workers.training.trainer_process", "torch._dynamo"])
@pytest.mark.parametrize("kind", [ImportError, OSError, AttributeError])
def test_a_missing_or_half_installed_library_is_named_with_the_remedy(fork_server, monkeypatch, broken, kind):
    def import_module(name):
        if name == broken:
            raise kind("libtorch_global_deps.so")

    monkeypatch.setattr(importlib, "import_module", import_module)
    with pytest.raises(UsageError, match=r"a trainer cannot start.*libtorch") as raised:
        fork_server.answer(ForkRequest("trainer", "/nowhere", uses_optimizers=True), [0, 1])
    assert (raised.value.summary, raised.value.mend) == (NO_PYTORCH, site_advice("train"))
