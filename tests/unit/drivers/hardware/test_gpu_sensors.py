"""Readings of GPUs, with a small C library in place of libnvidia-ml.so.1."""

import asyncio
import shutil
import subprocess

import pytest

from agent.drivers.hardware.gpu_sensors import GpuSensors, decode
from agent.drivers.hardware.temperatures import Temperature, hottest_c
from tests.unit.virtual_time import until

STUB = r"""
int nvmlInitWithFlags(unsigned f) { return 0; }
const char *nvmlErrorString(int e) { return "stub error"; }
int nvmlDeviceGetCount_v2(unsigned *n) { *n = 2; return 0; }
int nvmlDeviceGetHandleByIndex_v2(unsigned i, void **h) { *h = (void *)(unsigned long)(i + 1); return 0; }
int nvmlDeviceGetTemperature(void *h, unsigned s, unsigned *t) { *t = h == (void *)1 ? 70 : 84; return 0; }
typedef struct { unsigned version; int margin; } Margin;
int nvmlDeviceGetMarginTemperature(void *h, Margin *m) { if (h != (void *)1) return 3; m->margin = 15; return 0; }
int nvmlDeviceGetTemperatureThreshold(void *h, unsigned k, unsigned *t) { if (h == (void *)1) return 3; *t = 88; return 0; }
int nvmlDeviceGetPowerUsage(void *h, unsigned *mw) { if (h == (void *)1) return 3; *mw = 61500; return 0; }
"""  # noqa: E501 - embedded source keeps its own lines


@pytest.fixture
def library(tmp_path):
    (tmp_path / "stub.c").write_text(STUB)
    compiler = shutil.which("cc") or shutil.which("gcc")
    assert compiler, "a C compiler is needed: make test-setup fetches gcc"
    library = tmp_path / "libnvidia-ml.so.1"
    subprocess.run([compiler, "-shared", "-fPIC", "-o", library, tmp_path / "stub.c"], check=True)
    return library


async def test_each_gpu_tells_what_it_can(library, monkeypatch):
    monkeypatch.setenv("LD_LIBRARY_PATH", str(library.parent))
    sensors = GpuSensors()
    following = asyncio.create_task(sensors.run())
    await until(sensors.temperatures)
    readings = sensors.temperatures()
    assert readings == [Temperature("nvidia", 70.0, 85.0), Temperature("nvidia", 84.0, 88.0)]
    assert hottest_c(readings, ("nvidia",), is_relative=True) == -4.0
    assert sensors.power_w() == 61.5
    following.cancel()
    await asyncio.gather(following, return_exceptions=True)
    assert sensors.temperatures() == []


@pytest.mark.parametrize("line", [b"", b"{}", b"[1]", b"nonsense"])
def test_other_lines_are_refused(line):
    with pytest.raises(ValueError, match=r"."):
        decode(line)
