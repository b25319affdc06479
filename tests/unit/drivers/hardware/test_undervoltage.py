from pathlib import Path

from agent.drivers.hardware.undervoltage import is_undervolted


def test_the_firmware_of_a_raspberry_pi_tells_of_low_voltage(tmp_path: Path) -> None:
    assert not is_undervolted(tmp_path)
    sensor = tmp_path / "sys/class/hwmon/hwmon1"
    sensor.mkdir(parents=True)
    (sensor / "name").write_text("rpi_volt\n")
    (sensor / "in0_lcrit_alarm").write_text("0\n")
    assert not is_undervolted(tmp_path)
    (sensor / "in0_lcrit_alarm").write_text("1\n")
    assert is_undervolted(tmp_path)
    (sensor / "name").write_text("nct6775\n")
    assert not is_undervolted(tmp_path), "boards have alarms for inputs that are not connected"
