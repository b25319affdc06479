"""Worker processes that answer wrongly."""

import asyncio
import os
import signal
import sys
import time
from pathlib import Path

import pytest

from agent.drivers.system.python_command import SOURCE_ROOT
from agent.drivers.training.worker_process import WorkerProcess
from agent.logic.training.trainer_messages import (
    FROM_TRAINER,
    TO_TRAINER,
    AttemptFailed,
    InitialiseRequest,
    TrainerReady,
    TrainProgress,
    Written,
)

pytestmark = pytest.mark.process

READY = FROM_TRAINER.pack(TrainerReady("played", "none: played"))
WRITTEN = FROM_TRAINER.pack(Written(0.5))


async def started(folder: Path, *answers: str, ready: bytes = READY) -> WorkerProcess:
    """A child that says ``ready`` and then meets each request with the next piece of code."""
    program = folder / "python"
    lines = [
        f"#!{sys.executable}",
        "import os, sys",
        f"sys.path.insert(0, {str(SOURCE_ROOT)!r})",
        "from agent.drivers.processes.blocking_channel import BlockingChannel",
        "channel = BlockingChannel.from_descriptor(int(sys.argv[sys.argv.index('--channel-fd') + 1]))",
        f"channel.send({ready!r})",
    ]
    for answer in answers:
        lines += ["channel.receive()", answer]
    lines += ["channel.receive()"]
    program.write_text("\n".join(lines))
    program.chmod(0o700)
    work = folder / "work"
    work.mkdir(exist_ok=True)
    worker = await WorkerProcess.start(
        "played", name="trainer", python=str(program), folder=work, threads=1, tags=(TO_TRAINER, FROM_TRAINER)
    )
    await worker.wait_ready(time.monotonic())
    return worker


async def ask(worker: WorkerProcess) -> Written:
    return await worker.ask(InitialiseRequest("file"), expect=Written, timeout_s=20.0)


async def test_an_answer_is_returned_and_the_child_stays(tmp_path: Path) -> None:
    worker = await started(tmp_path, f"channel.send({WRITTEN!r})", f"channel.send({WRITTEN!r})")
    assert (worker.runtime, worker.sandbox) == ("played", "none: played")
    assert await ask(worker) == Written(0.5)
    assert worker.is_alive
    assert await ask(worker) == Written(0.5)
    await worker.end()
    assert not worker.is_alive


@pytest.mark.parametrize(
    ("answer", "why"),
    [
        ("channel.send(bytes([7]))", "tagged pair"),
        (f"channel.send({READY!r})", "does not match the request"),
        (f"channel.send({WRITTEN!r}, [0])", "with descriptors"),
        ("os.write(channel.fileno(), bytes([255] * 8))", "frame of 4294967295 bytes"),
        ("sys.exit('last words')", "ended with status 1; last words"),
        ("raise MemoryError('no room')", "the trainer was refused memory; MemoryError: no room"),
        ("os.abort()", "killed by SIGABRT"),
        ("channel.close(); import time; time.sleep(60)", "killed by SIGKILL"),
    ],
)
async def test_a_child_that_answers_wrongly_is_ended(answer: str, why: str, tmp_path: Path) -> None:
    worker = await started(tmp_path, answer)
    with pytest.raises(AttemptFailed, match=why):
        await ask(worker)
    assert not worker.is_alive
    with pytest.raises(AttemptFailed):
        await ask(worker)


async def test_a_child_that_does_not_greet_does_not_start(tmp_path: Path) -> None:
    with pytest.raises(AttemptFailed, match="does not match the request"):
        await started(tmp_path, ready=WRITTEN)


async def test_the_environment_and_descriptors_of_this_process_do_not_reach_the_child(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ATOLL_SECRET", "s3cret")
    with (tmp_path / "held").open("w") as held:
        held_name = held.name
        answer = (
            "seen = [os.readlink('/proc/self/fd/' + fd) for fd in os.listdir('/proc/self/fd')"
            " if os.path.exists('/proc/self/fd/' + fd)]; "
            f"sys.exit('leak' if 'ATOLL_SECRET' in os.environ or {held_name!r} in seen"
            " else os.getcwd() + os.environ['USER'])"
        )
        worker = await started(tmp_path, answer)
        with pytest.raises(AttemptFailed, match="status 1; /atoll"):
            await ask(worker)


async def test_a_child_that_says_how_far_it_is_may_take_longer_than_it_may_be_silent(
    tmp_path: Path, virtual_clock
) -> None:
    said = [TrainProgress(part / 8, 600) for part in range(8)]
    advance = "; ".join(
        f"channel.send({FROM_TRAINER.pack(progress)!r}); signal.sigwait([signal.SIGUSR1])" for progress in said
    )
    worker = await started(
        tmp_path,
        f"import signal; signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1]); {advance};"
        f" channel.send({WRITTEN!r})",
        "import time; time.sleep(60)",
    )
    heard: list[TrainProgress] = []

    def go_on_later() -> None:
        virtual_clock.advance(2.0)
        os.kill(worker.pid, signal.SIGUSR1)

    def hear(progress: TrainProgress) -> None:
        heard.append(progress)
        asyncio.get_running_loop().call_later(0.001, go_on_later)

    reply = await worker.ask(InitialiseRequest("file"), expect=Written, timeout_s=3.0, advanced=hear)
    assert reply == Written(0.5)
    assert heard == said
    with pytest.raises(AttemptFailed, match="no response within 1 s"):
        await worker.ask(InitialiseRequest("file"), expect=Written, timeout_s=1.0)


async def test_a_child_that_hangs_is_ended_long_before_its_time_is_over(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agent.drivers.training.worker_process.HUNG_LOOKS", 5)
    monkeypatch.setattr("agent.drivers.processes.hang_detection.LOOK_S", 0.02)
    worker = await started(tmp_path, "os.kill(os.getpid(), 19)")
    with pytest.raises(AttemptFailed, match="it hung: it was stopped by a signal"):
        await ask(worker)
    assert not worker.is_alive
