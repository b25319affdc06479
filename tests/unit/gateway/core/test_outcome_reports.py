"""What a site reports of a forwarded request."""

import pytest

from agent.gateway.core.outcome_reports import read_report, write_report
from agent.serving.shared_memory_doorbell import NOT_RUN, RunStats


def test_a_report_arrives_as_it_was_sent_also_with_further_fields():
    ran = RunStats(
        compute_us=9,
        prompt_tokens=8,
        cached_tokens=7,
        answer_tokens=6,
        is_estimate=True,
        error_status=502,
        server="http://a/v1 (b)",
    )
    assert read_report(write_report(ran)) == read_report(write_report(ran) + ";more") == ran


def test_any_name_of_a_server_fits_a_header_and_a_frame():
    report = write_report(RunStats(server="a\r\n;é" * 100))
    assert len(report) < 256
    assert set(read_report(report).server) == {"a", "?"}


@pytest.mark.parametrize("report", [None, "", "true", "1;-2;3;4;0;0;", "1;2;3;4;0;200;"])
def test_an_invalid_report_is_ignored(report):
    assert read_report(report) is NOT_RUN
