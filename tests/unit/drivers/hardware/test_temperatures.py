"""The hottest plausible sensor counts, of those that a profile names."""

from agent.drivers.hardware.temperatures import Thermometer, hottest_c


def test_the_hottest_sensor_counts_and_broken_ones_do_not(tmp_path):
    assert hottest_c(Thermometer(tmp_path).read()) is None
    for path, text in {
        "thermal/thermal_zone0/type": "cpu-thermal",
        "thermal/thermal_zone0/temp": "45500",
        "thermal/thermal_zone1/temp": "-273150",
        "hwmon/hwmon0/name": "coretemp",
        "hwmon/hwmon0/temp1_input": "61000",
        "hwmon/hwmon0/temp2_input": "255000",
        "hwmon/hwmon1/name": "nvme",
        "hwmon/hwmon1/temp1_input": "70000",
    }.items():
        file = tmp_path / "sys/class" / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
    readings = Thermometer(tmp_path).read()
    assert hottest_c(readings) == 70.0
    assert hottest_c(readings, ("cpu-*", "coretemp")) == 61.0
    assert hottest_c(readings, ("tj-thermal",)) is None
