"""The fork server with real forks: shared memory, deaths of parents and children, and its end."""

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path

import psutil
import pytest
import pytest_asyncio
from daemon_cluster import LATE_S
from test_training_process import JOB, bars, local

from agent.drivers.training.aggregation_process import WeightedUpdate
from agent.drivers.training.processes import TrainerProcess, Trainers
from agent.foundation.ids import JobId
from agent.logic.training.trainer_messages import AttemptFailed

pytestmark = pytest.mark.process
OTHER = replace(JOB, id=JobId("bars-00000002"))
LONG_S = 600.0


@pytest_asyncio.fixture
async def trainers(tmp_path: Path, forks: None) -> AsyncIterator[Trainers]:  # noqa: ARG001
    made = Trainers(jobs_dir=tmp_path / "jobs", kept_warm_s=LONG_S)
    yield made
    await made.close()


def named(trainers: Trainers, name: str, job: str = "") -> TrainerProcess | None:
    found = (process for process in trainers.processes() if (process.name, process.job) == (name, job))
    return next(found, None)


def the(trainers: Trainers, name: str, job: str = "") -> TrainerProcess:
    found = named(trainers, name, job)
    assert found is not None, trainers.processes()
    return found


def held_by(pid: int) -> list[str]:
    """Targets of the process's file descriptors."""
    return [str(path.readlink()) for path in Path(f"/proc/{pid}/fd").iterdir()]


def has_pytorch(pid: int) -> bool:
    return "libtorch" in Path(f"/proc/{pid}/maps").read_text()


async def until(is_so: Callable[[], bool]) -> None:
    async with asyncio.timeout(60):
        while not is_so():  # noqa: ASYNC110 - processes tell nobody
            await asyncio.sleep(0.01)


async def until_gone(pid: int) -> None:
    await until(lambda: not psutil.pid_exists(pid))


async def test_trainers_of_two_jobs_are_forked_by_one_process_and_see_nothing_of_each_other(
    trainers: Trainers, tmp_path: Path
) -> None:
    from agent.workers.training.trainer_process import NICENESS  # noqa: PLC0415 - imports PyTorch

    folder = bars(tmp_path / "data", 600, 1)
    for job in (JOB, OTHER):
        assert await trainers.warm(job, local(folder)) == 540
    nursery = the(trainers, "fork-server")
    assert psutil.Process(nursery.pid).ppid() == os.getpid()
    for job in (JOB, OTHER):
        one = psutil.Process(the(trainers, "trainer", job.id).pid)
        assert one.ppid() == nursery.pid
        assert os.getpgid(one.pid) == one.pid
        assert one.nice() >= NICENESS
        assert os.getsid(one.pid) == os.getsid(0), "its nice value counts beside inference"
        held = held_by(one.pid)
        sockets = [path for path in held if path.startswith("socket:")]
        assert len(sockets) == 1, "its own channel and nobody else's"
        logs = {path for path in held if path.endswith(".log")}
        assert logs == {str(tmp_path / "jobs" / job.id / "work.log")}


async def test_a_site_that_only_makes_means_never_loads_pytorch(tmp_path: Path) -> None:
    """The programs are really started here."""
    trainers, other = (Trainers(jobs_dir=tmp_path / name) for name in ("jobs", "other"))
    base = await other.initialise(JOB, local(bars(tmp_path / "data", 600, 1)))
    assert has_pytorch(the(other, "fork-server").pid)
    await trainers.aggregation.aggregate(JOB, 1, [WeightedUpdate(base, 1)], base=base)
    for name in ("fork-server", "aggregation"):
        assert not has_pytorch(the(trainers, name).pid)
    await trainers.close()
    await other.close()


async def test_a_nursery_that_is_killed_takes_its_trainers_along_and_the_next_attempt_has_another(
    trainers: Trainers, tmp_path: Path
) -> None:
    folder = bars(tmp_path / "data", 600, 1)
    base = await trainers.initialise(JOB, local(folder))
    first = (await trainers.train(JOB, local(folder), 1, base, 5)).update.read_bytes()
    nursery, trainer = the(trainers, "fork-server"), the(trainers, "trainer", JOB.id)
    os.kill(nursery.pid, signal.SIGKILL)
    await until_gone(trainer.pid)
    # Their ends are known only once the event loop has read their channels.
    await until(lambda: named(trainers, "trainer", JOB.id) is None)
    await until(lambda: named(trainers, "fork-server") is None)
    again = (await trainers.train(JOB, local(folder), 1, base, 5)).update.read_bytes()
    assert again == first
    assert the(trainers, "fork-server").pid != nursery.pid


async def test_a_trainer_that_is_killed_leaves_no_zombie_and_harms_no_other(trainers: Trainers, tmp_path: Path) -> None:
    folder = bars(tmp_path / "data", 600, 1)
    base = await trainers.initialise(JOB, local(folder))
    await trainers.warm(OTHER, local(folder))
    killed, other = (the(trainers, "trainer", job.id) for job in (JOB, OTHER))
    os.kill(killed.pid, signal.SIGKILL)
    await until(lambda: named(trainers, "trainer", JOB.id) is None)
    await trainers.train(JOB, local(folder), 1, base, 5)
    await until_gone(killed.pid)
    assert the(trainers, "trainer", OTHER.id) == other
    nursery = psutil.Process(the(trainers, "fork-server").pid)
    assert all(child.status() != psutil.STATUS_ZOMBIE for child in nursery.children())


async def test_whoever_no_longer_wants_a_trainer_that_is_just_being_forked_leaves_none_behind(
    trainers: Trainers, tmp_path: Path
) -> None:
    folder = bars(tmp_path / "data", 600, 1)
    await trainers.warm(OTHER, local(folder))
    nursery = psutil.Process(the(trainers, "fork-server").pid)
    before = {child.pid for child in nursery.children()}
    for wait_s in (0.0, 0.001, 0.003, 0.005, 0.01, 0.02):
        call = asyncio.create_task(trainers.warm(JOB, local(folder)))
        await asyncio.sleep(wait_s)
        call.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await call  # it may have been faster
        await trainers.release(JOB.id)
    await until(lambda: {child.pid for child in nursery.children()} == before)
    assert await trainers.warm(JOB, local(folder)) == 540, "and it can be had afterwards"


@pytest.mark.usefixtures("forks")
async def test_it_is_kept_a_while_after_the_last_job_and_comes_back_when_it_is_wanted(tmp_path: Path) -> None:
    folder = bars(tmp_path / "data", 600, 1)
    trainers = Trainers(jobs_dir=tmp_path / "jobs", kept_warm_s=0.2)
    for _ in range(2):
        await trainers.warm(JOB, local(folder))
        nursery = the(trainers, "fork-server")
        await asyncio.sleep(0.4)
        assert the(trainers, "fork-server") == nursery, "a job holds it"
        await trainers.release(JOB.id)
        await until_gone(nursery.pid)
        assert trainers.processes() == ()
    await trainers.close()


async def test_the_end_of_the_site_ends_them_all_and_a_later_call_says_so(trainers: Trainers, tmp_path: Path) -> None:
    folder = bars(tmp_path / "data", 600, 1)
    await trainers.warm(JOB, local(folder))
    pids = [process.pid for process in trainers.processes()]
    call = asyncio.create_task(trainers.warm(OTHER, local(folder)))
    await asyncio.sleep(0.01)
    await trainers.close()
    with pytest.raises(AttemptFailed):
        await call
    for pid in pids:
        await until_gone(pid)
    with pytest.raises(AttemptFailed, match="is stopping"):
        await trainers.warm(JOB, local(folder))


@pytest.mark.usefixtures("forks")
async def test_a_job_that_ends_while_the_next_ones_trainer_is_being_forked_takes_nothing_from_it(
    tmp_path: Path,
) -> None:
    """The rest would begin in between, and nothing put an end to it."""
    folder = bars(tmp_path / "data", 600, 1)
    for kept_s in (0.0, 0.2):
        for wait_s in (0.0, 0.001, 0.002, 0.004):
            trainers = Trainers(jobs_dir=tmp_path / f"jobs-{kept_s}-{wait_s}", kept_warm_s=kept_s)
            await trainers.warm(JOB, local(folder))
            call = asyncio.create_task(trainers.warm(OTHER, local(folder)))
            await asyncio.sleep(wait_s)
            await trainers.release(JOB.id)
            assert await call == 540
            trainer = the(trainers, "trainer", OTHER.id)
            await asyncio.sleep(kept_s + 0.1)
            assert the(trainers, "trainer", OTHER.id) == trainer
            await trainers.close()


async def test_a_nursery_that_nobody_got_a_worker_from_goes_too(tmp_path: Path) -> None:
    trainers = Trainers(jobs_dir=tmp_path / "jobs", kept_warm_s=0.1)
    call = asyncio.create_task(trainers.initialise(JOB))
    await until(lambda: named(trainers, "fork-server") is not None)
    pid = the(trainers, "fork-server").pid
    call.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await call
    await until_gone(pid)
    await trainers.close()


async def test_the_end_of_the_site_leaves_no_zombie_to_anybody(trainers: Trainers, tmp_path: Path) -> None:
    """Children of a nursery that is dead are left to process 1, which in a container may let none go."""
    folder = bars(tmp_path / "data", 600, 1)
    for job in (JOB, OTHER):
        await trainers.warm(job, local(folder))
    pids = [process.pid for process in trainers.processes()]
    await trainers.close()
    assert [pid for pid in pids if psutil.pid_exists(pid)] == []


async def test_nothing_that_is_stopped_holds_up_the_end_of_the_site(trainers: Trainers, tmp_path: Path) -> None:
    folder = bars(tmp_path / "data", 600, 1)
    base = await trainers.initialise(JOB, local(folder))
    pids = [process.pid for process in trainers.processes()]
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    call = asyncio.create_task(trainers.train(JOB, local(folder), 1, base, 5))
    await asyncio.sleep(0.05)
    async with asyncio.timeout(3.0 + LATE_S):
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
        await trainers.close()
    for pid in pids:
        await until_gone(pid)


async def test_without_handles_of_processes_it_works_too(
    trainers: Trainers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As on Linux before 5.3."""
    monkeypatch.setattr("agent.drivers.training.fork_server_client._open_pidfd", lambda _: None)
    folder = bars(tmp_path / "data", 600, 1)
    base = await trainers.initialise(JOB, local(folder))
    os.kill(the(trainers, "trainer", JOB.id).pid, signal.SIGSTOP)
    call = asyncio.create_task(trainers.train(JOB, local(folder), 1, base, 5))
    await asyncio.sleep(0.05)
    trainer = the(trainers, "trainer", JOB.id)
    os.kill(trainer.pid, signal.SIGKILL)
    with pytest.raises(AttemptFailed, match="killed by SIGKILL"):
        await call
    await until_gone(trainer.pid)
    await trainers.train(JOB, local(folder), 1, base, 5)
    trainer = the(trainers, "trainer", JOB.id)
    await trainers.release(JOB.id)
    await until_gone(trainer.pid)
