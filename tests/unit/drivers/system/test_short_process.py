"""A short process ends within its limits, says why it has failed, and leaves nothing behind."""

import asyncio
import os
import select
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from agent.drivers.system import short_process
from agent.drivers.system.short_process import ERRORS_BYTES_MAX, Outcome, run_process, run_process_async

LONG_S = 200.0
WITH_CHILD = ["sh", "-c", "sleep 1000 & echo $$ >&2; wait"]


@pytest.fixture(params=["blocking", "asynchronous"])
def run(request: pytest.FixtureRequest) -> Any:
    if request.param == "blocking":
        return run_process
    return lambda *given, **options: asyncio.run(run_process_async(*given, **options))


class Lifeline:
    """A pipe that the processes inherit: it closes when the last of them has ended."""

    def __init__(self) -> None:
        self.ours, self.theirs = os.pipe()

    def ends(self) -> bool:
        os.close(self.theirs)
        return bool(select.select([self.ours], [], [], LONG_S)[0]) and os.read(self.ours, 1) == b""


@pytest.fixture
def lifeline() -> Iterator[Lifeline]:
    made = Lifeline()
    yield made
    os.close(made.ours)


def test_input_and_output_may_be_larger_than_a_pipe(run: Any) -> None:
    given = os.urandom(1 << 20)
    before = psutil.Process().num_fds()
    assert run(["cat"], LONG_S, stdin=given) == Outcome("", 0, output=given)
    assert psutil.Process().num_fds() <= before


@pytest.mark.parametrize(
    ("script", "status", "failure", "reason"),
    [
        ("echo warning >&2; cat", 0, "", ""),
        (r"printf 'first\nlast \377\n\n' >&2; exit 3", 3, "the process ended with status 3", "last \ufffd"),
        ("exit 1", 1, "the process ended with status 1", None),
        ("echo working >&2; kill -9 $$", -9, "the process was killed, probably for lack of memory", None),
        ("exec >&- 2>&-; sleep 0.1; exit 2", 2, "the process ended with status 2", None),
    ],
)
def test_the_cause_of_a_failure_is_told(run: Any, script: str, status: int, failure: str, reason: str | None) -> None:
    done = run(["sh", "-c", script], LONG_S)
    assert (done.status, done.failure, done.reason) == (status, failure, failure if reason is None else reason)


def test_a_missing_program_is_a_failure_and_no_error(run: Any, tmp_path: Path) -> None:
    done = run([str(tmp_path / "missing")], LONG_S)
    assert done == Outcome("the process cannot be started: No such file or directory")


@pytest.mark.parametrize("script", ["exec sleep 1000", "exec sleep 1000 >&- 2>&-", "exec yes >&2"])
def test_a_process_that_takes_too_long_is_killed(run: Any, script: str, lifeline: Lifeline) -> None:
    done = run(["sh", "-c", script], 0.05, pass_fds=[lifeline.theirs])
    assert done == Outcome("the process took longer than 0.05 s", is_late=True)
    assert lifeline.ends()


def test_endless_output_ends_the_process_and_its_children(
    run: Any, lifeline: Lifeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(short_process, "OUTPUT_BYTES_MAX", 1 << 20)
    done = run(["sh", "-c", "sleep 1000 & exec yes"], LONG_S, pass_fds=[lifeline.theirs])
    assert done == Outcome("the process wrote more than 1 MiB")
    assert lifeline.ends()


def test_only_the_end_of_long_errors_is_kept(run: Any) -> None:
    done = run(["sh", "-c", "seq 100000 >&2; exit 1"], LONG_S)
    assert (len(done.errors), done.reason) == (ERRORS_BYTES_MAX, "100000")


def test_a_child_that_keeps_the_pipes_open_is_not_waited_for(run: Any) -> None:
    theirs, ours = os.pipe()
    done = run(["sh", "-c", "exec 3<&0; cat <&3 & echo done"], LONG_S, stdin=theirs)
    os.close(theirs)
    os.close(ours)  # which ends the child
    assert (done.failure, done.text) == ("", "done\n")


def test_ctrl_c_ends_the_process_and_its_children(lifeline: Lifeline) -> None:
    def interrupt(_: bytes) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run_process(WITH_CHILD, LONG_S, watch=interrupt, pass_fds=[lifeline.theirs])
    assert lifeline.ends()


async def test_cancelling_ends_the_process_and_its_children(lifeline: Lifeline) -> None:
    ours, theirs = os.pipe()
    running = asyncio.create_task(run_process_async(WITH_CHILD, LONG_S, stderr=theirs, pass_fds=[lifeline.theirs]))
    process = psutil.Process(int(await asyncio.to_thread(os.read, ours, 100)))
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    os.close(ours)
    os.close(theirs)
    assert not process.is_running(), "it is no zombie either"
    assert lifeline.ends()


def test_time_without_a_processor_extends_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    now = iter(range(0, 10_000, 10))
    monkeypatch.setattr(short_process, "monotonic_s", lambda: next(now))
    monkeypatch.setattr(short_process, "LOOK_S", 0.001)
    monkeypatch.setattr(short_process, "cpu_wait_s", lambda _: 500)
    assert run_process(["sleep", "1000"], 100).is_late
    assert next(now) == 610


def test_settings_of_the_users_python_are_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONHOME", "/nowhere")
    assert not run_process([sys.executable, "-S", "-c", ""], LONG_S).failure
