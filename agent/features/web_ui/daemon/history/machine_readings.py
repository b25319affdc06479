"""Turns the machine's counters and sensors into points of the history."""

import contextlib
from collections.abc import Callable
from dataclasses import dataclass

import psutil

from agent.drivers.mesh.traffic import TrafficBytes
from agent.drivers.system.clock import monotonic_s
from agent.wire.history_points import Point


@dataclass(frozen=True, slots=True)
class Reading:
    """Counters and gauges at one moment."""

    at: float
    """Monotonic seconds."""
    busy_s: float
    idle_s: float
    """Of all processors, since the machine started."""
    traffic: TrafficBytes
    slots: float
    """Share of the inference slots in use."""
    memory_percent: float | None
    temperature_c: float | None

    def since(self, before: "Reading") -> Point:
        """The point for the time between two readings. A counter that has gone back adds nothing."""
        took_ms = round(1000 * (self.at - before.at))
        busy_s, idle_s = max(0, self.busy_s - before.busy_s), max(0, self.idle_s - before.idle_s)
        return Point(
            measured_ms=took_ms,
            cpu_ms=round(took_ms * busy_s / (busy_s + idle_s or 1)),
            slots_ms=round(took_ms * self.slots),
            sent_bytes=max(0, self.traffic.sent - before.traffic.sent),
            received_bytes=max(0, self.traffic.received - before.traffic.received),
            memory_percent=self.memory_percent,
            temperature_c=self.temperature_c,
        )


def read_machine(traffic: Callable[[], TrafficBytes], slots: float, temperature_c: float | None) -> Reading:
    """Read what the kernel keeps in memory; no disk or device is involved."""
    busy_s = idle_s = 0.0
    memory = None
    # psutil parses files that unusual kernels and containers truncate.
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        cpu = psutil.cpu_times()
        busy_s = cpu.user + cpu.nice + cpu.system + cpu.irq + cpu.softirq + cpu.steal
        idle_s = cpu.idle + cpu.iowait
        memory = min(100.0, max(0.0, psutil.virtual_memory().percent))
    return Reading(monotonic_s(), busy_s, idle_s, traffic(), slots, memory, temperature_c)
