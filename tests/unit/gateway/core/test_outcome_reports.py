"""What a site reports of a forwarded request."""

import asyncio

import pytest

from agent.gateway.core.forwarded_answer_framing import Frame, pack_frame, read_frame
from agent.gateway.core.outcome_reports import read_report, write_report
from agent.logic.serving.called_models import CALLED_MAX, CalledModel
from agent.logic.serving.shared_memory_doorbell import NOT_RUN, RunStats


def test_a_report_arrives_as_it_was_sent_also_with_further_fields():
    ran = RunStats(
        compute_us=9,
        prompt_tokens=8,
        cached_tokens=7,
        answer_tokens=6,
        is_estimate=True,
        error_status=502,
        server="http://a/v1 (b)",
        called=(CalledModel("big", "core", 0, 2, 1, 15, 7, 6, 21, 5), CalledModel("", "", 404)),
    )
    assert read_report(write_report(ran)) == read_report(write_report(ran) + ";more") == ran


async def test_the_most_called_models_fit_a_header_and_a_frame():
    ran = RunStats(called=(CalledModel("m" * 64, "s" * 64, 503, *[10**9] * 8),) * CALLED_MAX)
    frame = Frame(200, None, b"{}", is_last=True, report=write_report(ran))
    assert len(frame.report) < 8000
    content = asyncio.StreamReader()
    content.feed_data(pack_frame(frame))
    assert await read_frame(content, 9) == frame
    assert read_report(frame.report) == ran


@pytest.mark.parametrize("entry", ["more", "a,b,0,1", "a,b,c,0,1,1,1,1,1,1,1,1", "a,b,200,1,1,1,1,1,1,1,1"])
def test_an_invalid_called_model_is_ignored(entry):
    assert read_report(f"1;2;3;4;0;0;;{entry}") == read_report("1;2;3;4;0;0;")


def test_any_name_of_a_server_fits_a_header_and_a_frame():
    report = write_report(RunStats(server="a\r\n;é" * 100))
    assert len(report) < 256
    assert set(read_report(report).server) == {"a", "?"}


@pytest.mark.parametrize("report", [None, "", "true", "1;-2;3;4;0;0;", "1;2;3;4;0;200;"])
def test_an_invalid_report_is_ignored(report):
    assert read_report(report) is NOT_RUN
