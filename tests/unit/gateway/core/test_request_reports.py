"""The residency labels that the gateway reports."""

from agent.gateway.core.request_reports import RequestReports


def test_a_new_label_is_reported_at_once_and_a_known_one_with_the_counts():
    counts, reports = RequestReports(0.0), []
    counts.on_new_label = lambda: reports.append(counts.take(1.0))
    for place in ("DE", "FR") * 3:
        counts.note_label((place,))
    reports += [counts.take(2.0), counts.take(3.0)]
    assert [[origin.residency[0] for origin in report.origins] for report in reports] == [
        ["DE"],
        ["FR"],
        ["DE", "FR"],
        [],
    ]
