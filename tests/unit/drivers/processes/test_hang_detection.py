"""Progress of a real process, as the kernel reports it."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator

import pytest

from agent.drivers.processes import hang_detection as module
from agent.drivers.processes.hang_detection import Progress, hang_of
from agent.foundation.hang_criteria import STOPPED, Condition, Liveness
from tests.unit.virtual_time import block_until

SLEEPS, COMPUTES = "import time; time.sleep(60)", "while True: pass"


@pytest.fixture
def started() -> Iterator[Callable[[str], int]]:
    processes: list[subprocess.Popen[bytes]] = []

    def start(source: str) -> int:
        processes.append(subprocess.Popen([sys.executable, "-c", source]))
        return processes[-1].pid

    yield start
    for process in processes:
        process.kill()
        process.wait()


def until(progress: Progress, wanted: Condition) -> None:
    block_until(lambda: progress.look() == wanted)


def test_a_process_that_computes_sleeps_or_is_stopped_is_told_apart(started: Callable[[str], int]) -> None:
    until(Progress(started(COMPUTES)), "working")
    sleeping = started(SLEEPS)
    progress = Progress(sleeping)
    until(progress, "idle")
    os.kill(sleeping, signal.SIGSTOP)
    until(progress, "stopped")
    os.kill(sleeping, signal.SIGCONT)
    until(progress, "idle")


async def test_a_stopped_process_is_found_to_hang(
    started: Callable[[str], int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "LOOK_S", 0.01)
    pid, asked = started(SLEEPS), list[int]()
    os.kill(pid, signal.SIGSTOP)
    assert await hang_of(pid, Liveness(), lambda: asked.append(1)) == STOPPED
    assert asked


async def test_the_threads_of_a_process_that_answers_are_not_read(
    started: Callable[[str], int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "LOOK_S", 0.001)
    monkeypatch.setattr(Progress, "look", lambda _: pytest.fail("it answers"))
    liveness, asked = Liveness(), list[int]()

    def ask() -> None:
        asked.append(1)
        liveness.answered()
        if len(asked) == 10:
            limit.reschedule(0)

    with pytest.raises(TimeoutError):
        async with asyncio.timeout(None) as limit:
            await hang_of(started(SLEEPS), liveness, ask)
    assert len(asked) > 1


async def test_a_process_that_is_short_of_cpu_gets_more_time_and_is_ended_if_it_spins(
    started: Callable[[str], int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "LOOK_S", 0)  # virtual time stands still while the process spins
    monkeypatch.setattr(module.CpuWait, "take_s", lambda _: 0.75)
    liveness = Liveness(idle_looks=1000, working_looks=5)
    assert "has not responded" in await hang_of(started(COMPUTES), liveness)
    assert liveness.silent == 20
