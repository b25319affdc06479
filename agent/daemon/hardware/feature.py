"""Wires the machine's sensors."""

from collections.abc import Iterator
from dataclasses import dataclass, replace

from agent.config.sections.site import HardwareSection
from agent.daemon.api.data_provenance import open_to_members
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.core.findings import Finding
from agent.daemon.hardware.machine_sensors import MachineSensors
from agent.daemon.hardware.power_headroom import follow_power
from agent.drivers.hardware.detect import detect_hardware
from agent.drivers.hardware.power_meters import why_unknown
from agent.logic.hardware.runtime_settings import Hardware
from agent.wire.answers.status import HardwareStatus


@dataclass(kw_only=True, eq=False, repr=False)
class HardwareFeature(Feature):
    """The hardware feature, with the parts that other features use."""

    sensors: MachineSensors


def wire_hardware(core: Core) -> HardwareFeature:
    """Follow temperature and power."""
    part, feed = core.settings.hardware, core.driver.feed
    sensors = MachineSensors(core.hardware.thermal, part.power_budget_w, feed)

    def checks() -> Iterator[Finding]:
        remedy = "clean fans and filters, cool the room, or give the machine a larger power budget"
        yield from (Finding("heat-or-power", "advice", text, remedy) for text in sensors.reasons())
        for text in core.hardware.findings:
            name = f"hardware: {text[:40]}"
            yield Finding("hardware", "problem", text, title=name, alert_key=name)

    async def status() -> HardwareStatus:
        return HardwareStatus.merge(HardwareStatus(hardware=core.hardware.summary()), sensors.summary())

    return HardwareFeature(
        checks=[open_to_members(checks)],
        status=open_to_members(status),
        tasks=[
            lambda: follow_power(part.power_supply_w, feed, gpus_w=sensors.gpus.power_w),
            sensors.run,
            *([sensors.gpus.run] if core.hardware.gpus else ()),
        ],
        metrics=[open_to_members(sensors.metrics)],
        sensors=sensors,
    )


def detected_hardware(part: HardwareSection) -> Hardware:
    """The hardware, and whether the power budget can be kept."""
    found = detect_hardware(part.profile, part.profiles_dir)
    if part.power_budget_w and (why := why_unknown()):
        problem = f"hardware.power_budget_w has no effect: {why}"
        return replace(found, findings=(*found.findings, problem))
    return found
