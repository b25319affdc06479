"""Three sites, one of which hands its rounds to a rack under Debian's Slurm or torchrun.

The reference is the same job at the same sites, with as many processes on the agent's machine.
"""

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import aiohttp
import numpy as np
import pytest
from chromium import Chromium
from daemon_cluster import ROOT, Daemon, make_cluster, running, scratch, start_together, wait_for
from namespaces import MUST_RUN, why_not
from rack import ADDRESSES, NODES, Rack, pretended_rack
from safetensors.numpy import load_file
from wheel_files import make_wheel

from agent.config.layers import read_own
from agent.features.launcher.cli.doctor import launcher_finding
from tests import without_landlock
from tests.unit.workers.tiny_bases import tiny_base

pytestmark = [
    pytest.mark.process,
    pytest.mark.root,
    pytest.mark.timeout(900),
    pytest.mark.skipif(bool(why_not()) and not MUST_RUN, reason=why_not()),
]

SRUN = ("--nodes=1-2", "--ntasks={processes}", "--ntasks-per-node=1", "--kill-on-bad-exit")
SERVER = (ADDRESSES["login"], 8099)
MODEL = """
import os, socket, time
from pathlib import Path
from unittest import mock
import torch
from torch import distributed, nn

def model():
    return nn.Sequential(nn.Linear(4, 16), nn.ReLU(), nn.Linear(16, 2))

def load(table):
    return torch.stack([table[name] for name in "abcd"], 1), table["y"].long()
"""
TELL = """
def tell(name, action):
    try:
        action()
        print(name, "works on", os.uname().nodename)
    except Exception as error:
        print(name, "fails on", os.uname().nodename, type(error).__name__)
"""
OWN_LOOP = f"""{MODEL}{TELL}
def sharded(inputs):
    from torch.distributed.fsdp import fully_shard
    fully_shard(model())(inputs).sum().backward()
    with mock.patch("torch.cuda.is_available", lambda: True):  # PyTorch then makes another group
        mesh = distributed.init_device_mesh("cpu", (2,))
    fully_shard(model(), mesh=mesh)(inputs).sum().backward()

def as_nccl():
    Path("/dev/shm", f"nccl-test-{{os.getpid()}}").touch(), Path("/dev/shm", f"nccl-test-{{os.getpid()}}").unlink()
    socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM).bind("")

def train(net, data, round, checkpoint, held_in=0, fails=False, bytes_wanted=0):
    rank, count = int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1))
    inputs, targets = (one[rank::count] for one in data)
    if count > 1:
        distributed.init_process_group("gloo")
        net = nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
    if os.uname().nodename in {NODES}:
        torch.empty(bytes_wanted, dtype=torch.uint8)
        if fails and rank == 1:
            raise KeyError(float(inputs[0, 0]))
        if round == held_in and rank == 0:
            if checkpoint.exists():
                tell("checkpoint", int)
            checkpoint.touch()
        if round == held_in:
            (Path.home() / f"held-{{rank}}").touch()
        while round == held_in and rank == 1 and not (Path.home() / "go-on").exists():  # rank 0 waits in gloo
            time.sleep(0.05)
    for _ in range(5):
        optimizer.zero_grad()
        nn.functional.cross_entropy(net(inputs), targets).backward()
        optimizer.step()
    if os.uname().nodename in {NODES} and round == 1:
        tell("connect", lambda: socket.create_connection({SERVER}, 30).close())
        tell("other file", lambda: open("/etc/passwd").close())
        tell("Unix stream", lambda: socket.socket(socket.AF_UNIX))
        tell("fully_shard", lambda: sharded(inputs))
        tell("new_group", lambda: distributed.new_group([0]))
        tell("NCCL's calls", as_nccl)
"""
WITH_MOMENTS = f"""{MODEL}
def train(net, data, run):
    together = run.keep("ddp", lambda: nn.parallel.DistributedDataParallel(net) if run.processes > 1 else net)
    optimizer = run.keep("optimizer", lambda: torch.optim.Adam(net.parameters(), lr=0.01))
    for inputs, targets in run.batches(data):
        nn.functional.cross_entropy(together(inputs), targets).backward()
        optimizer.step()
        optimizer.zero_grad()
"""
WITH_BASE = f"""
import os, socket
import brought, torch, transformers

def model():
    return transformers.AutoModelForSequenceClassification.from_pretrained("base")

def load(table):
    return torch.stack([table["a"] > 0, table["b"] > 0], 1).long() + 5, table["y"].long()

def evaluate(net, data):
    return {{"logits": net(data[0]).logits, "targets": data[1]}}
{TELL}
def train(net, data):
    net(data[0], labels=data[1]).loss.backward()
    torch.optim.SGD(net.parameters(), lr=0.1).step()
    if os.uname().nodename in {NODES}:
        tell(f"answer {{brought.ANSWER}}", int)
        tell("connect", lambda: socket.create_connection({SERVER}, 30).close())
        tell("other file", lambda: open("/etc/passwd").close())
"""


@pytest.fixture(scope="module")
def rack() -> Iterator[Rack]:
    with scratch() as folder, pretended_rack(folder) as found:
        found.start_slurm()
        found.start("login", sys.executable, "-m", "http.server", "-d", found.folder / "login", "-b", *SERVER)
        reach = [sys.executable, "-c", f"import socket; socket.create_connection({SERVER}, 30)"]
        wait_for(lambda: subprocess.run(found.on("n1", *reach), check=False).returncode == 0, 30, "the server listens")
        yield found


@pytest.fixture(scope="module")
def sites() -> Iterator[list[Daemon]]:
    random = np.random.default_rng(0)
    with scratch() as folder:
        every = [Daemon(folder, name) for name in ("hub", "shop", "core")]
        make_cluster(every)
        for site in every:
            rows = random.normal(size=(200, 4))
            table = np.c_[rows, rows[:, 0] > rows[:, 1]]
            np.savetxt(site.folder / "rows.csv", table, "%.4f", ",", header="a,b,c,d,y", comments="")
            site.configure(dataset(site))
        every[2].configure(f"{dataset(every[2])}[training.code]\nprocesses = 2")
        with running(*every):
            start_together(*every)
            yield every


def dataset(site: Daemon, code: str = "signers") -> str:
    return f'[datasets.data]\npath = "{site.folder}/rows.csv"\ncode = "{code}"\n'


def use(sites: list[Daemon], settings: str, code: str = "signers") -> None:
    """Restart the third site, unless it has these settings."""
    core, before = sites[2], sites[2].config.read_text()
    core.configure(dataset(core, code) + settings)
    if core.config.read_text() != before or core.process is None:
        if core.process is not None:
            core.stop()
        core.start().wait_ready()
        wait_for(lambda: all(len(site.alive()) == len(sites) for site in sites), 60, "the sites meet", sites)


def submit(hub: Daemon, source: str = OWN_LOOP, more: str = "", rounds: int = 2, processes: int = 32) -> str:
    (hub.folder / "job.py").write_text(source)
    keys = f"rounds = {rounds}\nprocesses = {processes}\nseed = 1\nsites_min = 3\n{more}\n[privacy]\nsecure_sum = true"
    (hub.folder / "job.toml").write_text(f'name = "job"\ncode = "job.py"\ndataset = "data"\n{keys}')
    return hub.json("job", "submit", str(hub.folder / "job.toml"))["id"]


def ended(sites: list[Daemon], job: str) -> dict:
    wait_for(lambda: sites[0].listed_job(job)["state"] in ("finished", "failed"), 250, "the job ends", sites)
    return sites[0].get(f"/1/jobs/{job}")


def result(sites: list[Daemon], job: str) -> bytes:
    found = ended(sites, job)
    assert found["state"] == "finished", f"{found['reason']}\n{log_of(sites[2], job)}"
    sites[0].cli("job", "result", job, "--out", str(sites[0].folder / job))
    tensors = load_file(sites[0].folder / job / "final.safetensors")
    return b"".join(tensors[name].tobytes() for name in sorted(tensors))


def log_of(site: Daemon, job: str) -> str:
    return site.get(f"/1/jobs/{job}/log")["log"]


def checks(site: Daemon, job: str) -> set[tuple[str, str, str]]:
    return set(re.findall(r"^(.+) (works|fails) on (n\d)", log_of(site, job), re.MULTILINE))


def held(rack: Rack, sites: list[Daemon], but: Path | None = None) -> Path:
    """The work folder of an attempt in which the ranks wait for the test."""

    def found() -> list[Path]:
        return [
            path.parent
            for path in rack.shared.glob("*/work/held-0")
            if path.with_name("held-1").exists() and path.parent != but
        ]

    return wait_for(found, 120, "both ranks train", sites)[0]


def wait_until_empty(rack: Rack) -> None:
    wait_for(lambda: not rack.slurm("squeue", "-h") and not [*rack.shared.iterdir()], 30, "the rack holds nothing")
    # Slurm does not wait for a trainer that is killed with its parent, and at its low priority that takes a while.
    wait_for(lambda: not any(map(rack.trainers_on, NODES)), 10, "the trainers have ended")


def state_of_core(site: Daemon, job: str) -> str:
    return next(
        participant["state"]
        for participant in site.json("job", "show", job)["participants"]
        if participant["name"] == "core"
    )


def launcher_check(site: Daemon) -> dict:
    found = json.loads(site.cli("doctor", "--json", ok=False, is_fresh=True).stdout)["checks"]
    return next(finding for finding in found if finding["check"] == "launcher")


@pytest.fixture(scope="module")
def reference(sites: list[Daemon]) -> bytes:
    use(sites, "[training.code]\nprocesses = 2")
    return result(sites, submit(sites[0]))


def test_slurm_gives_the_result_of_local_processes_also_after_a_queue_and_a_killed_rank(
    sites: list[Daemon], rack: Rack, reference: bytes
) -> None:
    use(sites, rack.settings(rack.srun(*SRUN)))
    rack.slurm("scontrol", "update", "PartitionName=train", "State=DOWN")
    job = submit(sites[0], more="arguments = { held_in = 2 }")
    for site in sites:
        wait_for(lambda site=site: state_of_core(site, job) == "queued", 120, f"{site.name} shows the queue", sites)
    rack.slurm("scontrol", "update", "PartitionName=train", "State=UP")
    first = held(rack, sites)
    wait_for(lambda: state_of_core(sites[0], job) == "training", 30, "the queue is over", sites)
    (victim,) = rack.trainers_on("n2")
    victim.kill()
    (held(rack, sites, but=first) / "go-on").touch()
    assert result(sites, job) == reference
    refused = ("connect", "other file", "Unix stream", "new_group", "NCCL's calls")
    wanted = {(name, "fails" if name in refused else "works") for name in (*refused, "fully_shard")}
    wanted_at = {(*row, node) for row in wanted for node in NODES}
    assert checks(sites[2], job) == wanted_at | {("checkpoint", "works", "n1")}
    wait_until_empty(rack)


def test_the_optimizer_goes_on_from_round_to_round_as_with_local_processes(sites: list[Daemon], rack: Rack) -> None:
    results = []
    for settings in ("[training.code]\nprocesses = 2", rack.settings(rack.srun(*SRUN))):
        use(sites, settings)
        results.append(result(sites, submit(sites[0], WITH_MOMENTS)))
    assert results[0] == results[1]


def test_the_rack_holds_nothing_after_the_agent_s_death_and_after_a_cancellation(
    sites: list[Daemon], rack: Rack
) -> None:
    use(sites, rack.settings(rack.srun(*SRUN)))
    job = submit(sites[0], more="arguments = { held_in = 1 }")
    held(rack, sites)
    sites[2].kill()
    wait_until_empty(rack)
    use(sites, rack.settings(rack.srun(*SRUN)))
    held(rack, sites)
    sites[0].cli("job", "cancel", job)
    wait_until_empty(rack)


def test_the_doctor_tries_the_launcher_and_names_a_host_without_the_data(sites: list[Daemon], rack: Rack) -> None:
    use(sites, rack.settings(rack.srun(*SRUN)))
    found = launcher_check(core := sites[2])
    assert found["ok"], found
    assert "2 ranks have started and connected on n1, n2" in found["evidence"]
    hide = f'[ $(hostname) = n1 ] || mount -t tmpfs none {core.folder}; exec "$@"'
    core.configure(dataset(core) + rack.settings(rack.srun(*SRUN, "unshare", "--mount", "sh", "-c", hide, "-")))
    finding = launcher_finding(read_own(core.config).settings)
    assert (finding.ok, finding.evidence) == (False, f"{core.folder}/rows.csv cannot be read on n2")
    wait_until_empty(rack)


@pytest.mark.prove
def test_the_doctor_names_other_versions_hosts_without_a_sandbox_and_a_wrong_command(
    sites: list[Daemon], rack: Rack, tmp_path: Path
) -> None:
    core = sites[2]

    def evidence(*command: str) -> str:
        core.configure(dataset(core) + rack.settings([*command]))
        found = launcher_check(core)
        assert not found["ok"], found
        return found["evidence"]

    shutil.copytree(ROOT / "agent", tmp_path / "agent")
    with (tmp_path / "agent/__init__.py").open("a") as file:
        file.write('__version__ = "9.9"\n')
    other = f'[ $(hostname) = n1 ] || export PYTHONPATH={tmp_path}; exec "$@"'
    assert re.fullmatch(r"Atoll 9.9 instead of \S+ is on n2", evidence(*rack.srun(*SRUN, "sh", "-c", other, "-")))
    refuse = "strace -f -o /dev/null --seccomp-bpf -e trace=landlock_restrict_self -e inject=all:error=EPERM"
    unconfined = f'[ $(hostname) = n1 ] || exec {refuse} "$@"; exec "$@"'
    assert "the sandbox is incomplete on n2" in evidence(*rack.srun(*SRUN, "sh", "-c", unconfined, "-"))
    assert "nvalid partition" in evidence(*rack.srun(*SRUN, "--partition=none"))
    assert "cannot run no-such-engine" in evidence("no-such-engine", "{processes}")
    assert "must give each rank its number" in evidence("env", "N={processes}")
    wait_until_empty(rack)


@pytest.mark.prove
def test_an_error_of_the_code_reaches_its_author_without_the_cell(sites: list[Daemon], rack: Rack) -> None:
    use(sites, rack.settings(rack.srun(*SRUN)))
    job = submit(sites[0], more="arguments = { fails = true }")
    assert re.search(r"\(KeyError at job.py:\d+\)", ended(sites, job)["reason"])
    assert re.search(r"rank 1 on n2: .*KeyError", log_of(sites[2], job))
    wait_until_empty(rack)


@pytest.mark.prove
def test_the_author_learns_that_a_rank_lacks_memory(sites: list[Daemon], rack: Rack) -> None:
    use(sites, rack.settings(rack.srun(*SRUN)))
    job = submit(sites[0], more=f"arguments = {{ bytes_wanted = {1 << 50} }}")
    assert "needs more memory than there is" in ended(sites, job)["reason"]
    assert "ask the engine for more" in log_of(sites[2], job)
    wait_until_empty(rack)


@pytest.mark.prove
def test_data_that_the_agent_s_machine_cannot_hold_is_refused_before_the_queue(sites: list[Daemon], rack: Rack) -> None:
    use(sites, f"[training.code]\nmemory_mib = 512\n{rack.settings(rack.srun(*SRUN, '--hold'))}")
    job = submit(sites[0], MODEL.replace("def load(table):", "def load(table):\n    torch.ones(1 << 28)"))
    wait_for(lambda: "the agent's machine must hold" in log_of(sites[2], job), 120, "the log says why", sites)
    assert not rack.slurm("squeue", "-h")
    sites[0].cli("job", "cancel", job, ok=False)


@pytest.mark.prove
def test_four_ranks_give_the_result_of_one_process_up_to_rounding(sites: list[Daemon], rack: Rack) -> None:
    results = []
    for settings in ("[training.code]\nprocesses = 1", rack.settings(rack.srun(*SRUN[1::2]), "processes = 4")):
        use(sites, settings)
        results.append(np.frombuffer(result(sites, submit(sites[0], MODEL)), np.float32))
    np.testing.assert_allclose(*results, atol=1e-4)
    job = submit(sites[0], MODEL, "batch = 7", rounds=1)
    result(sites, job)
    assert "raise batch from 7 to at least 8" in log_of(sites[2], job)


@pytest.mark.prove
def test_a_lost_host_fails_one_attempt(sites: list[Daemon], rack: Rack, reference: bytes) -> None:
    use(sites, rack.settings(rack.srun(*SRUN)))
    job = submit(sites[0], more="arguments = { held_in = 2 }")
    first = held(rack, sites)
    frozen = [child for child in rack.running_on("n2") if "python" in child.exe()]
    for process in frozen:
        process.suspend()
    (held(rack, sites, but=first) / "go-on").touch()
    assert result(sites, job) == reference
    assert "a rank on n2 has been silent" in log_of(sites[2], job)


@pytest.mark.prove
async def test_the_web_ui_shows_a_site_that_waits_in_the_queue(sites: list[Daemon], rack: Rack, tmp_path: Path) -> None:
    use(sites, rack.settings(rack.srun(*SRUN, "--hold")))
    job = submit(sites[0])
    wait_for(lambda: state_of_core(sites[0], job) == "queued", 120, "it is in the queue", sites)
    async with aiohttp.ClientSession() as http:
        browser = await Chromium.start(http, tmp_path)
        try:
            await browser.show(1280, 1000)
            await browser.go(sites[0].json("ui")["url"])
            await browser.click("nav [href='#/training']")
            await browser.run(f"location.hash = '#/training/{job}'")
            await browser.until("document.body.innerText.includes('queued for hosts')")
            await browser.picture(tmp_path / "queued.png")
        finally:
            await browser.close()
    sites[0].cli("job", "cancel", job)
    wait_until_empty(rack)


@pytest.mark.prove
def test_a_site_skips_the_round_when_the_queue_is_too_long(sites: list[Daemon], rack: Rack) -> None:
    use(sites, rack.settings(rack.srun(*SRUN, "--hold"), "processes = 2\nwait_minutes = 0.2"))
    job = submit(sites[0], more="round_timeout_s = 2")  # training may take 8 s, which is less than the wait
    assert "engine did not provide the hosts in time" in ended(sites, job)["reason"]
    wait_until_empty(rack)


@pytest.mark.prove
@pytest.mark.parametrize("processes", [1, 2])
def test_the_default_loop_keeps_personal_layers_and_control_variates(
    sites: list[Daemon], rack: Rack, processes: int
) -> None:
    results = []
    for settings in ("[training.code]\nprocesses = 2", rack.settings(rack.srun(*SRUN))):
        use(sites, settings)
        for more in ('share = ["0.*"]', 'correction = "scaffold"'):
            job = submit(sites[0], MODEL, more, 3, processes)
            results.append((result(sites, job), ended(sites, job)["final"]["loss"]))
    assert results[:2] == results[2:]


@pytest.mark.prove
def test_a_base_folder_and_wheels_reach_hosts_without_landlock(sites: list[Daemon], rack: Rack) -> None:
    tiny_base(sites[0].folder / "base", "bert")
    make_wheel(sites[0].folder / "wheels")
    more = 'base = "base"\nshare = ["classifier.*"]\nneeds = ["brought==1.0"]\nwheels = "wheels"'
    results = []
    for settings in ("[training.code]\nprocesses = 2", rack.settings(rack.srun(*SRUN, *without_landlock.COMMAND))):
        use(sites, settings)
        results.append(result(sites, job := submit(sites[0], WITH_BASE, more, rounds=1)))
    assert results[0] == results[1]
    assert {("answer 42", "works", "n2"), ("connect", "fails", "n2"), ("other file", "fails", "n2")} <= checks(
        sites[2], job
    )


@pytest.mark.prove
def test_the_network_is_open_only_for_approved_code(sites: list[Daemon], rack: Rack, reference: bytes) -> None:
    settings = rack.settings(rack.srun(*SRUN), 'processes = 2\nnetwork = "open"')
    use(sites, settings)
    result(sites, job := submit(sites[0], rounds=1))
    assert ("connect", "fails", "n1") in checks(sites[2], job)
    use(sites, settings, "approved")
    job = submit(sites[0])
    digest = sites[0].get(f"/1/jobs/{job}")["code"]
    wait_for(lambda: sites[2].cli("code", "approve", digest), 60, of=sites)
    assert result(sites, job) == reference
    assert {name for name, outcome, _ in checks(sites[2], job) if outcome == "fails"} == {"other file", "Unix stream"}
    assert len(checks(sites[2], job)) == 6 * len(NODES)


@pytest.mark.prove
def test_torchrun_gives_the_result_of_local_processes(sites: list[Daemon], rack: Rack, reference: bytes) -> None:
    over_ssh = [str(ROOT / "examples/launchers/torchrun_over_ssh.sh"), "{processes}", *NODES, "--"]
    alone = [
        sys.executable,
        "-m",
        "torch.distributed.run",
        "--standalone",
        "--nproc-per-node={processes}",
        "--no-python",
    ]
    for command in ([*rack.start_ssh(), *over_ssh], rack.on("n1", *alone)):
        use(sites, rack.settings(command))
        assert result(sites, job := submit(sites[0])) == reference
        assert ("connect", "fails", "n1") in checks(sites[2], job)
        wait_until_empty(rack)
