"""The packages for arm64 on an emulated machine, which forms a cluster with sites on this one.

The tests follow each other. The machine's journal goes to ``console.log`` in pytest's temporary folder.
"""

import hashlib
import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from daemon_cluster import (
    ROOT,
    Daemon,
    has_finished,
    make_cluster,
    running,
    scratch,
    start_together,
    token_for,
    wait_for,
)
from emulated_machine import HOST, EmulatedMachine, install_tools, unpack_debian
from namespace_client import Ask, ask_within
from namespaces import MUST_RUN, Machine, lan, why_not
from safetensors.numpy import load_file

from tests.unit.cli.debian_packages import package

sys.path.append(str(ROOT / "packaging"))
from architectures import ARM64
from debian_package import library_packages, site_package
from python_environment import compile_modules, install

pytestmark = [
    pytest.mark.process,
    pytest.mark.prove,
    pytest.mark.root,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(bool(why_not("mmdebstrap")) and not MUST_RUN, reason=why_not("mmdebstrap")),
]
SLOW_S = 900.0
"""Limit of every wait."""
PYTHON = "/opt/atoll/bin/python"
KEYS = "/var/lib/atoll/identity"
SLOW_UNIT = f"""[Service]
TimeoutStartSec=600s
WatchdogSec=300s
ExecStart=
ExecStart={PYTHON} /srv/patient_agent.py run --config /etc/atoll/atoll.toml
"""
PATIENT_AGENT = f"""
from agent.drivers.training import worker_process
worker_process.START_S_MAX = {SLOW_S}
from agent.drivers.training import fork_server_client, trainer_client
fork_server_client.FORK_S_MAX = trainer_client.PREPARE_S_MAX = {SLOW_S}
from agent.cli.main import main
raise SystemExit(main())
"""
"""On a busy host, the emulator needs longer to load PyTorch than the agent allows a real machine."""
QUESTION = '{"x": [1, 2]}'
NATIVE_MODULES = "arro3.io, av, bz2, ctypes, grpc, llguidance, lzma, PIL.Image, python_calamine, tokenizers"
"""With compiled parts that the other tests do not load."""
CODE = """
import os, torch

def model():
    line = torch.nn.Linear(1, 1)
    line.ramp = torch.nn.Parameter(torch.zeros(10_000))
    return line

def load(table):
    return table["x"][:, None], table["y"][:, None]

def train(model, data):
    ((model(data[0]) - data[1]) ** 2).mean().backward()
    with torch.no_grad():
        model.weight -= 0.1 * model.weight.grad
        model.ramp += data[1].mean() * torch.linspace(-1, 1, 10_000)

def evaluate(model, data):
    is_arm = os.uname().machine == "aarch64"
    return {"is_arm": float(is_arm), "readable": float(is_arm and sum(map(is_readable, FILES)))}

def is_readable(path):
    try:
        with open(path, "rb") as file:
            return bool(file.read(1))
    except OSError:
        return False
"""


def rows(value: int) -> str:
    return "x,y\n" + "".join(f"{number / 100},{value}\n" for number in range(100))


def data_set(name: str, path: Path | str) -> str:
    return f'[datasets.{name}]\npath = "{path}"\ncode = "signers"\n'


def add_our_files(root: Path) -> None:
    """The packages, the site's data, and the sandbox's tests without the sources, so that they test the package."""
    site_package(root / "root", ARM64, is_quick=True)
    for libraries in library_packages(root.parent, ARM64, is_quick=True):
        subprocess.run(["dpkg-deb", "--extract", libraries, root], check=True)  # the emulator would need minutes
        libraries.unlink()
    install(ARM64, root / "srv/pytest", ["pytest"])
    compile_modules(root / "srv/pytest", root, Path("/"))
    shutil.copytree(ROOT / "tests/unit/workers/sandbox", root / "srv/tests/unit/workers/sandbox")
    files = {
        "srv/line.csv": rows(6),
        "srv/patient_agent.py": PATIENT_AGENT,
        "srv/atoll.toml": data_set("line", "/srv/line.csv"),
        "etc/systemd/system/atoll.service.d/slow.conf": SLOW_UNIT,
    }
    for name, text in files.items():
        (root / name).parent.mkdir(exist_ok=True)
        (root / name).write_text(text)


@pytest.fixture(scope="module")
def host() -> Iterator[Machine]:
    with lan("host") as machines:
        yield machines["host"]


@pytest.fixture(scope="module")
def board(host, tmp_path_factory) -> Iterator[EmulatedMachine]:
    install_tools()
    folder = tmp_path_factory.mktemp("arm64")
    machine = EmulatedMachine(host, folder)
    unpack_debian(folder / "root")
    add_our_files(folder / "root")
    machine.assemble(folder / "root")
    shutil.rmtree(folder / "root")
    try:
        machine.boot()
        yield machine
    finally:
        machine.cut_power()
        (folder / "disk").unlink()


@pytest.fixture(scope="module")
def sites(host, board) -> Iterator[list[Daemon]]:  # noqa: ARG001 - its cable has their addresses
    """Two sites on this machine, as a secure sum needs three."""
    host.add("10.99.0.3/24", interface="tap0")
    with scratch() as folder:
        every = [
            Daemon(folder, name, host=at, within=host.within) for name, at in (("hub", HOST), ("shop", "10.99.0.3"))
        ]
        for value, site in enumerate(every, 1):
            (site.folder / "line.csv").write_text(rows(value))
            site.configure(f'[discovery]\nseeds = ["{HOST}:7411"]\n' + data_set("line", site.folder / "line.csv"))
        make_cluster(every)
        with running(*every):
            start_together(*every)
            yield every


def admin(board: EmulatedMachine, path: str) -> Any:
    """Ask the agent without its command, which takes many seconds to start."""
    return json.loads(board.run("curl", "-sSf", "--unix-socket", "/run/atoll/agent.sock", f"http://localhost{path}"))


def finished_job(hub: Daemon, keys: str, files: list[str]) -> dict[str, Any]:
    """Run ``CODE``, which counts how many of ``files`` it can read on the emulated machine."""
    (hub.folder / "line.py").write_text(f"{CODE}\nFILES = {files!r}\n")
    (hub.folder / "job.toml").write_text(
        f'name = "line"\ndataset = "line"\nsites_min = 3\ncode = "line.py"\nround_timeout_s = {SLOW_S}\n{keys}'
    )
    job = hub.json("job", "submit", str(hub.folder / "job.toml"))["id"]
    wait_for(lambda: hub.get(f"/1/jobs/{job}")["state"] in {"finished", "failed"}, 2 * SLOW_S, "the job ends", [hub])
    found = hub.get(f"/1/jobs/{job}")
    assert found["state"] == "finished", found["reason"]
    return found


def switch_landlock_off(board: EmulatedMachine) -> None:
    """Boot again without Landlock, unless that has been done."""
    if "landlock" in board.run("cat", "/sys/kernel/security/lsm"):
        board.shut_down()
        board.boot("lsm=yama")
        wait_for(lambda: board.run("systemctl", "is-active", "atoll"), SLOW_S, "the site is ready")
    assert "mount namespace, seccomp" in json.dumps(admin(board, "/1/status"))


def passes_the_sandbox_s_tests(board: EmulatedMachine) -> None:
    files = [f"/srv/tests/unit/workers/sandbox/test_{name}.py" for name in ("sandbox", "system_call_filter")]
    print(board.run("env", "PYTHONPATH=/srv/pytest", PYTHON, "-m", "pytest", "-qrs", "--assert=plain", *files))  # noqa: T201


def test_the_package_installs_without_a_network(board):
    board.run("sh", "-c", "dpkg --install atoll*_arm64.deb")
    assert board.run(PYTHON, "-c", f"import platform, {NATIVE_MODULES}; print(platform.machine())") == "aarch64\n"


def test_it_passes_the_sandbox_s_tests(board):
    passes_the_sandbox_s_tests(board)


def test_it_joins_a_cluster_of_x86_sites(board, sites):
    board.run("cp", "/srv/atoll.toml", "/etc/atoll")
    board.run("atoll", "join", token_for(sites[0], "board", "DE", "--ttl", "1d"))
    wait_for(lambda: all("board" in site.alive() for site in sites), SLOW_S, "all meet", sites)


def test_each_architecture_serves_requests_that_the_other_got(board, sites):
    hub = sites[0]
    for name in ("board", "hub"):
        model = ("--name", f"at-{name}", "--version", "1", "--sites", name)
        hub.cli("model", "push", str(ROOT / "examples/double.onnx"), *model, "--no-wait")

    def asked_here() -> bool:
        (told,) = ask_within(hub.within, HOST, [Ask("/v2/models/at-board/ask", {}, QUESTION.encode())])
        return told.by == "board" and b"[2.0,4.0]" in told.body

    def asked_there() -> bool:
        told = board.run("curl", "-sSi", "--data", QUESTION, "http://127.0.0.1:8000/v2/models/at-hub/ask")
        return "atoll-served-by: hub" in told.lower() and "[2.0,4.0]" in told

    wait_for(asked_here, SLOW_S, "the board answers", sites)
    wait_for(asked_there, SLOW_S, "the hub answers", sites)
    assert "landlock 2, seccomp" in json.dumps(admin(board, "/1/status"))


def test_it_says_that_an_upgrade_has_no_package_for_its_architecture(board, sites):
    sites[0].cli("upgrade", str(package(sites[0].folder / "amd64.deb", "99.0.0", "amd64")), "--all")
    why = "there is no package for aarch64"
    wait_for(lambda: admin(board, "/1/upgrade")["release"]["here"]["waiting"] == why, SLOW_S, "it says why")


def test_a_secure_sum_gives_the_same_bytes_on_both_architectures(board, sites):
    hub = sites[0]
    job = finished_job(hub, "rounds = 2\n[privacy]\nsecure_sum = true", [])
    assert job["final"]["metrics"]["is_arm"] == pytest.approx(1 / 3, abs=1e-3)
    hub.cli("job", "result", job["id"], "--out", str(hub.folder / "result"))
    final = hub.folder / "result/final.safetensors"
    # Masks cancel only if both architectures derive the same ones. Each round adds the mean of 1, 2 and 6.
    np.testing.assert_allclose(load_file(final)["ramp"], 6 * np.linspace(-1, 1, 10_000), atol=1e-4)
    wait_for(lambda: has_finished(admin(board, f"/1/jobs/{job['id']}")), SLOW_S, "the board knows the end")
    board.run("atoll", "job", "result", job["id"], "--out", "result")
    digest = board.run("sha256sum", "result/final.safetensors").split()[0]
    assert digest == hashlib.sha256(final.read_bytes()).hexdigest()


def test_without_landlock_a_job_s_code_runs_and_cannot_read_the_site_s_keys(board, sites):
    switch_landlock_off(board)
    keys = board.run(
        "env",
        "--chdir=/",
        "setpriv",
        "--reuid=atoll",
        "--regid=atoll",
        "--clear-groups",
        "find",
        KEYS,
        "-type",
        "f",
        "-readable",
    )
    assert f"{KEYS}/site.key" in keys.split(), "the agent's user may read them"
    allowed = "/opt/atoll/extras/train/site-packages/torch/version.py"
    job = finished_job(sites[0], "rounds = 1", [*keys.split(), allowed])
    assert job["final"]["metrics"] == pytest.approx({"is_arm": 1 / 3, "readable": 1 / 3}), "only the allowed file"


def test_without_landlock_it_passes_the_sandbox_s_tests(board):
    switch_landlock_off(board)
    passes_the_sandbox_s_tests(board)
