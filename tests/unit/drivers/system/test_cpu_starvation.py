"""Time that a process waits for a processor does not count against it."""

import asyncio
import os
import subprocess
import sys
import time

import pytest

from agent.drivers.system import cpu_starvation as module
from agent.drivers.system.cpu_starvation import CpuWait, cpu_wait_s, patient_timeout
from tests.unit.virtual_time import block_until


def starve(monkeypatch: pytest.MonkeyPatch, share: float) -> None:
    began = time.monotonic()
    monkeypatch.setattr(module, "cpu_wait_s", lambda _: share * (time.monotonic() - began))


@pytest.mark.process
def test_the_kernel_tells_how_long_two_processes_wait_for_one_core() -> None:
    spinning = [subprocess.Popen([sys.executable, "-c", "while True: pass"]) for _ in range(2)]
    try:
        for process in spinning:
            os.sched_setaffinity(process.pid, {min(os.sched_getaffinity(0))})
        wait = CpuWait(spinning[0].pid)
        before_s = cpu_wait_s(spinning[0].pid)
        block_until(lambda: cpu_wait_s(spinning[0].pid) > before_s + 0.1)
        assert wait.take_s() > 0.1
    finally:
        for process in spinning:
            process.kill()
            process.wait()
    assert wait.take_s() == cpu_wait_s(spinning[0].pid) == 0


async def test_work_that_is_slow_for_lack_of_cpu_is_not_given_up(monkeypatch):
    starve(monkeypatch, 0.95)
    async with patient_timeout(0.1):
        await asyncio.sleep(0.25)


async def test_a_process_that_gets_the_cpu_has_its_usual_limit(monkeypatch):
    starve(monkeypatch, 0.0)
    with pytest.raises(TimeoutError):
        async with patient_timeout(0.05):
            await asyncio.sleep(0.4)


async def test_patience_has_a_limit(monkeypatch):
    starve(monkeypatch, 1.0)
    with pytest.raises(TimeoutError):
        async with patient_timeout(0.01):
            await asyncio.sleep(5)


@pytest.mark.parametrize(("waited_s", "factor"), [(0.0, 1.0), (1.5, 4.0), (2.5, 10.0)])
def test_the_slowdown_follows_the_share_of_time_that_is_lost(monkeypatch, waited_s, factor):
    monkeypatch.setattr(module, "monotonic_s", iter((0.0, 2.0)).__next__)
    monkeypatch.setattr(CpuWait, "take_s", lambda _: waited_s)
    assert module.Slowdown().factor() == pytest.approx(factor)
