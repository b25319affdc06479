"""Messages in the shapes that Tasmota, Zigbee2MQTT, Shelly and Telegraf document."""

import json
import math
from datetime import datetime

import pytest

from agent.features.streams.logic.sensor_rows import RowMapper
from agent.features.streams.logic.sensor_values import NESTING_MAX, read_message, unix_time
from agent.features.streams.logic.windows import Windows
from agent.features.streams.settings.sections import SourceSection
from agent.features.streams.settings.sensor_fields import sensor_fields

NOON = datetime.fromisoformat("2026-07-01T12:00Z").timestamp()


def rows_of(url_topic, messages, retained=(), **settings):
    """Each message is the second of its arrival, its topic and its payload."""
    assert sensor_fields(settings.get("fields", {})) is None
    mapper, rows = RowMapper("plant", url_topic, SourceSection(**settings).spec("plant").mapping), []
    for number, (at, topic, body) in enumerate([*retained, *messages]):
        payload = body if isinstance(body, bytes) else json.dumps(body).encode()
        rows += mapper.take(topic, payload, at, NOON + at, is_retained=number < len(retained)).rows
    return rows + mapper.due(math.inf)


def values_of(*arguments, **settings):
    return [(row.device, row.values) for row in rows_of(*arguments, **settings)]


def test_tasmota_telemetry_is_joined_with_a_retained_switch():
    sensor = b'{"Time":"2026-07-01T13:59:58","DS18B20-1":{"Temperature":nan},"ENERGY":{"Power":[41,7]},"TempUnit":"C"}'
    switch = {"topic": "stat/+/POWER", "on_change": True}
    rows = rows_of(
        "tele/+/SENSOR",
        [(0, "tele/oven/SENSOR", sensor), (900, "stat/oven/POWER", b"OFF")],
        [(0, "stat/oven/POWER", b"ON")],
        fields={"celsius": "DS18B20-1.Temperature", "watts": "sum(ENERGY.Power)", "on": switch},
        time="Time",
        time_zone="Europe/Berlin",
    )
    assert [(row.device, row.values, row.own_time, row.clock_problem) for row in rows] == [
        ("oven", {"celsius": None, "watts": 48, "on": "ON"}, NOON - 2, ""),
        ("oven", {"on": "OFF"}, 0, ""),
    ]


def test_zigbee2mqtt_makes_no_rows_of_other_devices_or_of_a_repeated_state():
    state = {"temperature": 4.5, "linkquality": 87, "last_seen": "2026-07-01T11:59:59.120Z"}
    messages = [(0, "z/fridge", state), (1, "z/lamp", {"state": "ON"}), (99, "z/fridge", state)]
    found = values_of("z/+", messages, fields={"celsius": "temperature"}, device="topic[1]", time="last_seen")
    assert found == [("fridge", {"celsius": 4.5})]


def test_shelly_notifications_have_only_what_has_changed():
    changes = [{"output": True, "apower": 8.5}, {"aenergy": {"total": 3.2}}, {"apower": 0}]
    messages = [
        (
            at,
            "hall/events/rpc",
            {"src": "plug-1", "method": "NotifyStatus", "params": {"ts": NOON + at, "switch:0": new}},
        )
        for at, new in enumerate(changes)
    ]
    fields = {"watts": "params.switch:0.apower", "on": 'params."switch:0".output'}
    found = values_of("+/events/rpc", messages, fields=fields, device="src", time="params.ts")
    assert found == [("plug-1", {"watts": 8.5, "on": True}), ("plug-1", {"watts": 0, "on": True})]


def test_topics_that_a_first_generation_shelly_sends_together_make_one_row():
    sent = [("a/relay/0", b"on"), ("b/relay/0", b"overpower"), ("a/relay/0/power", b"9.50"), ("b/relay/0/power", b"0")]
    fields = {"state": {"topic": "+/relay/0"}, "watts": "value"}
    found = values_of("+/relay/0/power", [(at, *message) for at in (0, 30) for message in sent], fields=fields)
    assert found == [("a", {"state": "on", "watts": 9.5}), ("b", {"state": "overpower", "watts": 0})] * 2


@pytest.mark.parametrize("is_batch", [False, True])
def test_telegraf_metrics_of_one_moment_make_one_row(is_batch):
    metrics = [
        {"fields": fields, "name": "press", "tags": {"slave_id": "3"}, "timestamp": NOON - ago}
        for ago, fields in [(20, {"bar": 41}), (20, {"rpm": 900}), (10, {"bar": 7}), (0, {"rpm": 0})]
    ]
    messages = [(0, "t", body) for body in ([{"metrics": metrics[::-1]}] if is_batch else metrics)]
    fields = {"bar": {"path": "fields.bar", "scale": 0.1}, "rpm": "fields.rpm"}
    found = values_of("t", messages, fields=fields, device="tags.slave_id", time="timestamp", rows="metrics")
    assert found == [("3", {"bar": bar, "rpm": rpm}) for bar, rpm in [(4.1, 900), (0.7, 900), (0.7, 0)]]


def test_a_topic_without_wildcard_serves_all_devices_until_it_is_stale():
    messages = [(0, "p/1", 4), (5, "air", 21), (6, "p/2", 5), (70, "p/2", 6)]
    found = values_of("p/+", messages, [(0, "air", -9)], fields={"bar": {}, "air": {"topic": "air"}}, stale_after_s=60)
    assert found == [("1", {"bar": 4}), ("2", {"bar": 5, "air": 21}), ("2", {"bar": 6})]


def test_overtaken_readings_are_skipped_unless_the_clock_was_set_back():
    times = {0: 0, 1: -5, 2: 0, 100: 100, 110: -3490, 150: -3450, 151: -3449}
    rows = rows_of("p", [(at, "p", {"n": at, "t": NOON + own}) for at, own in times.items()], time="t")
    assert [row.values["n"] for row in rows] == [0, 2, 100, 150, 151]


@pytest.mark.parametrize(("measured_every_s", "sent_every_s"), [(1200, 1), (2, 1), (1, 2), (1200, 40)])
def test_a_long_replay_of_old_readings_is_skipped(measured_every_s, sent_every_s):
    readings = [{"t": NOON + number * measured_every_s} for number in range(-100, 0)]
    messages = [(number * sent_every_s, "p", body) for number, body in enumerate([*readings * 2, {"t": NOON}])]
    assert len(rows_of("p", messages, time="t")) == 101


@pytest.mark.parametrize(("tick_s", "sent_every_s"), [(1, 1), (60, 1), (1, 60)])
def test_a_clock_that_was_set_back_is_followed_also_if_it_is_coarse_or_readings_come_in_bursts(tick_s, sent_every_s):
    later = [(at - at % sent_every_s, "p", {"n": at, "t": NOON - 3600 + at - at % tick_s}) for at in range(70, 300, 5)]
    rows = rows_of("p", [(0, "p", {"n": 0, "t": NOON}), *later], time="t")
    assert {row.values["n"] for row in rows} >= {*range(180, 300, 5)}


def test_a_buffer_that_is_sent_again_and_again_is_no_clock_that_was_set_back():
    messages = [(at, "p", {"t": NOON + own}) for at in (0, 100, 200) for own in (-20, -10, 0)]
    assert len(rows_of("p", messages, time="t")) == 3


@pytest.mark.parametrize("key", ["Vibration mm/s", "Lager °C", "Load %"])
def test_a_key_in_a_path_may_have_blanks_and_a_unit(key):
    assert values_of("p", [(0, "p", {"v": {key: 2}})], fields={"a": f"v.{key}"})[0][1] == {"a": 2}


def test_a_topic_that_another_covers_is_not_subscribed_to_again():
    fields = {"a": "a", "b": {"topic": "p/+/b"}, "c": {"topic": "q"}}
    assert RowMapper("s", "p/#", {"fields": fields}).topics == ["p/#", "q"]


@pytest.mark.parametrize(
    "written", [NOON, NOON * 1e3, str(int(NOON * 1e9)), "2026-07-01 08:00:00-04:00", "2026.07.01 21:00"]
)
def test_times_are_read_in_any_unit_and_zone(written):
    assert unix_time(written, "Asia/Tokyo", NOON) == NOON


@pytest.mark.parametrize("utc", ["00:30", "01:30"])
def test_the_hour_that_occurs_twice_is_told_by_the_arrival(utc):
    now = datetime.fromisoformat(f"2026-10-25T{utc}Z").timestamp()
    assert unix_time("2026-10-25T02:30:00", "Europe/Berlin", now + 1) == now


@pytest.mark.parametrize(
    ("written", "why"), [("2026-07-01T12:00", "no zone"), (17, "not set"), (NOON + 3600, "ahead"), ("1/7/26", "ISO")]
)
def test_a_reading_with_an_unusable_time_is_kept_and_says_why(written, why):
    (row,) = rows_of("p", [(0, "p", {"t": written})], time="t")
    assert (row.own_time, why in row.clock_problem) == (0, True)


@pytest.mark.parametrize(
    ("payload", "value"),
    [(b"ON\r\n", "ON"), (b"-nan", None), (b'["nan \xb0C", -Infinity]', ["nan °C", None]), (b"\xef\xbb\xbf4\0", 4)],
)
def test_messages_are_read_as_devices_write_them(payload, value):
    assert read_message(payload) == value


@pytest.mark.parametrize("payload", [b"", b"Offline", b"21,5", b'{"a": 1', b"cpu idle=9 17", b"[" * 300 + b"]" * 300])
def test_other_messages_are_unreadable(payload):
    with pytest.raises(ValueError, match=r"\w"):
        read_message(payload)


def test_the_deepest_message_fits_into_a_window():
    (row,) = rows_of("p", [(0, "p", b"[" * NESTING_MAX + b"]" * NESTING_MAX)])
    assert Windows(1, 1).add(row.values)


@pytest.mark.parametrize("given", ["$.a", "mean(a)", "", 1, {"topik": "a"}, {"topic": "a+"}, {"scale": math.nan}])
def test_wrong_fields_are_refused_in_the_settings(given):
    assert "'bar'" in sensor_fields({"bar": given})


@pytest.mark.parametrize(
    ("topics", "subscribed"),
    [("p/+ +/x", "+/+"), ("p/+ +/x q/y", "+/+"), ("s/p/# s/+/x", "s/+/#"), ("+/x +/x/y +/y", "+/x +/x/y +/y")],
)
def test_no_message_matches_two_subscriptions(topics, subscribed):
    fields = {topic: {"topic": topic} for topic in topics.split()}
    assert RowMapper("s", "p/+", {"fields": fields}).topics == subscribed.split()


@pytest.mark.parametrize("interval_s", [0.1, 1])
@pytest.mark.parametrize("lost", range(6))
def test_joined_topics_get_back_in_step_after_a_lost_message(interval_s, lost):
    messages = [(turn * interval_s + place / 200, "abc"[place], turn) for turn in range(9) for place in range(3)]
    del messages[lost]
    rows = rows_of("a", messages, fields={name: {"topic": name} for name in "abc"})
    assert [row.values for row in rows[-4:]] == [dict.fromkeys("abc", turn) for turn in range(5, 9)]


def test_a_row_is_early_while_its_other_topics_may_still_come():
    rows = rows_of("a", [(0, "a", 1), (70, "a", 2)], fields={"a": {}, "b": {"topic": "b"}})
    assert [row.is_early for row in rows] == [True, False]


def test_equal_readings_count_for_one_second_of_a_clock_without_fractions():
    assert len(rows_of("p", [(turn / 4, "p", {"bar": 4, "t": NOON}) for turn in range(12)], time="t")) == 4


def test_a_buffer_that_is_longer_than_the_memory_of_readings_makes_late_rows():
    seconds = [-5000, 0, *range(-4999, 0), *range(-500, 0)]
    rows = rows_of("p", [(0, "p", {"t": NOON + second}) for second in seconds], time="t")
    assert [row.own_time - NOON for row in rows if row.is_late] == [*range(-4999, 0)]


def test_a_late_part_of_a_row_is_missed_and_a_repeated_one_is_not():
    mapper = RowMapper("s", "p", {"time": "t", "fields": {"a": "a", "b": "b"}})
    payloads = [json.dumps({"t": NOON - ago, "a": 1}).encode() for ago in (9, 0, 5, 5, 9, 20)]
    missed = [mapper.take("p", payload, 0, NOON).missed for payload in payloads]
    assert missed == [[], [], [("late", NOON - 5)], [], [], [("old", NOON - 20)]]
