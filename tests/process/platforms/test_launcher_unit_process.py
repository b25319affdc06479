"""A launcher under the Debian package's systemd unit, with the manual's command for torchrun on one machine.

PyTorch is the one of this environment.
"""

import json
import re
import shutil
import sys
import sysconfig
from pathlib import Path

import pytest
from booted_system import booted, fresh_debian
from daemon_cluster import ROOT, wait_for
from namespaces import lan

sys.path.append(str(ROOT / "packaging"))
from debian_package import site_package
from python_environment import TRAINING

pytestmark = [pytest.mark.process, pytest.mark.prove, pytest.mark.root, pytest.mark.timeout(1800)]

(COMMAND,) = re.findall(r"command = .*--standalone[^]]*]", (ROOT / "docs/operate/many-machines.md").read_text())
SETTINGS = f"""
[datasets.ages]
path = "/srv/ages.csv"
code = "signers"
[training.launcher]
{COMMAND}
folder = "/shared/atoll"
processes = 2
"""
CODE = """
import time, torch

def model():
    return torch.nn.Linear(1, 1)

def load(table):
    return table["age"][:, None], table["age"][:, None]

def train(model, data, round):
    if round == 2:
        open("../second-round", "w").close()
        time.sleep(1000)
"""
JOB = 'name = "ages"\ncode = "ages.py"\ndataset = "ages"\nrounds = 2\nsites_min = 1\nprocesses = 2\n'


def test_the_drop_in_lets_ranks_train_and_cleans_up_after_a_killed_agent(tmp_path: Path) -> None:
    package, options = site_package(tmp_path, is_quick=True), [f"--bind-ro={sysconfig.get_path('purelib')}:{TRAINING}"]
    with (
        lan("login") as machines,
        fresh_debian() as debian,
        booted(machines["login"], debian, options=options) as system,
    ):

        def launcher_check() -> dict:
            found = json.loads(system.attempt("atoll", "doctor", "--json").stdout)["checks"]
            return next(finding for finding in found if finding["check"] == "launcher")

        system.machine.add("10.99.0.1/24")
        shutil.copy(package, system.root / "root/atoll.deb")
        system.run("apt-get", "install", "--yes", "/root/atoll.deb")
        for name, text in {"passphrase": "a long enough passphrase", "ages.py": CODE, "ages.toml": JOB}.items():
            (system.root / "root" / name).write_text(text)
        (system.root / "srv/ages.csv").write_text("age\n" + "".join(f"{n % 50}\n" for n in range(200)))
        (system.root / "etc/hosts").write_text(
            "127.0.0.1 localhost\n"
        )  # Debian's installer writes it; torchrun needs it
        system.run("chmod", "644", "/srv/ages.csv")
        system.run("install", "-d", "-o", "atoll", "/shared/atoll")
        place = "--name rack --region north --tier core --jurisdiction DE"
        system.run("atoll", "init", *place.split(), "--passphrase-file", "passphrase")
        (system.root / "etc/atoll/atoll.toml").write_text(SETTINGS)
        assert "launcher.conf" in launcher_check()["evidence"]

        system.run("install", "-D", "-m644", "-t/etc/systemd/system/atoll.service.d", "/usr/share/atoll/launcher.conf")
        system.run("systemctl", "daemon-reload")
        system.run("systemctl", "restart", "atoll")
        assert "2 ranks have started and connected" in (found := launcher_check())["evidence"], found
        system.run("atoll", "job", "submit", "ages.toml")
        shared = system.root / "shared/atoll"
        (mark,) = wait_for(lambda: [*shared.glob("*/work/second-round")], 180, "the second round trains")

        # Without a restart, because a new agent would also delete the folder.
        (system.root / "etc/systemd/system/atoll.service.d/once.conf").write_text("[Service]\nRestart=no\n")
        system.run("systemctl", "daemon-reload")
        assert mark.exists()
        system.run("systemctl", "kill", "--signal=KILL", "--kill-whom=main", "atoll")
        wait_for(lambda: not [*shared.iterdir()], 30, "the folder is deleted")
        owners = ("find", "/proc", "-maxdepth", "1", "-user", "atoll")
        wait_for(lambda: not system.run(*owners).strip(), 60, "no process is left")
