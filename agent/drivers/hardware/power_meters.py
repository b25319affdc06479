"""How much power a machine draws.

Draw is read from what the machine has: a meter of the whole machine (ACPI ``power_meter``, the input rail of a
Jetson's INA3221), else the energy counters of the processors (RAPL), which leave out disks and fans, with the
meters of graphics cards added.

Sources: Linux Documentation/hwmon/sysfs-interface.rst, acpi_power_meter.rst, amdgpu's "HWMON Interfaces",
Documentation/power/powercap/powercap.rst; Intel SDM volume 3, "RAPL Interfaces" (which domain is part of which).
"""

import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from agent.drivers.hardware.sysfs_facts import children, number, text_of
from agent.foundation.frozen_struct import Struct

RAIL: Final = "VDD_IN"
"""The input of a Jetson module (NVIDIA's guide, "Electrical power")."""
MACHINE_METER: Final = "power_meter"
"""The sensor of ACPI; others (of a graphics card, a drive, a power supply) see a part."""
CARDS: Final = ("amdgpu", "radeon", "nouveau")
ZONES: Final = "intel-rapl:*"
"""AMD's processors have the same names."""
PLATFORM: Final = "psys"
DRAW_W_MAX: Final = 100_000.0
"""A meter that shows more is broken."""


class PowerReader:
    """Reads one machine's draw; energy counters need a reading before."""

    def __init__(self, root: Path = Path("/"), gpus_w: Callable[[], float] = float) -> None:
        """``root``: of the file system; a recorded tree in tests. ``gpus_w``: what NVIDIA's GPUs draw."""
        self._root, self._gpus_w = root, gpus_w
        self._counters: dict[str, int] = {}
        self._read_at = 0.0

    def draw_w(self, now: float) -> float | None:
        """Watts drawn now (meters) or on average since the last call (counters); None if unknown."""
        metered = [*_machine_meters(self._root)]
        drawn = max(metered) if metered else self._counted_w(now)
        return drawn if drawn is not None and 0.0 <= drawn <= DRAW_W_MAX else None

    def _counted_w(self, now: float) -> float | None:
        zones = list(_zones(self._root))
        took_s, self._read_at = now - self._read_at, now
        former, self._counters = self._counters, {zone.path: zone.used_uj for zone in zones}
        used_uj = {
            zone: zone.used_uj - former[zone.path]
            for zone in zones
            if zone.used_uj >= former.get(zone.path, zone.used_uj + 1)  # one that wrapped is left out
        }
        if not used_uj or took_s <= 0.0:
            return None
        platform = sum(used for zone, used in used_uj.items() if zone.kind == PLATFORM)
        parts = sum(used for zone, used in used_uj.items() if zone.kind != PLATFORM)
        # The platform holds the others. On some boards its counter stands still: then the parts are more.
        processors_w = max(platform, parts) / 1e6 / took_s
        return processors_w + sum(_card_meters(self._root)) + self._gpus_w()


def why_unknown(root: Path = Path("/")) -> str:
    """Return why this user cannot read the machine's power draw; empty if it can be read.

    Since Linux 5.10 only root may read energy counters, because they reveal what a processor computes.
    """
    if next(_machine_meters(root), None) is not None:
        return ""
    counters = [zone / "energy_uj" for zone in children(root / "sys/class/powercap", ZONES)]
    there = [path for path in counters if path.exists()]
    if not there:
        return "this machine has neither a power meter nor energy counters"
    closed = [path for path in there if not os.access(path, os.R_OK)]
    return f"this user may not read {closed[0]}" if closed else ""


def _sensors(root: Path) -> Iterator[tuple[str, Path]]:
    """Each sensor device: its driver's name, and the folder of its values.

    Up to Linux 6 those of ``power_meter`` stand in the device's own folder.
    """
    for entry in children(root / "sys/class/hwmon", "hwmon*"):
        folder = entry / "device" if (entry / "device/power1_average").exists() else entry
        yield text_of(folder / "name") or "", folder


def _power_w(folder: Path) -> float | None:
    for name in ("power1_average", "power1_input"):  # microwatts
        if (microwatts := number(folder / name)) is not None:
            return microwatts / 1e6
    return None


def _machine_meters(root: Path) -> Iterator[float]:
    for name, folder in _sensors(root):
        if name == MACHINE_METER and (watts := _power_w(folder)) is not None:
            yield watts
        for label in children(folder, "in*_label"):
            channel = label.name.removeprefix("in").removesuffix("_label")
            if not channel.isdecimal() or text_of(label) != RAIL:
                continue
            millivolts = number(folder / f"in{channel}_input")
            milliamperes = number(folder / f"curr{channel}_input")
            if millivolts is not None and milliamperes is not None:
                yield millivolts * milliamperes / 1e6


def _card_meters(root: Path) -> Iterator[float]:
    for name, folder in _sensors(root):
        # Graphics inside a processor has no cap of its own, and its draw is in the processor's.
        if name in CARDS and (folder / "power1_cap").exists():
            watts = _power_w(folder)
            if watts is not None and 0.0 <= watts <= DRAW_W_MAX:
                yield watts


class _Zone(Struct):
    """An energy counter."""

    path: str
    kind: str
    used_uj: int


def _zones(root: Path) -> Iterator[_Zone]:
    """Packages, their memory (which they do not count), and the platform; other parts are in them."""
    for zone in children(root / "sys/class/powercap", ZONES):
        kind = text_of(zone / "name") or ""
        is_counted = zone.name.count(":") == 1 or kind == "dram"
        if is_counted and (used_uj := number(zone / "energy_uj")) is not None:
            yield _Zone(zone.name, kind, used_uj)
