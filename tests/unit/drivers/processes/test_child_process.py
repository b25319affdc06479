"""Supervision of real child processes."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

from agent.drivers.processes import child_process as child_module
from agent.drivers.processes.child_process import Callbacks, ChildProcess, bare_environment
from agent.drivers.processes.early_start import started_early
from agent.foundation.backoff import Backoff
from agent.foundation.hang_criteria import STOPPED

pytestmark = pytest.mark.process

ECHO = """
import sys
from agent.drivers.processes.blocking_channel import BlockingChannel
channel = BlockingChannel.from_descriptor(int(sys.argv[2]))
while (frame := channel.receive()) is not None:
    channel.send(frame[0])
"""
DEAF = (
    "import signal, time\nsignal.signal(15, signal.SIG_IGN)\n"
    + ECHO.replace("while (", "print('deaf', flush=True)\nwhile (")
    + "\ntime.sleep(60)\n"
)


class Kept:
    def __init__(self, folder: Path, source: str, monkeypatch: pytest.MonkeyPatch) -> None:
        (folder / "a_child.py").write_text(source)
        environment = {**bare_environment(), "PYTHONPATH": f"{folder}:{Path.cwd()}"}
        monkeypatch.setattr(child_module, "bare_environment", lambda: environment)
        self.got: asyncio.Queue[bytes] = asyncio.Queue()
        self.gone: asyncio.Queue[str] = asyncio.Queue()
        self.child = ChildProcess("echo", "a_child", b"up", Callbacks(self.got.put_nowait, self.gone.put_nowait))
        self.task = asyncio.create_task(self.child.run())

    async def up(self) -> int:
        assert await self.got.get() == b"up"
        pid = self.child.pid
        assert pid is not None
        return pid

    async def end(self) -> None:
        await self.child.stop()
        await self.task


@pytest.fixture
async def kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Kept]:
    made = Kept(tmp_path, ECHO, monkeypatch)
    async with asyncio.timeout(30):
        yield made
        await made.end()


async def test_messages_pass_both_ways(kept: Kept) -> None:
    await kept.up()
    assert kept.child.post(b"one")
    await kept.child.send(b"two")
    assert [await kept.got.get(), await kept.got.get()] == [b"one", b"two"]


async def test_a_burst_of_messages_reaches_a_child_that_is_busy_meanwhile(kept: Kept) -> None:
    pid = await kept.up()
    os.kill(pid, signal.SIGSTOP)
    burst = [b"%d" % number for number in range(5000)]
    are_posted = [*map(kept.child.post, burst)]
    os.kill(pid, signal.SIGCONT)
    assert all(are_posted)
    assert [await kept.got.get() for _ in burst] == burst


async def test_a_child_that_would_miss_a_message_is_replaced(kept: Kept) -> None:
    first = await kept.up()
    os.kill(first, signal.SIGSTOP)
    assert not all(kept.child.post(b"unread") for _ in range(2 * child_module.BACKLOG_FRAMES_MAX))
    assert "messages waited for it" in await kept.gone.get()
    assert await kept.up() != first


async def test_settings_are_sent_again_if_they_differ_and_the_next_process_starts_with_them(kept: Kept) -> None:
    first = await kept.up()
    kept.child.configure(b"up")
    kept.child.configure(b"other")
    assert await kept.got.get() == b"other"
    os.kill(first, signal.SIGKILL)
    await kept.gone.get()
    assert await kept.got.get() == b"other"


async def test_a_killed_child_is_started_again_and_the_reason_told(kept: Kept) -> None:
    first = await kept.up()
    os.kill(first, signal.SIGKILL)
    assert await kept.gone.get() == "killed by SIGKILL"
    assert await kept.up() != first
    assert (kept.child.state, kept.child.restarts) == ("running", 1)


async def test_a_child_that_hangs_is_ended_and_started_again(kept: Kept, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agent.drivers.processes.hang_detection.LOOK_S", 0.05)
    monkeypatch.setattr(child_module, "START_LOOKS", 10_000)
    watched = replace(kept.child._callbacks, ping=b"ping", working_looks=10_000)
    kept.child._callbacks = watched
    first = await kept.up()
    os.kill(first, signal.SIGKILL)  # the next one is watched
    await kept.gone.get()
    second = await kept.up()
    for _ in range(20):
        assert await kept.got.get() == b"ping", "it answers, so it is left alone"
    os.kill(second, signal.SIGSTOP)
    assert await kept.gone.get() == f"it hung: {STOPPED}"
    while (third := await kept.got.get()) == b"ping":
        pass
    assert third == b"up"
    assert kept.child.pid != second


async def test_what_somebody_ended_is_back_at_once_however_often(kept: Kept, caplog: pytest.LogCaptureFixture) -> None:
    kept.child._callbacks = replace(kept.child._callbacks, gone=lambda _: kept.child.skip_backoff())
    for _ in range(4):
        os.kill(await kept.up(), signal.SIGKILL)
    await kept.up()
    waits = [line for line in caplog.messages if "started again in" in line]
    assert len(waits) == 4
    assert all(line.endswith("in 0.1 s") for line in waits)


async def test_back_off_grows_while_it_keeps_failing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(child_module, "RESTART", Backoff(0.01, child_module.RESTART.max_s))
    waits: list[float] = []
    real = asyncio.sleep

    async def sleep(seconds: float) -> None:
        waits.append(seconds)
        await real(0)

    monkeypatch.setattr("agent.drivers.processes.child_process.asyncio.sleep", sleep)
    kept = Kept(tmp_path, "raise SystemExit(3)", monkeypatch)
    async with asyncio.timeout(30):
        assert [await kept.gone.get() for _ in range(3)] == ["exit code 3"] * 3
        monkeypatch.undo()
        await kept.end()
    assert waits[:3] == [0.01, 0.02, 0.04]


async def test_stopping_ends_it_for_good(kept: Kept) -> None:
    pid = await kept.up()
    await kept.end()
    assert (kept.child.state, kept.child.pid) == ("stopped", None)
    assert not psutil.pid_exists(pid)
    assert not kept.child.post(b"x")
    await kept.child.send(b"x")


async def test_one_that_ignores_sigterm_is_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(child_module, "STOP_TIMEOUT_S", 0.2)
    kept = Kept(tmp_path, DEAF, monkeypatch)
    async with asyncio.timeout(30):
        pid = await kept.up()
        await kept.end()
    assert not psutil.pid_exists(pid)


async def test_a_stop_while_it_is_being_started_leaves_no_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[asyncio.subprocess.Process] = []
    real = asyncio.create_subprocess_exec

    async def slowly(*words: object, **options: object) -> asyncio.subprocess.Process:
        process = await real(*words, **options)  # type: ignore[arg-type]
        started.append(process)
        await starting[0].child.stop()  # nothing is known of the process yet
        return process

    monkeypatch.setattr("agent.drivers.processes.child_process.asyncio.create_subprocess_exec", slowly)
    starting = [Kept(tmp_path, ECHO, monkeypatch)]
    async with asyncio.timeout(30):
        await starting[0].task
    assert started[0].returncode is not None
    assert starting[0].child.state == "stopped"


async def test_one_that_sends_nonsense_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    source = "import os, sys\nos.write(int(sys.argv[2]), b'\\xff' * 100)\nimport time; time.sleep(60)"
    monkeypatch.setattr(child_module, "STOP_TIMEOUT_S", 0.2)
    kept = Kept(tmp_path, source, monkeypatch)
    async with asyncio.timeout(30):
        assert await kept.gone.get() == "killed by SIGKILL"
        await kept.end()


def test_a_child_inherits_no_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SECRET_TOKEN", "x")
    monkeypatch.setenv("CUDA_DEVICE_ORDER", "PCI_BUS_ID")
    environment = bare_environment()
    assert "SECRET_TOKEN" not in environment
    assert environment["CUDA_DEVICE_ORDER"] == "PCI_BUS_ID"
    assert environment["ORT_DISABLE_TELEMETRY"] == "1"


def test_children_number_gpus_as_nvidia_smi_does(monkeypatch):
    monkeypatch.delenv("CUDA_DEVICE_ORDER", raising=False)
    assert bare_environment()["CUDA_DEVICE_ORDER"] == "PCI_BUS_ID"


@pytest.mark.parametrize("more", [{}, {"CUDA_VISIBLE_DEVICES": "1"}])
async def test_an_early_process_is_taken_over_only_if_it_has_the_right_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, more: dict[str, str]
) -> None:
    (tmp_path / "a_child.py").write_text(ECHO)
    environment = {**bare_environment(), "PYTHONPATH": f"{tmp_path}:{Path.cwd()}", **more}
    before = set(psutil.Process().children())
    with started_early(["a_child"], environment):
        (early,) = set(psutil.Process().children()) - before
        kept = Kept(tmp_path, ECHO, monkeypatch)
        assert (await kept.up() == early.pid) == early.is_running() == (not more)
        kept.child.kill()
        assert await kept.gone.get() == "killed by SIGKILL"
        await kept.up()
        await kept.child.stop()
        await kept.task


def test_an_early_process_that_nobody_takes_over_is_ended() -> None:
    before = set(psutil.Process().children())
    with started_early(["agent.gateway"], bare_environment()):
        (early,) = set(psutil.Process().children()) - before
    assert not early.is_running()
