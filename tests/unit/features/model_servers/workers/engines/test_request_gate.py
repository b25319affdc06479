"""Requests wait while their engine starts, unless they are over or have been left to other sites."""

import math
import os
from types import SimpleNamespace

import pytest

from agent.features.model_servers.logic.culprit_search import EngineRequest
from agent.features.model_servers.workers.engines.request_gate import RequestGate
from agent.foundation.errors import Unreachable
from agent.logic.serving.error_responses import EngineCrashed
from agent.workers.runtime.exceptions import Terminated


def enter(gate, key=b"base", request=None):
    """Enter with a request that gives up instead of waiting."""
    request = request or EngineRequest(b"shop", key, {"prompt": os.urandom(4).hex()})
    gate.enter(SimpleNamespace(ring=SimpleNamespace(key=key), is_over=True), request, print)
    return request


def test_a_request_that_an_engine_has_lost_waits_for_the_next_start():
    gate = RequestGate()
    gate.open()
    gate.note_lost(request := enter(gate))
    gate.judge(None)
    with pytest.raises(Terminated):
        enter(gate, request=request)
    gate.open()
    assert enter(gate, request=request).start == 2


def test_the_suspects_of_a_crash_are_not_left_to_other_sites_and_are_tried_first():
    gate = RequestGate()
    gate.open()
    other, prime = enter(gate), enter(gate)
    gate.close()
    for request in (other, prime):
        gate.note_lost(request)
    gate.judge(math.inf)
    gate.release([b"base"], "it has ended")
    for request in (other, prime):
        with pytest.raises(Terminated):
            enter(gate, request=request)
    gate.open()
    with pytest.raises(Terminated):
        enter(gate)
    assert (gate.enter_trial(1), gate.enter_trial(2)) == (None, other)
    gate.note_passed()
    enter(gate, request=other)
    with pytest.raises(EngineCrashed):
        enter(gate, request=prime)


def test_only_the_released_models_fail_and_only_until_the_engine_is_back():
    gate = RequestGate()
    gate.release([b"base"], "it has ended")
    with pytest.raises(Unreachable, match="it has ended"):
        enter(gate)
    with pytest.raises(Terminated):
        enter(gate, b"adapter")
    gate.open()
    gate.release([b"base"], "this news is late")
    gate.close()
    with pytest.raises(Terminated):
        enter(gate)


def test_an_engine_that_is_never_idle_holds_requests_back_for_its_restart():
    gate = RequestGate()
    gate.open()
    enter(gate)
    assert not gate.close_when_idle(0)
    enter(gate)
    assert not gate.close_when_idle(0, drain_s=60)
    with pytest.raises(Terminated):
        enter(gate)
    gate.leave()
    gate.leave()
    assert gate.close_when_idle(0)
