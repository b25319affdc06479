"""What the gateway reports for the history."""

from agent.gateway.core.request_reports import RequestReports
from agent.wire.gateway_control_messages import ENDED_MODELS_MAX, FROM_GATEWAY, RequestsEnded
from agent.wire.history_points import WHOLE_SITE


def test_a_report_has_only_what_ended_since_the_one_before() -> None:
    counts = RequestReports(100.0)
    for status in (200, 200, 400, 499, 503):
        counts.note("m", status, 0.01)
    counts.note("m", 200, 0.01, is_received=True)
    report = counts.take(110.0)
    ((name, own, received),) = report.models
    assert (report.took_ms, name, received.count) == (10_000, "m", 1)
    assert (own.times, own.rejected, own.failed) == ((2,), 2, 1)
    assert counts.take(112.0) == RequestsEnded(2000, ())


def test_too_many_models_leave_room_for_the_whole_site() -> None:
    counts = RequestReports(0.0)
    for name in (*map(str, range(ENDED_MODELS_MAX + 5)), WHOLE_SITE):
        counts.note(name, 200, 0.01)
    assert FROM_GATEWAY.unpack(FROM_GATEWAY.pack(counts.take(1.0))).models[-1][0] == WHOLE_SITE
