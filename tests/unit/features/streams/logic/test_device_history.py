"""Curves, alarms and failures from made-up readings, one each second."""

import orjson

from agent.features.streams.logic.device_alarms import AlarmRule
from agent.features.streams.logic.device_history import CURVES_MAX, STEPS, DeviceHistory, KeptReading
from agent.wire.limits import ANSWER_BYTES_MAX


def history(**parts):
    return DeviceHistory(**{"since": 0, "now": 100, "rule": AlarmRule(("ok",)), "gap_s": 10} | parts)


def kept(times, answer="ok", label="", **values):
    return [KeptReading(at, values, answer, label) for at in times]


def spans(periods):
    return [(period["since"], period["until"]) for period in periods]


def test_a_long_curve_keeps_its_peaks():
    rows = [(at, {"bar": {5003: 9, 7001: -9}.get(at, at % 2)}) for at in range(10_000)]
    (curve,) = history(recent=rows, now=10_000).curves()
    assert {(5003, 9), (7001, -9)} <= {*curve["points"]}
    assert len(curve["points"]) <= 2 * STEPS + 2
    assert curve["gaps"] == []


def test_the_largest_page_fits_into_an_answer_to_another_site():
    times = [
        1.8e9 + 0.123456 + 1000 * (number // 4) + 240 * (number % 4) * (number // 4 % 2) for number in range(4 * STEPS)
    ]
    rows = [(at, {f"field {field}": -(at % 977) / 7e9 for field in range(30)}) for at in times]
    curves = history(recent=rows, now=times[-1]).curves()
    assert len(curves) == CURVES_MAX
    assert len(orjson.dumps(curves)) < ANSWER_BYTES_MAX * 0.75


def test_recent_readings_replace_kept_ones_whose_gaps_were_filled():
    recent = [(at, {"air": 3} | ({"amps": 8} if at < 60 else {})) for at in range(50, 100)]
    curves = history(kept=kept([*range(10), *range(30, 100)], air=3, amps=8), recent=recent).curves()
    assert {curve["name"]: curve["gaps"] for curve in curves} == {"air": [(9, 30)], "amps": [(9, 30), (59, 100)]}


def test_a_dead_sensor_has_a_curve_without_values_and_a_silent_device_a_gap_at_once():
    missing, air = history(recent=[(98, {"air": 3})], missing=["amps"], is_silent=True).curves()
    assert (missing["name"], missing["points"], air["gaps"]) == ("amps", [], [(98, 100)])


def test_kept_answers_give_the_alarms_from_before_the_streams_memory():
    rows = kept(range(5)) + kept(range(5, 8), "hot") + kept(range(8, 40)) + kept(range(40, 70), "hot")
    changes = [(45, "hot"), (50.5, "ok"), (90, "hot")]
    assert spans(history(kept=rows, changes=changes).alarms()) == [(5, 8), (40, 50.5), (90, None)]
    assert spans(history(kept=rows, changes=changes, since=60).alarms()) == [(90, None)]


def test_an_alarm_that_only_kept_readings_have_does_not_last():
    assert spans(history(kept=kept(range(5), "hot")).alarms()) == [(0, 4)]


def test_two_failures_stay_apart_when_the_readings_between_them_have_given_way():
    rows = kept(range(3), label="leak") + kept(range(50, 53), label="leak") + kept([53], label="OK")
    assert spans(history(kept=rows).failures()) == [(0, 2), (50, 53)]


def test_a_sample_that_no_log_can_label_does_not_split_a_failure():
    rows = kept([0], label="leak") + kept([1], label=None) + kept([2], label="leak") + kept([3])
    assert spans(history(kept=rows).failures()) == [(0, 3)]


def test_without_normal_answers_nothing_is_an_alarm_or_a_failure():
    unjudged = history(kept=kept(range(5), "hot", "leak"), rule=AlarmRule())
    assert unjudged.alarms() == unjudged.failures() == []
