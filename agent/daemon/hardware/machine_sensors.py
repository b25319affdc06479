"""Follows the machine's temperature and power, and has the site give up work when they reach a limit."""

import asyncio
import logging
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path

from agent.drivers.hardware.gpu_sensors import GpuSensors
from agent.drivers.hardware.power_meters import PowerReader
from agent.drivers.hardware.sensor_devices import SensorDevices
from agent.drivers.hardware.temperatures import Thermometer, hottest_c
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.ticks import sleep_until_tick
from agent.drivers.telemetry.prometheus_format import metric_family
from agent.logic.hardware.load_shedding import ALL, SHED, GpuHeat, Throttle
from agent.logic.hardware.machine_type_profiles import ThermalSection
from agent.logic.site.site_events_and_effects import Throttled
from agent.wire.answers.status import SensorReadings, Throttling

EVERY_S = 1.0
"""A site gives up work within two seconds."""
UNLIMITED_S = 10.0
"""Pause between readings that are only shown."""

_log = logging.getLogger("atoll.hardware")


class MachineSensors:
    """The latest readings, and what follows from them."""

    def __init__(
        self,
        thermal: ThermalSection | None,
        budget_w: float,
        feed: Callable[[Throttled], object],
        root: Path = Path("/"),
    ) -> None:
        """Start without readings.

        Args:
            thermal: of the hardware profile; None: no temperature is too high.
            budget_w: the setting ``hardware.power_budget_w``.
            feed: passes events to the site.
            root: of the file system; a recorded tree in tests.
        """
        self._thermal, self.gpus = thermal, GpuSensors()
        self._throttle, self._feed = Throttle(thermal, budget_w), feed
        self._devices = SensorDevices(root)
        self._thermometer, self._power = Thermometer(root), PowerReader(root, self.gpus.power_w)
        self.temperature_c: float | None = None
        self.limited_c: float | None = None
        """What the profile's limits are compared with; None if it has none, or its sensors are not there."""
        self.power_w: float | None = None
        self._gpu_names: Collection[str] = ()
        self._gpu_heat: GpuHeat | None = None
        self._on_gpu_heat: Callable[[frozenset[str], frozenset[str]], None] = lambda *_: None

    def judge_gpus_apart(
        self, gpus: Collection[str], training: Collection[str], tell: Callable[[frozenset[str], frozenset[str]], None]
    ) -> None:
        """If there are several GPUs, ``tell`` which are warm and which are hot, instead of stopping the whole site."""
        if self._thermal is not None and len(gpus) > 1:
            self._gpu_names, self._gpu_heat, self._on_gpu_heat = gpus, GpuHeat(self._thermal, gpus, training), tell

    async def run(self) -> None:
        """Read until cancelled."""
        while True:
            if self._devices.exist():
                await asyncio.to_thread(self._read)  # a device may take its time
            else:
                self._read()  # waking a thread would cost more than the reading
            if (heat := self._gpu_heat) is not None:
                self._on_gpu_heat(heat.at_step(1), heat.at_step(ALL))
            if self._throttle.measured(self.limited_c, self.power_w, monotonic_s()):
                self._changed()
            await sleep_until_tick(EVERY_S if self._throttle.is_limited else UNLIMITED_S)

    def _read(self) -> None:
        others = self._thermometer.read()
        readings = others + self.gpus.temperatures()
        self.temperature_c = hottest_c(readings)
        if (part := self._thermal) is not None:
            limited_c = partial(hottest_c, sensors=part.zones, is_relative=part.is_relative)
            of_gpus = {gpu: limited_c([reading]) for gpu, reading in self.gpus.by_name(self._gpu_names).items()}
            if self._gpu_heat is None or (gpus_c := self._gpu_heat.measured(of_gpus, monotonic_s())) is None:
                self.limited_c = limited_c(readings)
            else:
                self.limited_c = max(value for value in (gpus_c, limited_c(others)) if value is not None)
        self.power_w = self._power.draw_w(monotonic_s())

    def _changed(self) -> None:
        now = self._throttle.now
        if now.step:
            _log.warning("this site %s: %s", SHED[now.step], now.reason)
        else:
            _log.info("this site takes all work again: neither heat nor power limits it")
        self._feed(Throttled(now.step, now.reason))

    @property
    def step(self) -> int:
        """See ``agent.logic.hardware.load_shedding.SHED``."""
        return self._throttle.now.step

    def reasons(self) -> list[str]:
        """For ``atoll status``: what the site does not do, and why."""
        now = self._throttle.now
        hot = sorted(self._gpu_heat.at_step(ALL)) if self._gpu_heat and now.step < ALL else []
        of_site = [f"this site {SHED[now.step]}: {now.reason}"] if now.step else []
        return of_site + [f"GPU {gpu} is too hot, so its models move to other devices" for gpu in hot]

    def summary(self) -> SensorReadings:
        """For ``atoll status`` and the site's report."""
        now = self._throttle.now
        throttling = Throttling(step=now.step, reason=now.reason) if now.step else None
        return SensorReadings(temperature_c=self.temperature_c, power_w=self.power_w, throttling=throttling)

    def metrics(self) -> str:
        """The metrics in the Prometheus text format; what is not known is left out."""
        families = (
            ("atoll_temperature_celsius", "The hottest sensor", self.temperature_c),
            ("atoll_power_watts", "Power that the machine draws", self.power_w),
            ("atoll_throttling", "Work given up for heat or power: 1 of other sites, 2 training, 3 all", self.step),
        )
        return "".join(
            metric_family(name, "gauge", text, {"": f"{value:.6g}"})
            for name, text, value in families
            if value is not None
        )
