"""Facts: what is known about this machine, by dotted names such as ``dmi.product_name``."""

from collections.abc import Iterable
from dataclasses import field
from typing import NamedTuple

from agent.foundation.frozen_struct import Struct

FactValue = str | int | float | tuple[str, ...]

TEXT_CHARS_MAX = 256
"""Longest text of one fact: firmware strings are short."""
LIST_MAX = 1024
"""Most elements of one fact: CPU flags number some 200, PCI functions of a large server some 500."""


_SOURCES = {
    "cgroup": "/sys/fs/cgroup",
    "cpu": "/proc/cpuinfo",
    "cpu.architecture": "the kernel",
    "cpu.cores": "psutil",
    "cpu.usable": "the process's CPU affinity",
    "dmi": "/sys/class/dmi/id",
    "dt": "/proc/device-tree",
    "firmware": "/etc/nv_tegra_release",
    "gpu": "NVML",
    "kernel": "the kernel",
    "memory": "/proc/meminfo",
    "pci": "/sys/bus/pci/devices",
}


def source_of(name: str) -> str:
    """Where a fact comes from, for people."""
    return _SOURCES.get(name) or _SOURCES.get(name.partition(".")[0], "")


class Fact(NamedTuple):
    """One thing that is known about this machine."""

    name: str
    value: FactValue


class Facts(Struct):
    """Values of facts by name."""

    values: dict[str, FactValue] = field(default_factory=dict)

    @classmethod
    def of(cls, facts: Iterable[Fact]) -> "Facts":
        """The facts, cut to their bounds; of two with one name the later wins."""
        return cls({name: _bounded(value) for name, value in facts})

    def text(self, name: str) -> str | None:
        """The fact as text; a list joined by commas; None if it is not known."""
        return ", ".join(self.texts(name)) if name in self.values else None

    def texts(self, name: str) -> tuple[str, ...]:
        """The fact as a list; empty if it is not known."""
        value = self.values.get(name, ())
        return value if isinstance(value, tuple) else (str(value),)

    def number(self, name: str) -> float | None:
        """The fact as a number; None if it is not known or no number."""
        value = self.values.get(name)
        return float(value) if isinstance(value, int | float) else None


def _bounded(value: FactValue) -> FactValue:
    match value:
        case str():
            return value[:TEXT_CHARS_MAX]
        case tuple():
            return tuple(text[:TEXT_CHARS_MAX] for text in value[:LIST_MAX])
        case _:
            return value
