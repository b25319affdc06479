"""The figures that are drawn."""

import pytest

from agent.features.web_ui.daemon.history.curves import Curves
from agent.features.web_ui.drivers.history_file import PERIODS
from agent.wire.history_points import BOUNDS_S, Curve, Point, Requests

NOW = 1_800_000_000
STEADY = Point(Requests(times=(600,)), counted_ms=60_000)


def drawn(*curves: Curve, now: int = NOW + 30) -> dict:
    all_sites = Curves(PERIODS["hour"], now)
    for number, curve in enumerate(curves):
        all_sites.add(f"site-{number}", curve, NOW)
    return all_sites.result()


def test_restarts_and_repeated_minutes_give_gaps_and_no_spikes() -> None:
    part, moment = (Point(Requests(times=(100,)), counted_ms=10_000), Point(Requests(times=(5,)), counted_ms=10))
    minutes = {-5: STEADY, -4: moment, -2: part, -1: STEADY.plus(STEADY), 0: Point(counted_ms=10_000)}
    curves = drawn(Curve(NOW, tuple((NOW + 60 * n, minute) for n, minute in minutes.items())))["curves"]
    assert curves["own_per_s"][-7:] == [None, 10, 1, None, 10, 10, 0]
    assert curves["own_p50_ms"][-1] is curves["own_failed_percent"][-1] is None
    assert {*curves["temperature_c"], *curves["cpu_percent"]} == {None}


def test_sites_add_up_by_their_requests_and_not_by_their_percentiles() -> None:
    fast = Point(Requests(0, 0, 10, (1194,)), counted_ms=60_000, measured_ms=1000, cpu_ms=100)
    slow = Point(Requests(2, 0, 70, (4,)), counted_ms=30_000, measured_ms=1000, cpu_ms=900)
    found = drawn(Curve(NOW, ((NOW, fast),)), Curve(NOW, ((NOW, slow),)))
    last = {key: values[-1] for key, values in found["curves"].items()}
    assert BOUNDS_S[9] < last["own_p99_ms"] / 1000 <= BOUNDS_S[10]
    assert (last["own_per_s"], last["cpu_percent"], last["sites"]) == (20.1, 90, 2)
    assert last["own_failed_percent"] == pytest.approx(100 * 2 / 1200, rel=1e-3)
    assert [curves["requests"] for curves in (found["total"], *found["by_site"])] == [1200, 1194, 6]


def test_a_step_that_only_some_sites_have_begun_is_no_dip() -> None:
    before = (NOW - 60, STEADY)
    found = drawn(Curve(NOW, (before, (NOW, STEADY))), Curve(NOW, (before,)), now=NOW + 8)
    assert (found["curves"]["own_per_s"][-1], found["total"]["requests"]) == (20, 1800)


def test_the_points_of_a_site_with_a_wrong_clock_are_moved() -> None:
    found = drawn(Curve(NOW - 86_390, ((NOW - 86_460, STEADY), (NOW, STEADY))))
    assert [*filter(None, found["curves"]["own_per_s"])] == found["curves"]["own_per_s"][-2:-1] == [10]
    assert found["by_site"][0]["clock_ahead_s"] == -86_390
