"""Whether the power supply of a Raspberry Pi is too weak.

Source: Linux Documentation/hwmon/raspberrypi-hwmon.rst. Its driver asks the firmware every two seconds whether the
voltage was too low since.
"""

from pathlib import Path

from agent.drivers.hardware.sysfs_facts import children, number, text_of

DRIVER = "rpi_volt"


def is_undervolted(root: Path = Path("/")) -> bool:
    """Whether the voltage was too low just now; False on other machines. ``root``: of the file system."""
    return any(
        text_of(sensor / "name") == DRIVER and number(sensor / "in0_lcrit_alarm") == 1
        for sensor in children(root / "sys/class/hwmon", "hwmon*")
    )
