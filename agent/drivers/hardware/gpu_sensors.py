"""Temperature and power of NVIDIA GPUs, each second, from NVML.

NVML runs in a process of its own, as in ``agent.drivers.hardware.nvml``: ``python -m
agent.drivers.hardware.gpu_sensors`` prints a line of JSON for each reading, ``[[temperature_c, limit_c, power_w,
uuid], ...]`` with null for what a GPU does not report.

Source: NVIDIA, NVML API Reference, "Device Queries".
"""

import asyncio
import json
import sys
import time
from collections.abc import Callable, Iterable
from typing import Any

from agent.drivers.hardware.nvml import GPUS_MAX
from agent.drivers.hardware.temperatures import Temperature
from agent.drivers.system.python_command import module_command, without_python_settings

EVERY_S = 1.0
SILENT_S = 30.0
"""A GPU that is lost can block NVML for ever: then the process is replaced."""
AGAIN_S = 60.0
END_S = 2.0
SENSOR = "nvidia"
"""Name of these sensors in hardware profiles."""

Reading = tuple[float | None, float | None, float | None, str]


class GpuSensors:
    """The latest readings of all GPUs; empty while there are none."""

    def __init__(self) -> None:
        self._readings: list[Reading] = []

    def temperatures(self) -> list[Temperature]:
        """Return each GPU's temperature."""
        return [Temperature(SENSOR, celsius, limit_c) for celsius, limit_c, *_ in self._readings if celsius is not None]

    def by_name(self, gpus: Iterable[str]) -> dict[str, Temperature]:
        """Return the temperatures of these GPUs, which are numbers or beginnings of UUIDs, as far as they are known."""
        return {
            gpu: Temperature(SENSOR, celsius, limit_c)
            for gpu in gpus
            for index, (celsius, limit_c, _, uuid) in enumerate(self._readings)
            if celsius is not None and (gpu == str(index) or uuid.startswith(gpu))
        }

    def power_w(self) -> float:
        """Return what all GPUs draw, as far as they report it."""
        return sum(watts or 0.0 for _, _, watts, _ in self._readings)

    async def run(self) -> None:
        """Read until cancelled, or until it is clear that these GPUs have no sensors."""
        while await self._follow() != 0:  # noqa: ASYNC110 - it is a pause between attempts
            await asyncio.sleep(AGAIN_S)

    async def _follow(self) -> int:
        try:
            process = await asyncio.create_subprocess_exec(
                *module_command("agent.drivers.hardware.gpu_sensors"),
                env=without_python_settings(),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.DEVNULL,
            )
        except OSError:  # no memory or descriptor is left
            return -1
        assert process.stdout is not None
        try:
            while line := await asyncio.wait_for(process.stdout.readline(), SILENT_S):
                self._readings = decode(line)
            return await asyncio.wait_for(process.wait(), END_S)
        except (TimeoutError, ValueError):  # silent, or no line at all
            return -1
        finally:
            self._readings = []
            if process.returncode is None:
                process.kill()
            await process.wait()


def decode(line: bytes) -> list[Reading]:
    """Parse a line of the process.

    Raises:
        ValueError: it is none.
    """
    rows = json.loads(line)
    if not isinstance(rows, list) or not all(isinstance(row, list) for row in rows):
        raise ValueError("not a list of lists")
    return [(row[0], row[1], row[2], row[3]) for row in rows[:GPUS_MAX]]


def readings(nvml: Any, devices: Iterable[Any]) -> list[Reading]:
    """Read each GPU; ``nvml``: the module ``pynvml``."""

    def ask(question: Callable[..., int], *arguments: object) -> float | None:
        try:
            return float(question(*arguments))
        except nvml.NVMLError:
            return None

    found: list[Reading] = []
    for device in devices:
        celsius = ask(nvml.nvmlDeviceGetTemperature, device, nvml.NVML_TEMPERATURE_GPU)
        margin = ask(nvml.nvmlDeviceGetMarginTemperature, device)
        if celsius is not None and margin is not None:
            limit: float | None = celsius + margin
        else:  # GPUs before Ada
            threshold = nvml.NVML_TEMPERATURE_THRESHOLD_GPU_MAX
            limit = ask(nvml.nvmlDeviceGetTemperatureThreshold, device, threshold)
        milliwatts = ask(nvml.nvmlDeviceGetPowerUsage, device)
        try:
            uuid = str(nvml.nvmlDeviceGetUUID(device))
        except nvml.NVMLError:
            uuid = ""
        found.append((celsius, limit, None if milliwatts is None else milliwatts / 1000, uuid))
    return found


def main() -> int:
    """Print readings until nobody reads them; returns 0 if there are none."""
    # Imported here to keep the control process small.
    import pynvml  # noqa: PLC0415

    pynvml.nvmlInit()
    count = min(pynvml.nvmlDeviceGetCount(), GPUS_MAX)
    devices = [pynvml.nvmlDeviceGetHandleByIndex(index) for index in range(count)]
    while True:
        found = readings(pynvml, devices)
        if all(part is None for row in found for part in row[:3]):
            return 0
        sys.stdout.write(json.dumps(found) + "\n")
        sys.stdout.flush()
        time.sleep(EVERY_S)


if __name__ == "__main__":
    sys.exit(main())
