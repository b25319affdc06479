"""What the gateway reports for the history."""

from agent.features.web_ui.gateway.history_counts import HistoryCounts
from agent.wire.gateway_control_messages import ENDED_MODELS_MAX, FROM_GATEWAY, RequestsEnded
from agent.wire.history_points import WHOLE_SITE


def test_a_report_has_only_what_ended_since_the_one_before() -> None:
    counts = HistoryCounts(100.0)
    for status in (200, 200, 400, 499, 503):
        counts.note("m", status, 0.01)
    counts.note("m", 200, 0.01, is_received=True)
    report = counts.take(110.0)
    ((name, own, received),) = report.models
    assert (report.took_ms, name, received.count) == (10_000, "m", 1)
    assert (own.times, own.rejected, own.failed) == ((2,), 2, 1)
    assert counts.take(112.0) == RequestsEnded(2000, ())


def test_too_many_models_leave_room_for_the_whole_site() -> None:
    counts = HistoryCounts(0.0)
    for name in (*map(str, range(ENDED_MODELS_MAX + 5)), WHOLE_SITE):
        counts.note(name, 200, 0.01)
    assert FROM_GATEWAY.unpack(FROM_GATEWAY.pack(counts.take(1.0))).models[-1][0] == WHOLE_SITE


def test_a_new_label_is_reported_at_once_and_a_known_one_with_the_counts():
    counts, reports = HistoryCounts(0.0), []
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
