"""Each request is counted once, whichever way it ends."""

import asyncio
import logging
from contextlib import suppress
from dataclasses import replace
from unittest.mock import Mock

import pytest

from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import Unreachable
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.metrics import VersionCounts
from agent.gateway.core.request_outcomes import Declined, Usage
from agent.gateway.core.request_recorder import RequestRecorder
from agent.gateway.core.shared_state import SiteState
from agent.logic.routing.site_eligibility import RoutingRequest
from agent.logic.serving.error_responses import MemoryShortage, error_body
from agent.logic.serving.request_endings import Ending
from agent.logic.serving.shared_memory_doorbell import RunStats
from agent.wire.gateway_control_messages import KnownModel, model_key
from agent.wire.gateway_settings import GatewayLimits
from agent.wire.model_kinds import CODE, LANGUAGE, UPSTREAM
from tests.unit.gateway.asking import run_of

MODEL = KnownModel(model_key("m", "1"), "m", "1", True, ())


@pytest.fixture
def state() -> SiteState:
    return SiteState(GatewayLimits())


def record(state: SiteState, ending: InferenceResponse | BaseException) -> None:
    """Let one request of the application ``camera`` end in that way."""
    with RequestRecorder(state, Mock()).request("r-1", "camera", sender=b"tower") as outcome:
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


def piece(tokens, *, is_last=False, error_status=0):
    ran = RunStats(prompt_tokens=8, cached_tokens=2, answer_tokens=tokens, error_status=error_status, server="rack")
    return InferenceResponse(200, b"text", None, "home", ran=ran, is_last=is_last)


def refusal(status):
    return InferenceResponse(status, b'{"error": "no"}', None, "home")


def play(measurement, steps):
    with suppress(asyncio.CancelledError, Unreachable), measurement as outcome:
        for step in steps:
            if not isinstance(step, InferenceResponse):
                raise step
            outcome.answered(step)
    return outcome


def start_run(state, *, left_s=60, model=MODEL, **more):
    state.version_counts[model.key] = VersionCounts()
    request = InferenceRequest("r-1", RoutingRequest(model), None, b"", monotonic_s() + left_s, **more)
    return RequestRecorder(state, Mock()).run(run_of(request))


@pytest.mark.parametrize(
    ("end", "ending"),
    [
        ([piece(3, is_last=True)], Ending.ANSWERED),
        ([piece(3, is_last=True), asyncio.CancelledError], Ending.ANSWERED),
        ([asyncio.CancelledError], Ending.STOPPED),
        ([piece(3, error_status=500, is_last=True)], Ending.FAILED),
        ([piece(3, error_status=500), asyncio.CancelledError], Ending.FAILED),
        ([refusal(503)], Ending.FAILED),
        ([Unreachable("it is gone")], Ending.FAILED),
        ([refusal(504)], Ending.HUNG),
    ],
)
def test_a_stream_fails_if_it_breaks_and_keeps_its_tokens_however_it_ends(state, end, ending):
    steps = [piece(1), piece(3), *end]
    for measurement in (start_run(state), RequestRecorder(state, Mock()).request("r-1", "camera")):
        outcome = play(measurement, steps)
        assert (outcome.ending, outcome.usage, outcome.server) == (ending, Usage(10, 2, 3), "rack")
    errors = int(ending in (Ending.FAILED, Ending.HUNG))
    ((_, history, _),) = state.history.take(monotonic_s()).models
    assert (history.failed, history.rejected) == (errors, 0)
    assert state.metrics.errors == state.version_counts[MODEL.key].errors == errors
    assert (state.metrics.of("m", "1").prompt_tokens, state.metrics.of("m", "1").answer_tokens) == (8, 3)


def test_a_run_that_is_cancelled_at_its_deadline_has_hung(state):
    assert play(start_run(state, left_s=0), [piece(1), asyncio.CancelledError]).ending is Ending.HUNG


@pytest.mark.parametrize(("code", "ending"), [("", Ending.OVERLOADED), (MemoryShortage.code, Ending.FAILED)])
def test_lack_of_memory_is_a_failure_and_no_overload(state, code, ending):
    response = InferenceResponse(503, error_body("no", code), None, "home")
    assert play(start_run(state), [response]).ending is ending
    request = RequestRecorder(state, Mock()).request("r-1", "camera")
    assert play(request, [Declined("no", why="", response=response)]).ending is ending


def test_the_operator_learns_that_a_failing_model_lacks_memory(state):
    for _ in range(3):
        play(start_run(state), [InferenceResponse(503, error_body("no", MemoryShortage.code), None, "home")])
    assert [outlier.why for outlier in state.health.detection.outliers(monotonic_s())] == ["its runs lack memory"]


def test_a_keepalive_is_not_the_first_token(state):
    outcome = play(start_run(state), [piece(0), refusal(503)])
    assert (outcome.ending, outcome.first_s) == (Ending.OVERLOADED, 0)


@pytest.mark.parametrize(
    ("kind", "ending"), [(LANGUAGE, Ending.INVALID), (UPSTREAM, Ending.FAILED), (CODE, Ending.FAILED)]
)
def test_only_the_own_engine_can_blame_the_request_in_mid_stream(state, kind, ending):
    assert play(start_run(state, model=Mock(kind=kind)), [piece(1), refusal(400)]).ending is ending


def test_an_applications_tokens_count_only_at_its_own_site_and_not_for_attempts_or_replays(state):
    recorder = RequestRecorder(state, Mock())
    answer = piece(3, is_last=True)
    play(start_run(state), [answer])
    play(recorder.request("r-1", "camera", sender=b"tower"), [answer])
    play(recorder.request("r-1", "camera"), [answer])
    play(recorder.request("r-2", "camera"), [replace(answer, is_replayed=True)])
    counted = state.metrics.of_application("camera")
    assert (counted.prompt_tokens, counted.answer_tokens) == (10, 3)


def test_the_tokens_of_a_divided_request_are_those_of_its_parts(state):
    with RequestRecorder(state, Mock()).request("r-1", "camera") as outcome:
        outcome.add_part(piece(3, is_last=True))
        outcome.add_part(piece(4, is_last=True))
        outcome.answered(piece(3, is_last=True))
    assert outcome.usage == Usage(20, 4, 7)


@pytest.mark.parametrize("status", [503, 429, None])
@pytest.mark.parametrize("answers_too", [False, True])
def test_a_version_that_only_refuses_or_hangs_has_errors_in_its_rollout(state, virtual_clock, status, answers_too):
    counts = state.version_counts[MODEL.key] = VersionCounts()
    routing = RoutingRequest(Mock(key=MODEL.key, kind=UPSTREAM))
    for _ in range(5):
        for answer in [status and refusal(status), *[piece(3, is_last=True)] * answers_too]:
            request = InferenceRequest("r-1", routing, None, b"", monotonic_s() + 3600)
            with RequestRecorder(state, Mock()).run(run_of(request)) as outcome:
                virtual_clock.advance(6)
                if answer:
                    outcome.answered(answer)
                else:
                    outcome.stop()
    assert (counts.errors > 0) != answers_too


@pytest.mark.parametrize("has_failed_before", [False, True])
def test_requests_that_have_failed_elsewhere_do_not_make_this_site_a_failing_one(state, has_failed_before):
    for _ in range(3):
        play(start_run(state, has_failed_before=has_failed_before), [refusal(500)])
    assert any(state.health.detection.outliers(monotonic_s())) != has_failed_before


def test_the_outage_of_a_called_model_is_no_error_of_the_calling_version(state):
    counts = state.version_counts[MODEL.key] = VersionCounts()
    for _ in range(5):
        play(start_run(state, model=Mock(key=MODEL.key, kind=CODE)), [refusal(503)])
    assert any(state.health.detection.outliers(monotonic_s()))
    assert counts.errors == 0


@pytest.mark.parametrize(("tokens", "left_s", "expected"), [(3, 0, True), (3, 3000, False), (0, 0, False)])
def test_a_time_out_is_billed_only_for_text_that_has_used_all_its_time(state, tokens, left_s, expected) -> None:
    now = monotonic_s()
    measurement = RequestRecorder(state, Mock()).request("r-1", "camera")
    measurement.outcome.take(InferenceRequest("r-1", RoutingRequest(MODEL), None, b"", now, text_until=now + left_s))
    with measurement as outcome:
        ran = RunStats(prompt_tokens=5, answer_tokens=tokens)
        outcome.answered(InferenceResponse(200, b"{}", None, "home", ran=ran, is_last=False))
        outcome.answered(InferenceResponse(504, error_body("late"), None, "home"))
    assert outcome.is_cut_short == expected


@pytest.mark.parametrize(("is_own", "left_s", "is_billed"), [(True, 0, True), (False, 0, False), (True, 30, False)])
def test_a_request_that_ends_at_its_clients_own_deadline_is_billed(state, is_own, left_s, is_billed) -> None:
    measurement = RequestRecorder(state, Mock()).request("r-1", "camera")
    measurement.outcome.take(InferenceRequest("r-1", RoutingRequest(MODEL), None, b"", monotonic_s() + left_s))
    measurement.outcome.has_own_deadline = is_own
    outcome = play(
        measurement, [InferenceResponse(504, error_body("late"), None, "home", ran=RunStats(prompt_tokens=5))]
    )
    assert (outcome.is_cut_short, outcome.usage.prompt_tokens) == (is_billed, 5)
