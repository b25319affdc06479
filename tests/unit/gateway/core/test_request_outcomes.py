"""Each request is counted once, whichever way it ends."""

import asyncio
import logging
from unittest.mock import Mock

import pytest

from agent.foundation.errors import Unreachable
from agent.gateway.core.inference_dataclasses import InferenceResponse
from agent.gateway.core.request_recorder import RequestRecorder
from agent.gateway.core.shared_state import SiteState
from agent.wire.gateway_control_messages import KnownModel, model_key
from agent.wire.gateway_settings import GatewayLimits

MODEL = KnownModel(model_key("m", "1"), "m", "1", True, ())


@pytest.fixture
def state() -> SiteState:
    return SiteState(GatewayLimits())


def record(state: SiteState, ending: InferenceResponse | BaseException) -> None:
    """Let one request of the application ``camera`` end in that way."""
    with RequestRecorder(state, Mock()).request("r-1", "camera", is_received=True) as outcome:
        outcome.model = MODEL
        if isinstance(ending, BaseException):
            raise ending
        outcome.answered(ending)


def test_a_response_counts_as_success(state: SiteState) -> None:
    record(state, InferenceResponse(200, b"{}", None, "home"))
    metrics = state.metrics
    assert (metrics.requests, metrics.received, metrics.errors) == (1, 1, 0)
    assert metrics.of("m", "1").success == 1
    assert metrics.of_application("camera").requests == 1


@pytest.mark.parametrize(
    ("ending", "reason"),
    [
        (InferenceResponse(400, b"{}", None, "home"), "OTHER"),
        (Unreachable("it is gone"), "REJECTED"),
        (asyncio.CancelledError(), "CANCELED"),
        (ZeroDivisionError(), "BACKEND"),
    ],
)
def test_every_failure_is_counted_by_its_reason(
    state: SiteState, ending: InferenceResponse | BaseException, reason: str
) -> None:
    if isinstance(ending, BaseException):
        with pytest.raises(type(ending)):
            record(state, ending)
    else:
        record(state, ending)
    assert state.metrics.errors == state.metrics.of_application("camera").errors == 1
    assert state.metrics.of("m", "1").failures == {reason: 1}


def test_a_server_error_gets_a_line_in_the_log_with_its_reason(
    state: SiteState, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.WARNING):
        record(state, InferenceResponse(500, b'{"error": "out of memory"}', None, "home"))
        record(state, InferenceResponse(400, b'{"error": "wrong shape"}', None, "home"))
    (line,) = caplog.messages
    assert "r-1 for m:1: 500" in line
    assert "out of memory" in line


def test_a_request_without_a_known_model_counts_only_for_the_site(state: SiteState) -> None:
    with pytest.raises(Unreachable), RequestRecorder(state, Mock()).request("r-1", "camera"):
        raise Unreachable("the site is starting")
    assert state.metrics.errors == 1
    assert not state.metrics.of("m", "1").failures


def test_a_long_stream_is_not_logged_as_slow(
    state: SiteState, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    now_s = 100.0
    monkeypatch.setattr("agent.gateway.core.request_outcomes.monotonic_s", lambda: now_s)
    for first_s, is_slow in ((1.0, False), (9.0, True)):
        with RequestRecorder(state, Mock()).request("r-1", "camera") as outcome:
            outcome.model = MODEL
            for wait_s in (first_s, 30.0):
                now_s += wait_s
                outcome.answered(InferenceResponse(200, b"{}", None, "home", is_last=False))
        assert bool(caplog.records) is is_slow
