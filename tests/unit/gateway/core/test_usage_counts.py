"""What the gateway counts of a request."""

import pytest

from agent.foundation.errors import Busy
from agent.gateway.core.request_outcomes import RequestOutcome, Usage
from agent.gateway.core.usage_counts import UsageCounts
from agent.serving.request_endings import Ending, ending_of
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
