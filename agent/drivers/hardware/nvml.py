"""Facts about NVIDIA GPUs, from NVML (nvidia-ml-py).

NVML is a native library of the driver that can crash, or hang on a lost GPU. So it runs in a separate process
(``python -m agent.drivers.hardware.nvml`` prints JSON), which also saves the control process its memory.
"""

import json
import sys
from collections.abc import Iterator
from dataclasses import asdict

from agent.drivers.system.python_command import module_command
from agent.drivers.system.short_process import run_process
from agent.foundation.frozen_struct import Struct
from agent.logic.hardware.facts import Fact

GPUS_MAX = 64
ANSWER_BYTES_MAX = 1 << 20
TIMEOUT_S = 20.0
"""The first NVML call after boot loads the driver: seconds on large servers."""


class NvmlReading(Struct):
    """The result of NVML, or why there is none."""

    driver: str = ""
    gpus: tuple[str, ...] = ()
    """Their names."""
    problem: str = ""
    """Why the result is missing or incomplete; else empty."""

    def facts(self) -> Iterator[Fact]:
        """Return the result as facts."""
        if self.driver:
            yield Fact("gpu.driver", self.driver)
        if self.gpus:
            yield Fact("gpu.count", len(self.gpus))
            yield Fact("gpu.names", self.gpus)


def read_nvml(timeout_s: float = TIMEOUT_S, python: str = sys.executable) -> NvmlReading:
    """Query NVML in a separate process; blocks up to ``timeout_s`` seconds, never raises."""
    done = run_process(module_command("agent.drivers.hardware.nvml", python=python), timeout_s)
    if done.is_late:
        return NvmlReading(problem=f"NVML did not respond within {timeout_s:g} s")
    return NvmlReading(problem=f"NVML cannot be read: {done.failure}") if done.failure else decode(done.output)


def decode(data: bytes) -> NvmlReading:
    """Parse the JSON of the reader process; never raises."""
    if len(data) > ANSWER_BYTES_MAX:
        return NvmlReading(problem="the NVML reader's response is too long")
    try:
        plain = json.loads(data)
        gpus = tuple(str(name) for name in plain["gpus"][:GPUS_MAX])
        return NvmlReading(str(plain["driver"]), gpus, str(plain["problem"]))
    except (ValueError, KeyError, TypeError) as error:
        return NvmlReading(problem=f"the NVML reader's response does not decode: {error}")


def ask_nvml() -> NvmlReading:
    """Query NVML in this process; errors are returned in ``problem``."""
    # Imported here to keep the control process small.
    import pynvml  # noqa: PLC0415

    try:
        pynvml.nvmlInit()
    except pynvml.NVMLError as error:
        return NvmlReading(problem=f"NVML: {error}")
    gpus: list[str] = []
    problem = ""
    driver = ""
    try:
        driver = str(pynvml.nvmlSystemGetDriverVersion())
        for index in range(min(pynvml.nvmlDeviceGetCount(), GPUS_MAX)):
            try:
                handle = pynvml.nvmlDeviceGetHandleByIndex(index)
                gpus.append(str(pynvml.nvmlDeviceGetName(handle)))
            except pynvml.NVMLError as error:  # a lost GPU must not hide the others
                problem = f"GPU {index}: {error}"
    except pynvml.NVMLError as error:
        problem = f"NVML: {error}"
    finally:
        pynvml.nvmlShutdown()
    return NvmlReading(driver, tuple(gpus), problem)


if __name__ == "__main__":
    sys.stdout.write(json.dumps(asdict(ask_nvml())))
