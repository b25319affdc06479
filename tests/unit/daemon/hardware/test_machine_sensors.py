"""The site is told of a hot machine within two seconds, and status, report and metrics say so."""

import asyncio
import threading
from dataclasses import replace

import pytest

from agent.daemon.hardware import machine_sensors
from agent.daemon.hardware.machine_sensors import MachineSensors
from agent.logic.hardware.machine_type_profiles import ThermalSection
from agent.logic.site.site_events_and_effects import Throttled
from tests.unit.virtual_time import until

HOT = ThermalSection(zones=("cpu-thermal",), warn_c=75, throttle_c=80, stop_c=85, hysteresis_c=5)


async def test_the_site_gives_up_work_within_two_seconds(tmp_path, monkeypatch):
    # A clock would measure how busy the machine is. So: the pause is short enough, and it is the one in use.
    assert 2 * machine_sensors.EVERY_S <= 2.0, "even if one reading fails"
    monkeypatch.setattr(machine_sensors, "EVERY_S", 0.01)
    monkeypatch.setattr(machine_sensors, "UNLIMITED_S", 3600.0)
    zone = tmp_path / "sys/class/thermal/thermal_zone0"
    zone.mkdir(parents=True)
    (zone / "type").write_text("cpu-thermal\n")
    (zone / "temp").write_text("60000\n")
    told = asyncio.Queue()
    sensors = MachineSensors(HOT, 0.0, told.put_nowait, root=tmp_path)
    following = asyncio.create_task(sensors.run())
    async with asyncio.timeout(20):
        await until(lambda: sensors.temperature_c == 60.0)
        assert sensors.summary() == {"temperature_c": 60.0, "power_w": None, "throttling": None}
        (zone / "temp").write_text("86000\n")
        reason = "the machine is too hot: 86 °C (the limit is 85 °C)"
        assert await told.get() == Throttled(3, reason)
        assert sensors.reasons() == [f"this site takes no requests and does not train: {reason}"]
        assert sensors.summary()["throttling"] == {"step": 3, "reason": reason}
        lines = sensors.metrics().splitlines()
        assert {"atoll_temperature_celsius 86", "atoll_throttling 3"} <= set(lines)
        assert not any(line.startswith("atoll_power_watts") for line in lines)
        (zone / "temp").write_text("60000\n")
        assert await told.get() == Throttled(0, "")
    following.cancel()


@pytest.mark.parametrize(
    ("celsius", "hot", "step"),
    [((60, 90), {"GPU-b"}, 0), ((90, 60), {"0"}, 2), ((90, 90), {"0", "GPU-b"}, 3), ((None, 90), {"GPU-b"}, 3)],
    ids=["one", "the one that trains", "all", "the other is unknown"],
)
async def test_a_hot_gpu_stops_the_site_only_if_no_other_is_cool(tmp_path, celsius, hot, step):
    told = asyncio.Queue()
    sensors = MachineSensors(replace(HOT, zones=("nvidia",)), 0.0, lambda _: None, root=tmp_path)
    sensors.judge_gpus_apart(("0", "GPU-b"), ("0",), lambda _, hot: told.put_nowait(hot))
    sensors.gpus._readings = [(celsius[0], None, None, "GPU-a1"), (celsius[1], None, None, "GPU-b2")]
    following = asyncio.create_task(sensors.run())
    assert (await told.get(), sensors.step) == (hot, step)
    following.cancel()


@pytest.mark.parametrize("device", ["hwmon/hwmon0", "thermal/thermal_zone0", "powercap/intel-rapl:0"])
async def test_a_thread_reads_the_sensors_as_soon_as_there_is_one(tmp_path, monkeypatch, device):
    monkeypatch.setattr(machine_sensors, "EVERY_S", 0.01)
    (tmp_path / "sys/class/thermal/cooling_device0").mkdir(parents=True)
    sensors, readers = MachineSensors(HOT, 0.0, lambda _: None, root=tmp_path), []
    monkeypatch.setattr(sensors, "_read", lambda: readers.append(threading.current_thread()))
    following = asyncio.create_task(sensors.run())
    async with asyncio.timeout(20):
        await until(lambda: readers)
        assert set(readers) == {threading.current_thread()}
        (tmp_path / "sys/class" / device).mkdir(parents=True)
        await until(lambda: readers[-1] is not threading.current_thread())
    following.cancel()
