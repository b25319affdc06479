"""What the gateway counts of a request."""

from types import SimpleNamespace

import pytest

from agent.features.applications.gateway.usage_counts import UsageCounts
from agent.foundation.errors import AtollError, Busy, Refused
from agent.gateway.core.called_tokens import CalledTokens, describe_call
from agent.gateway.core.request_outcomes import NO_USAGE, RequestOutcome, Usage
from agent.logic.serving.error_responses import OverLimit
from agent.logic.serving.request_endings import Ending, ending_of
from agent.logic.serving.shared_memory_doorbell import RunStats
from agent.wire.usage_records import FIGURES
from tests.unit.usage_samples import NOW


def take(counts):
    messages = []
    counts.hand_over(messages.append)
    rows = [row for message in messages for row in message.rows]
    return {key[-1]: dict(zip(FIGURES, figures, strict=True)) for _, key, figures in rows}


def test_endings_are_told_apart_and_estimates_stay_marked():
    counts = UsageCounts()
    for ending in Ending:
        usage = Usage(10, 0, 3, is_estimate=ending is Ending.STOPPED)
        counts.note(RequestOutcome(account="shop", ending=ending, usage=usage), NOW)
    counts.note(RequestOutcome(account="shop", ending=Ending.OVERLOADED, is_limited=True), NOW)
    assert {name: (row["requests"], row["estimated_tokens"]) for name, row in take(counts).items()} == {
        "completed": (1, 0),
        "stopped": (1, 13),
        "failed": (2, 0),
        "refused": (1, 0),
        "limited": (1, 0),
        "invalid": (1, 0),
    }


def count_by_model(model, requested, ran):
    outcome = RequestOutcome(account="shop", model=SimpleNamespace(name=model), requested=requested)
    outcome.ending, outcome.usage = Ending.ANSWERED, NO_USAGE.plus(ran)
    outcome.compute_us, outcome.called = ran.compute_us, ran.called
    counts, messages = UsageCounts(), []
    counts.note(outcome, NOW)
    counts.hand_over(messages.append)
    return {
        (key[2], key[3], key[-1]): {name: figure for name, figure in zip(FIGURES, figures, strict=True) if figure}
        for _, key, figures in messages[0].rows
    }


def test_a_fallback_has_the_work_and_names_the_requested_model():
    assert count_by_model("small", "big", RunStats(prompt_tokens=4, compute_us=9)) == {
        ("small", "big", "completed"): {"requests": 1, "prompt_tokens": 4, "compute_us": 9, "fallbacks": 1}
    }


def test_each_token_of_a_chain_of_calls_counts_once_at_the_model_that_has_made_it():
    text = RunStats(answer_tokens=5, compute_us=30)
    inner, outer = CalledTokens(), CalledTokens()
    inner.note(1, text, describe_call("big", "core", text))
    inner.note_error(1, "big", AtollError("its stream breaks"))
    helper = inner.add_to(RunStats(compute_us=40))
    outer.note(1, helper, describe_call("helper", "hub", helper))
    outer.note(2, text, describe_call("big", "core", text, is_fallback=True))
    outer.note_error(3, "secret", Refused("a policy forbids it"))
    outer.note_error(4, "big", OverLimit("the quota is used up", mend="", headers={}))
    assert count_by_model("desk", "desk", outer.add_to(RunStats(compute_us=90))) == {
        ("desk", "desk", "completed"): {"requests": 1, "compute_us": 90},
        ("helper", "desk", "completed"): {"calls": 1, "compute_us": 40},
        ("big", "desk", "completed"): {"calls": 2, "fallbacks": 1, "answer_tokens": 10, "compute_us": 60},
        ("secret", "desk", "refused"): {"calls": 1},
        ("big", "desk", "limited"): {"calls": 1},
    }


def test_the_tokens_of_calls_that_do_not_fit_stay_with_the_code():
    text = RunStats(answer_tokens=1)
    calls = CalledTokens()
    for number in range(40):
        calls.note(number, text, describe_call(f"model-{number}", "core", text))
    rows = count_by_model("desk", "desk", calls.add_to(RunStats(compute_us=9)))
    assert rows["desk", "desk", "completed"]["answer_tokens"] == 8
    assert sum(row["answer_tokens"] for row in rows.values()) == 40


def test_the_frames_of_a_stream_are_not_counted():
    counts = UsageCounts()
    counts.note(RequestOutcome("stream.door", ending=Ending.ANSWERED), NOW)
    assert not take(counts)


def test_an_answer_without_a_report_is_unmeasured_and_waits_for_a_busy_control_process():
    def refuse(_):
        raise Busy("the channel is full")

    counts = UsageCounts()
    counts.note(RequestOutcome("local", ending=Ending.ANSWERED), NOW)
    with pytest.raises(Busy):
        counts.hand_over(refuse)
    assert take(counts)["completed"]["unmeasured"] == 1
    assert not take(counts)


def test_the_refusal_of_a_site_that_is_cut_off_is_not_blamed_on_the_application():
    counts = UsageCounts()
    ending = ending_of(429, is_broken=False)
    counts.note(RequestOutcome(account="shop", ending=ending, is_limited=True, is_cut_off=True), NOW)
    assert list(take(counts)) == ["refused"]
