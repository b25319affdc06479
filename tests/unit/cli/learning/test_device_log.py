"""Which readings the lines of a maintenance log label."""

from datetime import UTC, datetime
from pathlib import Path

import pytest

from agent.cli.learning.device_log import DeviceLog, LogFormat
from agent.foundation.errors import UsageError

MIDNIGHT = datetime(2026, 10, 25, tzinfo=UTC).timestamp()
"""Summer time in Berlin ends an hour later."""
READINGS = [(name, MIDNIGHT + 3600 * hour, "", name, hour) for name in ("pump", "fan") for hour in range(-5, 30)]


def labelled_hours(lines, headings="Machine,Start,End,Label", task="class", **options):
    log = DeviceLog(f"{headings}\n{lines}".replace("@", "2026-10-25 "), Path("log.csv"), LogFormat(**options))
    log.require_known({"pump", "fan"})
    return {hour: label for device, hour, _, label in log.joined(READINGS, task) if device == "pump"}


def test_a_line_labels_its_device_from_its_start_to_before_its_end():
    lines = "pump,@03:00Z,@06:00Z,worn\nfan,@00:00Z,@09:00Z,hot\npump,@04:00Z,@05:00Z,worn"
    assert labelled_hours(lines) == dict.fromkeys((3, 4, 5), "worn")


def test_the_time_before_a_failure_gets_the_label_of_the_next_one():
    lines = "pump,@06:00Z,,2\npump,@04:00Z,,1.5"
    assert labelled_hours(lines, before=3 * 3600, task="value") == {1: 1.5, 2: 1.5, 3: 1.5, 4: 2, 5: 2}


def test_a_date_is_the_whole_local_day():
    options = {"device": "Anlage", "start": "Tag", "time_format": "%d.%m.%Y", "time_zone": "Europe/Berlin"}
    assert [*labelled_hours("pump;25.10.2026", "Anlage;Tag", all_as="worn", **options)] == [*range(-2, 23)]
    assert LogFormat(**options).end_of_log("2026-10-25") == MIDNIGHT + 23 * 3600


@pytest.mark.parametrize(
    ("lines", "error"),
    [
        ("pump,@03:00,@04:00,worn", "line 2.*no time zone"),
        ("pump,03/04/2026,,worn", "is no time"),
        ("pump,@03:00Z,,worn", "--before"),
        ("pump,@03:00Z,@02:00Z,worn", "ends before"),
        ("pump,@03:00Z,@04:00Z,", "no label"),
        ("Pump 1,@03:00Z,@04:00Z,worn", "fan, pump"),
        ("pump,@03:00Z,@05:00Z,worn\npump,@04:00Z,@06:00Z,hot", "line 3: line 2 has another label"),
    ],
)
def test_an_unclear_line_is_refused(lines, error):
    with pytest.raises(UsageError, match=error):
        labelled_hours(lines)
