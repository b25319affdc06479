"""Requests wait while their engine starts, unless they are over or have been left to other sites."""

from types import SimpleNamespace

import pytest

from agent.features.model_servers.workers.engines.request_gate import RequestGate
from agent.foundation.errors import Unreachable
from agent.workers.runtime.exceptions import Terminated


def late(key=b"base"):
    """Return a request that gives up instead of waiting."""
    return SimpleNamespace(ring=SimpleNamespace(key=key), is_over=True)


def test_a_request_that_an_engine_has_lost_waits_for_the_next_start():
    gate = RequestGate()
    gate.open()
    start = gate.enter(late(), print)
    with pytest.raises(Terminated):
        gate.enter(late(), print, after=start)
    gate.open()
    assert gate.enter(late(), print, after=start) == start + 1


def test_only_the_released_models_fail_and_only_until_the_engine_is_back():
    gate = RequestGate()
    gate.release([b"base"], "it has ended")
    with pytest.raises(Unreachable, match="it has ended"):
        gate.enter(late(), print)
    with pytest.raises(Terminated):
        gate.enter(late(b"adapter"), print)
    gate.open()
    gate.release([b"base"], "this news is late")
    gate.close()
    with pytest.raises(Terminated):
        gate.enter(late(), print)


def test_an_engine_that_is_never_idle_holds_requests_back_for_its_restart():
    gate = RequestGate()
    gate.open()
    gate.enter(late(), print)
    assert not gate.close_when_idle(0)
    gate.enter(late(), print)
    assert not gate.close_when_idle(0, drain_s=60)
    with pytest.raises(Terminated):
        gate.enter(late(), print)
    gate.leave()
    gate.leave()
    assert gate.close_when_idle(0)
