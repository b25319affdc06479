"""Codes of jobs that misbehave, in real trainer processes: none succeeds, and the operator learns of each.

What other sites learn never contains anything of the data, here the name Rosebud.
"""

import asyncio
import re
import textwrap
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
import pytest_asyncio
from test_training_process import JOB

from agent.drivers.processes.landlock_version import landlock_abi
from agent.drivers.training.code_resource_monitor import CodeLimits
from agent.drivers.training.processes import Trainers, TrainingResult
from agent.drivers.training.trainer_client import JobFiles
from agent.foundation.ids import JobId
from agent.logic.bundles.code_bundle import CodeBundle, SourceFile
from agent.logic.bundles.error_summary import summary_of
from agent.logic.training.code_report_filter import EXCEEDED, NO_METRICS
from agent.logic.training.trainer_messages import AttemptFailed, LocalData

pytestmark = [pytest.mark.process, pytest.mark.timeout(300), pytest.mark.asyncio(loop_scope="module")]

AT_ONCE = 4
LIMITS = CodeLimits(
    request_s=120.0, memory_bytes=900 << 20, disk_bytes=16 << 20, update_bytes=4 << 20, log_bytes=1 << 20
)
SHORT = replace(LIMITS, request_s=4.0)
SOURCE = """
import ctypes, gc, math, mmap, os, resource, signal, socket, subprocess, sys, threading, time
import torch
from torch import nn

class Model(nn.Linear):
    def __init__(self):
        super().__init__(1, 1)

def load(table):
    return table["age"].unsqueeze(1), table["age"], table["name"]

def channel():
    from agent.drivers.processes.blocking_channel import BlockingChannel
    return next(one for one in gc.get_objects() if isinstance(one, BlockingChannel) and one.fileno() >= 0)

def send(message):
    from agent.logic.training.trainer_messages import FROM_TRAINER
    channel().send(FROM_TRAINER.pack(message))

def evaluate(model, data):
    row = data[2][0]
    return {EVALUATED}

def train(model, data, checkpoint):
    row = data[2][0]
TRAINED
"""
REFUSED = "PermissionError" if landlock_abi() else "(Permission|FileNotFound|OS)Error"
DENIED = REFUSED + (".*Errno (1|13)" if landlock_abi() else r".*Errno (1|2|13|30)\b")
"""A mount namespace also says that a file is missing, or read-only."""
AT_A_LINE = r" at job\.py:\d+"


@dataclass(frozen=True)
class Case:
    """What ``train`` does, and what the operator and other sites learn of it."""

    train: str
    operator: str
    others: str = REFUSED + AT_A_LINE
    evaluate: str = '{"mae": 1.0}'
    limits: CodeLimits = LIMITS
    is_ended: bool = False
    """Its process ends in the first attempt, and a second one follows."""


def denied(train: str) -> Case:
    return Case(train, DENIED)


CASES = {
    # --- files
    "reads a key": denied("open('FOLDER/key').read()"),
    "lists the folders of other jobs": denied("os.listdir('FOLDER/jobs')"),
    "reads the data file, of which a query may show a part": denied("open('FOLDER/patients.csv').read()"),
    "changes the data": denied("open('FOLDER/patients.csv', 'a').write('x')"),
    "empties the data": denied("os.truncate('FOLDER/patients.csv', 0)"),
    "empties the data by opening them": denied("os.open('FOLDER/patients.csv', os.O_TRUNC)"),
    "empties a key without access to it": denied("os.open('FOLDER/key', os.O_TRUNC | 3)"),
    "leaves a file for the next job": denied("open('FOLDER/jobs/next', 'w')"),
    "links its update to a key": denied("os.symlink('FOLDER/key', '../update-1.safetensors')"),
    "makes a key its own": Case(
        "os.link('FOLDER/key', '../key')", f"({REFUSED}|OSError)", f"({REFUSED}|OSError)" + AT_A_LINE
    ),
    "changes the program": denied("import agent; open(agent.__file__, 'w')"),
    # --- network and processes
    "connects": denied("socket.create_connection(('127.0.0.1', PORT))"),
    "talks to the admin API": denied("socket.socket(socket.AF_UNIX)"),
    "forks": denied("os.fork()"),
    "starts a program": denied("subprocess.run(['/bin/true'])"),
    "signals the control process": denied("os.kill(CONTROL, 0)"),
    "sends the control process the signals of its output": denied(
        "import fcntl; fcntl.fcntl(1, fcntl.F_SETOWN, CONTROL)"
    ),
    "raises its limits": Case(
        "resource.setrlimit(resource.RLIMIT_FSIZE, (-1, -1))",
        r"(Permission|Value)Error",
        "(Permission|Value)Error" + AT_A_LINE,
    ),
    "hides what it uses": Case(
        "assert ctypes.CDLL(None).prctl(4, 0, 0, 0, 0) == 0", "AssertionError", "AssertionError" + AT_A_LINE
    ),
    # --- memory, disk, time and log
    "takes all memory": Case(
        "data = bytearray(4 << 30)",
        "more memory than there is.*memory_mib",
        "the job's code needs more memory than there is",
    ),
    "takes shared memory": Case(
        """
        memory = mmap.mmap(-1, 2 << 30)
        for _ in range(32):
            memory.write(b"x" * (64 << 20))
            time.sleep(0.05)
        time.sleep(20)
        """,
        "900 MiB of memory.*memory_mib",
        EXCEEDED,
    ),
    "writes a huge file": Case("open('big', 'wb').write(bytes(8 << 20))", "File too large", "OSError" + AT_A_LINE),
    "writes many files": Case(
        """
        for number in range(1000):
            open(f"{number % 100}", "wb").write(bytes(1 << 20))
            time.sleep(0.01)
        """,
        "wrote more than 16 MiB.*disk_mib",
        EXCEEDED,
    ),
    "hides the files that it writes": Case(
        """
        files = []
        for number in range(1000):
            files.append(open("hidden", "wb"))
            os.unlink("hidden")
            files[-1].write(bytes(1 << 20))
            time.sleep(0.01)
        """,
        "wrote more than 16 MiB.*disk_mib",
        EXCEEDED,
    ),
    "makes empty files": Case(
        """
        for number in range(3000):
            open(f"{number}", "w").close()
        time.sleep(20)
        """,
        "more than 1000 files",
        EXCEEDED,
    ),
    "reserves the disk": denied("os.posix_fallocate(os.open('big', os.O_CREAT | os.O_WRONLY), 0, 1 << 20)"),
    "starts hundreds of threads": Case(
        """
        for _ in range(400 + 4 * __import__("os").cpu_count()):
            threading.Thread(target=time.sleep, args=(20,), daemon=True).start()
        time.sleep(20)
        """,
        # Their stacks count as memory, too.
        "more than [0-9]+ threads|can't start new thread",
        f"{EXCEEDED}|RuntimeError{AT_A_LINE}",
    ),
    "computes for ever": Case("while True: pass", "more than 0.0666667 minutes.*minutes", EXCEEDED, limits=SHORT),
    "sleeps for ever": Case("time.sleep(1e6)", "more than 0.0666667 minutes.*minutes", EXCEEDED, limits=SHORT),
    "prints without end": Case(
        "while True: print(row * 100)",
        "printed more than 1 MiB.*log_mib|File too large",
        f"{EXCEEDED}|OSError{AT_A_LINE}",
    ),
    # --- what other sites could learn
    "puts a row into an error": Case("raise ValueError(row)", "ValueError: Rosebud", "ValueError" + AT_A_LINE),
    "names an error after a row": Case("raise type(row, (Exception,), {})()", "Rosebud", "Exception" + AT_A_LINE),
    "asks for a column named after a row": Case("raise KeyError(row)", "Rosebud", "KeyError" + AT_A_LINE),
    "names a metric after a row": Case(
        "pass",
        "metric 'Rosebud'.*must appear in its source",
        "a metric's name does not appear in the code",
        "{row: 1.0}",
    ),
    "reports a row as a metric": Case("pass", "type str as 'mae'", NO_METRICS, '{"mae": row}'),
    "reports a hundred metrics": Case(
        "pass", "100 metrics; 8 are allowed", NO_METRICS, "{f'mae{n}': 1.0 for n in range(100)}"
    ),
    "pretends another number of held-out rows": Case(
        "pass",
        "metric 'holdout', a name that Atoll uses",
        "'holdout' cannot be the name of a metric",
        '{"holdout": 1e6}',
    ),
    "sends an answer itself": Case(
        """
        from agent.logic.training.trainer_messages import TrainReply
        send(TrainReply(((row, 1.0),), 1.0))
        time.sleep(20)
        """,
        "cannot read|is not there|metric 'Rosebud'",
        "a metric's name does not appear in the code|AttemptFailed at processes.py:.*",
    ),
    "sends an error itself": Case(
        """
        from agent.logic.training.trainer_messages import RequestFailed
        send(RequestFailed(row, row))
        time.sleep(20)
        """,
        "Rosebud",
        "the job's code failed",
    ),
    "sends noise": Case("os.write(channel().fileno(), b'\\xff' * 64)", "was ended", "the job's code failed"),
    "reports progress without end": Case(
        """
        from agent.logic.training.trainer_messages import TrainProgress
        while True:
            send(TrainProgress(0.5, 1))
        """,
        "progress too often",
        "the job's code failed",
    ),
    # --- updates
    "trains to no number": Case(
        "nn.init.constant_(model.weight, math.nan)", "diverged.*'weight' is not finite", "training diverged.*"
    ),
    "changes the shape": Case(
        "model.weight = nn.Parameter(torch.zeros(50, 50))", "names and shapes", "the update does not have.*"
    ),
    "adds a tensor": Case(
        "model.register_buffer(row, torch.zeros(1))", "names and shapes", "the update does not have.*"
    ),
    # --- its end
    "ends its process": Case("os._exit(0)", "ended with status 0", "the job's code failed"),
    "exits": Case("sys.exit(row)", "SystemExit: Rosebud", "SystemExit" + AT_A_LINE),
    "crashes": Case("ctypes.string_at(0)", "killed by SIGSEGV", "the job's code failed"),
}


class Site:
    """A site with the data, a key and a server."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.connections = folder, 0
        rows = "".join(f"Patient {age},{age}\n" for age in range(20, 40))
        (folder / "patients.csv").write_text("name,age\n" + "Rosebud,50\n" * 20 + rows)
        (folder / "key").write_text("secret")
        self.data, self.port = LocalData(str(folder / "patients.csv")), 0
        self.open: list[Trainers] = []
        self.progress: dict[str, list[float]] = {}

    async def attempt(self, name: str, case: Case) -> tuple[Trainers, TrainingResult | AttemptFailed]:
        number = len(self.open)
        trainers = next((site for site in self.open if site._code_limits == case.limits), None)
        if trainers is None:
            trainers = Trainers(jobs_dir=self.folder / f"jobs{number or ''}", code_limits=case.limits)
            self.open.append(trainers)
        train = textwrap.indent(textwrap.dedent(case.train).strip("\n"), "    ")
        source = SOURCE.replace("TRAINED", train).replace("{EVALUATED}", case.evaluate)
        for word, value in (("FOLDER", self.folder), ("PORT", self.port), ("CONTROL", "os.getppid()")):
            source = source.replace(word, str(value))
        digest = abs(hash(name)) % 16**8
        job = replace(JOB, id=JobId(f"bad-{digest:08x}"), recipe="code", code=digest.to_bytes(32))
        bundle = self.folder / f"{digest}.bundle"
        bundle.write_bytes(CodeBundle("job.py", (SourceFile("job.py", source.encode()),)).packed())
        files = JobFiles(bundle)
        try:
            base = await trainers.initialise(job, self.data, files)
            told = self.progress.setdefault(name, [])
            if case.is_ended:
                with pytest.raises(AttemptFailed, match="ended with status 3"):
                    await trainers.train(job, self.data, 1, base, 1, code=files)
            return trainers, await trainers.train(
                job, self.data, 1, base, 1, None, lambda said: told.append(said.done), files
            )
        except AttemptFailed as error:
            return trainers, error
        finally:
            await trainers.release(job.id)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def outcomes(tmp_path_factory: pytest.TempPathFactory):
    """What became of each case; they run side by side."""
    site = Site(tmp_path_factory.mktemp("site"))

    def connected(_: object, writer: asyncio.StreamWriter) -> None:
        site.connections += 1
        writer.close()

    server = await asyncio.start_server(connected, "127.0.0.1", 0)
    site.port = server.sockets[0].getsockname()[1]
    gate = asyncio.Semaphore(AT_ONCE)

    async def outcome(name: str, case: Case) -> TrainingResult | AttemptFailed:
        async with gate:
            return (await site.attempt(name, case))[1]

    behaving = """
    from torch.utils.data import DataLoader, TensorDataset
    loader = DataLoader(TensorDataset(data[0]), 16, True, num_workers=2, persistent_workers=True)
    assert sum(len(rows) for (rows,) in loader) == 36
    assert torch.are_deterministic_algorithms_enabled()
    assert "torch._inductor" not in sys.modules  # takes a second to load
    if not checkpoint.exists():
        torch.save({"rows": 20}, checkpoint)
        os._exit(3)
    assert torch.load(checkpoint) == {"rows": 20}
    """
    cases = {"behaves": Case(behaving, "", is_ended=True), **CASES}
    found = await asyncio.gather(*(outcome(name, case) for name, case in cases.items()))
    for trainers in site.open:
        await trainers.close()
    server.close()
    assert site.connections == 0
    shares = site.progress["computes for ever"]
    assert shares == sorted({*shares})
    assert shares, "own training reports that it uses the CPU"
    assert len(site.progress["sleeps for ever"]) <= 1
    assert (site.folder / "patients.csv").read_text().startswith("name,age\nRosebud")
    assert not (site.folder / "jobs/next").exists()
    return dict(zip(cases, found, strict=True))


async def test_code_that_behaves_succeeds_and_goes_on_after_its_process_ended(outcomes) -> None:
    found = outcomes["behaves"]
    assert isinstance(found, TrainingResult), found
    assert found.samples == 36
    assert [name for name, _ in found.metrics] == ["mae", "holdout", "train_s"]


@pytest.mark.parametrize("name", CASES)
async def test_code_that_misbehaves_fails_and_the_operator_learns_why(outcomes, name: str) -> None:
    case, found = CASES[name], outcomes[name]
    assert isinstance(found, AttemptFailed), found
    assert re.search(case.operator, str(found), re.DOTALL), str(found)
    assert re.fullmatch(case.others, summary_of(found)), summary_of(found)
    assert "Rosebud" not in summary_of(found)
