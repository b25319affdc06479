"""The overview's figures of several sites."""

from agent.features.web_ui.logic.traffic_sums import TrafficAdder
from agent.wire.history_points import LIVE_STEPS, NO_REQUESTS, LiveCurve, LiveModel, Requests


def curve(*steps, models=()):
    return LiveCurve(((0, NO_REQUESTS),) * (LIVE_STEPS - len(steps)) + steps, models)


def added(*curves):
    adder = TrafficAdder()
    for curve in curves:
        adder.add(curve)
    return adder.result()


def test_what_was_not_measured_is_not_zero():
    nothing = added()
    assert (nothing.per_s, nothing.total.requests, {*nothing.per_s_by_step}) == (None, None, {None})
    idle = added(curve((10_000, NO_REQUESTS)))
    assert (idle.per_s, idle.total.requests, idle.per_s_by_step[-2:]) == (0, 0, [None, 0])
    assert (idle.total.p50_ms, idle.errors_percent_by_step[-1]) == (None, None)


def test_each_site_s_rate_is_over_the_time_that_it_has_measured():
    steady = curve(*[(10_000, Requests(times=(100,)))] * 30)
    counts = (0,) * 29 + (8,)
    begun = curve((2000, Requests(1, 1, 0, (6,))), models=(LiveModel("ocr", Requests(1, 1, 0, (6,)), counts),))
    sums = added(steady, begun)
    assert (sums.per_s, sums.per_s_by_step[-2:], sums.models["ocr"].per_s) == (14, [10, 14], 4)
    assert (sums.total.requests, sums.total.failed, sums.total.rejected) == (3008, 1, 1)
    assert sums.errors_percent_by_step[-2:] == [0, 0.9259], "a rejected request is no error"


def test_percentiles_are_those_of_all_requests():
    fast, slow = Requests(0, 0, 12, (90,)), Requests(0, 0, 52, (10,))
    total = added(curve((10_000, fast)), curve((10_000, slow))).total
    assert 0.8 < total.p50_ms <= 1
    assert 850 < total.p99_ms <= 1024
