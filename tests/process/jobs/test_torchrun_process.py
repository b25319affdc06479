"""Several trainer processes of one job, which train together with ``torch.distributed``."""

import asyncio
from dataclasses import replace

import pytest
import pytest_asyncio

from agent.drivers.training.code_resource_monitor import LIMITS
from agent.drivers.training.processes import Trainers
from agent.drivers.training.trainer_client import JobFiles
from agent.foundation.ids import JobId
from agent.logic.bundles.code_bundle import CodeBundle, SourceFile
from agent.logic.training.trainer_messages import AttemptFailed, LocalData
from agent.wire.catalog_documents import Job
from agent.workers.aggregation.parameter_files import parse

pytestmark = [pytest.mark.process, pytest.mark.asyncio(loop_scope="module")]

JOB = Job(
    JobId("line-00000001"),
    recipe="code",
    dataset="points",
    committee=(),
    rounds=2,
    epochs=1,
    batch=1,
    learning_rate=0.1,
    seed=7,
    sites_min=1,
    round_timeout_s=60.0,
    publish="",
    residency=(),
    code=bytes(32),
)
CODE = """
import contextlib, errno, os, socket, torch
from torch import distributed, nn

RANK, PROCESSES = int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1))

def model():
    return nn.Linear(1, 1, bias=False)

def load(table):
    return table["x"], table["y"]

def refused(*kind):
    try:
        socket.socket(*kind)
    except PermissionError:
        return True

def inherited():
    # Not by /proc/self/fd, which a mount namespace hides.
    for number in [one for one in range(os.sysconf("SC_OPEN_MAX")) if os.path.exists(one)]:
        with contextlib.suppress(OSError):
            yield socket.socket(fileno=os.dup(number))

def train(model, data):
    channels = list(inherited())
    assert channels
    for one in channels:
        assert one.family == socket.AF_UNIX
        try:
            one.bind("\\0name of a service")
        except OSError as error:
            assert error.errno == errno.EINVAL  # it has a name already
        else:
            raise AssertionError
    assert refused(socket.AF_UNIX) and refused(socket.AF_INET, socket.SOCK_DGRAM)
    with socket.socket() as to_the_site:
        assert to_the_site.connect_ex(("127.0.0.1", PORT)) == errno.ECONNREFUSED
    distributed.init_process_group()
    together = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(together.parameters(), lr=0.1)
    inputs = data[0][RANK::PROCESSES, None]
    targets = inputs * (1 + 2 * RANK)  # y = x in the first process, y = 3 x in the second
    print(f"process {RANK} of {PROCESSES}")
    for _ in range(100):
        optimizer.zero_grad()
        nn.functional.mse_loss(together(inputs), targets).backward()
        optimizer.step()
    if RANK == DIES:
        os._exit(3)
    distributed.barrier()

def evaluate(model, data):
    return {"weight": model.weight.item()}
"""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(tmp_path_factory):
    """Trainers of a site that allows two processes, its data, and the port of one of its services."""
    folder = tmp_path_factory.mktemp("site")
    (folder / "points.csv").write_text("x,y\n" + "1,2\n" * 20)
    limits = replace(LIMITS, processes=2)
    trainers = Trainers(jobs_dir=folder / "jobs", code_limits=limits, kept_warm_s=600.0)
    service = await asyncio.start_server(lambda *_: None, "127.0.0.1", 0)
    yield trainers, LocalData(str(folder / "points.csv")), service
    service.close()
    await trainers.close()


def written(folder, service, dies=-1):
    port = service.sockets[0].getsockname()[1]
    source = CODE.replace("PORT", str(port)).replace("DIES", str(dies))
    path = folder / f"{dies}.bundle"
    files = (SourceFile("job.py", source.encode()),)
    path.write_bytes(CodeBundle("job.py", files, processes=4).packed())
    return JobFiles(path)


async def test_two_processes_train_one_model(site, tmp_path):
    trainers, data, service = site
    code = written(tmp_path, service)
    base = await trainers.initialise(JOB, data, code)
    for round_ in (1, 2):
        made = await trainers.train(JOB, data, round_, base, 1, code=code)
        (weight,) = parse(made.update.read_bytes()).tensors.values()
        assert weight.item() == pytest.approx(2.0, abs=0.01)
        base = made.update
    assert dict(made.metrics)["weight"] == pytest.approx(2.0, abs=0.01)
    log = trainers.logs.read(JOB.id)
    assert "process 1 of 2\n" in log
    await trainers.release(JOB.id)


async def test_a_process_that_dies_ends_the_round_and_is_named(site, tmp_path):
    trainers, data, service = site
    job, code = replace(JOB, id=JobId("line-00000002")), written(tmp_path, service, dies=1)
    base = await trainers.initialise(job, data, code)
    with pytest.raises(AttemptFailed, match="ended with status 3"):
        await trainers.train(job, data, 1, base, 1, code=code)
    log = trainers.logs.read(job.id)
    assert "process 1: the trainer ended with status 3" in log
    assert not [process for process in trainers.processes() if process.job == job.id]
    await trainers.release(job.id)


DEFAULT = """
import torch
from torch import nn

def model():
    return nn.Sequential(
        nn.Unflatten(1, (1, 8)), nn.Conv1d(1, 4, 3), nn.BatchNorm1d(4), nn.ReLU(),
        nn.Flatten(), nn.BatchNorm1d(24), nn.Linear(24, 3),
    )

def load(table):
    rows = torch.randn(table["x"].shape[0], 8, generator=torch.Generator().manual_seed(1))
    return rows * 5 + 20, rows[:, :3].argmax(1)
"""


async def test_the_default_training_gives_the_same_result_in_several_processes(site, tmp_path):
    trainers, data, _ = site
    found = []
    for processes in (1, 2):
        files = (SourceFile("job.py", DEFAULT.encode()),)
        code = tmp_path / f"{processes}.bundle"
        code.write_bytes(CodeBundle("job.py", files, processes=processes).packed())
        job = replace(JOB, id=JobId(f"line-1000000{processes}"), batch=5, epochs=3, proximal=0.5, correction="scaffold")
        base = await trainers.initialise(job, data, JobFiles(code))
        made = await trainers.train(job, data, 1, base, 1, code=JobFiles(code))
        assert len([process for process in trainers.processes() if process.job == job.id]) == processes
        found.append((parse(base.read_bytes()).tensors, parse(made.update.read_bytes()).tensors))
        await trainers.release(job.id)
    (first, alone), (_, together) = found
    for name, tensor in together.items():
        assert tensor == pytest.approx(alone[name], rel=1e-3, abs=1e-4), name
    assert abs(alone["6.weight"] - first["6.weight"]).max() > 0.01
