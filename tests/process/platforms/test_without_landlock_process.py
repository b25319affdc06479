"""The Debian package under systemd, as on a kernel without Landlock: a Python model serves and a job's code trains.

Only ``make prove`` runs this. PyTorch is the one of this environment.
"""

import errno
import json
import shutil
import sys
import sysconfig
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from booted_system import System, booted, fresh_debian
from daemon_cluster import ROOT, wait_for
from namespace_client import Ask, ask_within
from namespaces import lan

from tests.without_landlock import LANDLOCK_CALLS, fail_calls

sys.path.append(str(ROOT / "packaging"))
from debian_package import site_package
from python_environment import TRAINING

pytestmark = [pytest.mark.process, pytest.mark.prove, pytest.mark.root, pytest.mark.timeout(1800)]

KEYS = "/var/lib/atoll/identity"
DROP_INS = "etc/systemd/system/atoll.service.d"
LOOK = """
def look():
    try:
        return open(PATH).read()
    except OSError as error:
        return type(error).__name__
"""
MODEL = """
def answer(text: str) -> str:
    return look()
"""
CODE = """
import torch

class Model(torch.nn.Linear):
    def __init__(self):
        super().__init__(1, 2)

def load(table):
    print("the key:", look())
    return table["age"].unsqueeze(1) / 50, (table["age"] > 25).long()
"""
JOB = 'name = "ages"\ncode = "ages.py"\ndataset = "ages"\nrounds = 1\nsites_min = 1\nprocesses = 2\n'
SETTINGS = '[datasets.ages]\npath = "/srv/ages.csv"\ncode = "signers"\n[training.code]\nprocesses = 2\n'


@pytest.fixture(scope="module")
def package(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return site_package(tmp_path_factory.mktemp("package"), is_quick=True)


def install(system: System, package: Path) -> None:
    shutil.copy(package, system.root / "root/atoll.deb")
    system.run("apt-get", "install", "--yes", "/root/atoll.deb")


def allowed_namespaces(system: System) -> str:
    return system.run("systemctl", "show", "--value", "--property=RestrictNamespaces", "atoll").strip()


def test_with_landlock_the_unit_allows_no_namespace(package: Path) -> None:
    with lan("pi") as machines, fresh_debian() as debian, booted(machines["pi"], debian) as system:
        install(system, package)
        assert allowed_namespaces(system) == "yes"


def test_without_landlock_code_runs_and_cannot_read_the_keys(package: Path) -> None:
    def on_a_kernel_without_landlock() -> None:
        fail_calls(dict.fromkeys(LANDLOCK_CALLS, errno.ENOSYS))  # for this thread and the processes that it starts
        options = [f"--bind-ro={sysconfig.get_path('purelib')}:{TRAINING}"]
        with lan("pi") as machines, fresh_debian() as debian, booted(machines["pi"], debian, options=options) as system:
            system.machine.add("10.99.0.1/24")
            install(system, package)
            assert {*allowed_namespaces(system).split()} == {"mnt", "user"}
            found_cluster(system)
            check_that_mount_namespaces_confine(system)
            look = LOOK.replace("PATH", repr(f"{KEYS}/site.key"))
            system.run("runuser", "-u", "atoll", "test", "--", "-r", f"{KEYS}/site.key")
            serve(system, look + MODEL)
            train(system, look + CODE)

    with ThreadPoolExecutor(1) as thread:
        thread.submit(on_a_kernel_without_landlock).result()


def test_with_the_drop_in_for_nccl_the_unit_lets_trainers_hide_the_sites_files(package: Path) -> None:
    options = [f"--bind-ro={sysconfig.get_path('purelib')}:{TRAINING}"]
    with lan("pi") as machines, fresh_debian() as debian, booted(machines["pi"], debian, options=options) as system:
        system.machine.add("10.99.0.1/24")
        install(system, package)
        found_cluster(system, "training-nccl.conf", f"{SETTINGS}nccl = true\n")
        wait_for(lambda: ", seccomp" in system.attempt("atoll", "status").stdout, 60, "a worker is confined")
        assert "with NCCL or gloo" in system.attempt("atoll", "doctor").stdout
        train(system, LOOK.replace("PATH", repr(f"{KEYS}/site.key")) + CODE)


def found_cluster(system: System, drop_in: str = "processes.conf", settings: str = SETTINGS) -> None:
    (system.root / "root/passphrase").write_text("a long enough passphrase")
    (system.root / "srv/ages.csv").write_text("age\n" + "".join(f"{n % 50}\n" for n in range(200)))
    system.run("chmod", "644", "/srv/ages.csv")
    system.run("install", "-D", "-m", "644", "-t", f"/{DROP_INS}", f"/usr/share/atoll/{drop_in}")
    system.run("systemctl", "daemon-reload")
    place = "--name pi --region north --tier edge --jurisdiction DE"
    system.run("atoll", "init", *place.split(), "--passphrase-file", "passphrase")
    (system.root / "etc/atoll/atoll.toml").write_text(settings)
    assert not system.attempt("systemctl", "restart", "atoll").returncode, system.run("journalctl", "-u", "atoll")


def check_that_mount_namespaces_confine(system: System) -> None:
    wait_for(lambda: "mount namespace, seccomp" in system.attempt("atoll", "status").stdout, 60, "a worker is confined")
    assert "not built into this kernel; mount namespaces confine" in system.attempt("atoll", "doctor").stdout


def serve(system: System, code: str) -> None:
    (system.root / "root/curious").mkdir()
    (system.root / "root/curious/serve.py").write_text(code)
    system.run("atoll", "model", "push", "curious", "--name", "curious")
    (told,) = ask_within(system.machine.within, "127.0.0.1", [Ask("/v2/models/curious/ask", {}, b"hello")])
    assert b"FileNotFoundError" in told.body


def train(system: System, code: str) -> None:
    (system.root / "root/ages.py").write_text(code)
    (system.root / "root/ages.toml").write_text(JOB)
    job = json.loads(system.run("atoll", "job", "submit", "ages.toml", "--json"))["id"]
    wait_for(lambda: system.admin.get(f"/1/jobs/{job}")["state"] in ("finished", "failed"), 180, "the job ends")
    assert system.admin.get(f"/1/jobs/{job}")["state"] == "finished", system.run("atoll", "job", "show", job)
    assert "the key: FileNotFoundError" in system.run("atoll", "job", "logs", job)
