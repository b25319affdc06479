"""Shops behind NAT boot from one image and train, and nobody types a command at any of them.

Only ``make prove`` runs it.

The systems have the real package. PyTorch is that of this checkout, mounted where ``atoll-train`` puts it, because
building that package takes minutes. The tests build on each other.
"""

import contextlib
import json
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from booted_system import TOOLS, System, booted, fresh_debian
from daemon_cluster import PASSPHRASE, ROOT, has_finished, wait_for
from exit_codes import has_succeeded
from namespaces import MUST_RUN, why_not
from nat_networks import NEEDS_ROUTERS, internet

sys.path.append(str(ROOT / "packaging"))
from debian_package import site_package
from python_environment import TRAINING

pytestmark = [
    *NEEDS_ROUTERS,
    pytest.mark.prove,
    pytest.mark.timeout(900),
    pytest.mark.skipif(bool(why_not(*TOOLS)) and not MUST_RUN, reason=why_not(*TOOLS)),
]
SHOPS = ("shop-1", "shop-2", "shop-3")
CLINIC = "shop-clinic"
"""Its image has the same key, and delegates nothing."""
WITH_PYTORCH = f"--bind-ro={sysconfig.get_path('purelib')}:{TRAINING}"
DELEGATING = """
[fleet]
delegate = ["datasets", "network.proxy"]
paths = ["/srv/data"]
[review]
reviewers = ["alice={public}"]
"""
DATA = """
[settings.data]
regions = ["south"]
[settings.data.datasets.patients]
path = "/srv/data/patients.csv"
code = "approved"
privacy.secure_sum = false
[settings.data.rollout]
observe_s = 2
"""
CUTTING_OFF = """
[settings.proxy]
regions = ["south"]
[settings.proxy.network]
proxy = "http://127.0.0.1:9"
[settings.proxy.rollout]
observe_s = 5
healthy_s = 30
"""


@dataclass
class Fleet:
    hub: System
    sites: dict[str, System]
    """The test only looks at them."""

    def atoll(self, *words: str) -> Any:
        """Run a command at the hub."""
        done = self.hub.attempt("atoll", *words, "--json")
        assert has_succeeded(words, done), f"{words}: {done.stdout}{done.stderr}"
        return json.loads(done.stdout)

    def apply(self, text: str) -> None:
        (self.hub.root / "root/settings.toml").write_text(text)
        self.atoll("apply", "settings.toml")

    def stages(self, name: str) -> dict[str, str]:
        (document,) = self.atoll("settings", "status", name)["documents"]
        return {site["name"]: site["stage"] for wave in document["waves"] for site in wave}

    def settings(self, name: str) -> dict[str, dict[str, Any]]:
        return {setting["key"]: setting for setting in self.atoll("settings", "show", name)["settings"]}

    def alive(self) -> set[str]:
        rows = self.hub.admin.get("/1/members")["members"]
        return {row["name"] for row in rows if row["status"] == "alive"}


def image(folder: Path, key: str, settings: str, data: Path) -> Path:
    """What an operator adds to a system that has the package."""
    for name in ("etc/atoll", "srv/data"):
        (folder / name).mkdir(parents=True)
    (folder / "etc/atoll/join.token").write_text(key)
    (folder / "etc/atoll/join.token").chmod(0o600)
    if settings:
        (folder / "etc/atoll/atoll.toml").write_text(settings)
    shutil.copy(data, folder / "srv/data")
    return folder


@pytest.fixture(scope="module")
def fleet(tmp_path_factory) -> Iterator[Fleet]:
    folder, example = tmp_path_factory.mktemp("fleet"), ROOT / "examples/breast_cancer"
    subprocess.run([sys.executable, example / "make_data.py", folder], check=True)
    with contextlib.ExitStack() as stack:
        net, debian = stack.enter_context(internet()), stack.enter_context(fresh_debian())
        template = stack.enter_context(booted(net.shop("template"), debian))
        shutil.copy(site_package(folder, is_quick=True), template.root / "root/atoll.deb")
        template.run("apt-get", "install", "--yes", "./atoll.deb")
        template.run("rm", "atoll.deb", "/etc/machine-id")
        template.shut_down()

        def boot(machine, *above: Path) -> System:
            layers = (*above, template.files, debian)
            return stack.enter_context(booted(machine, *layers, options=[WITH_PYTORCH]))

        cloud = net.cloud("hub")
        fleet = Fleet(boot(cloud), {})
        shutil.copytree(example, fleet.hub.root / "root/job")
        (fleet.hub.root / "root/passphrase").write_text(PASSPHRASE)
        fleet.atoll(
            "init",
            "--name",
            "hub",
            "--region",
            "cloud",
            "--tier",
            "core",
            "--jurisdiction",
            "FR",
            "--announce",
            cloud.public,
            "--passphrase-file",
            "passphrase",
        )
        public = fleet.atoll("admin", "key", "--out", "alice.key")["public"]
        fleet.atoll("reviewer", "add", "alice", public)
        key = fleet.atoll(
            "enrol", "key", "create", "shop", "--region", "south", "--tier", "edge", "--jurisdiction", "FR"
        )["key"]
        data = folder / "patients.csv"
        for_shops = image(folder / "shops", key, DELEGATING.format(public=public), data)
        for name in SHOPS:
            fleet.sites[name] = boot(net.shop(name), for_shops)
        fleet.sites[CLINIC] = boot(net.shop(CLINIC), image(folder / "clinic", key, "", data))
        try:
            yield fleet
        finally:
            for system in (fleet.hub, *fleet.sites.values()):  # shown if a test has failed
                units = ("--unit=atoll", "--unit=atoll-join", "--lines=80", "--output=cat")
                sys.stdout.write(f"--- {system.name}\n{system.attempt('journalctl', *units).stdout}")


def test_machines_wait_until_they_are_accepted(fleet):
    def waiting() -> dict[str, str]:
        rows = fleet.hub.admin.post("/1/sites/-/waiting")["machines"]
        return {row["address"]: row["machine"] for row in rows}

    wait_for(lambda: len(waiting()) == len(fleet.sites), 60, "all wait")
    assert fleet.alive() == {"hub"}
    shop = fleet.sites[SHOPS[0]]
    state = ("systemctl", "show", "--value", "--property=ActiveState", "atoll")
    wait_for(lambda: shop.run(*state).strip() in ("inactive", "failed"), 30, "no agent restarts in vain")
    machines = waiting()
    for name, system in fleet.sites.items():
        assert not (system.root / "var/lib/atoll/identity/chain.pem").exists()
        fleet.atoll("enrol", "accept", machines[system.machine.public], "--name", name)
    wait_for(lambda: fleet.alive() == {"hub", *fleet.sites}, 120, "all are members")
    for system in fleet.sites.values():
        file = system.root / "etc/atoll/join.token"
        wait_for(lambda file=file: not file.exists(), 60, "the key is deleted")


def test_shops_get_a_data_set_and_the_clinic_refuses_it(fleet):
    fleet.apply(DATA)
    wanted = dict.fromkeys(SHOPS, "ended") | {CLINIC: "refuses"}
    wait_for(lambda: fleet.stages("data") == wanted, 180, "the rollout ends")
    assert "data" in fleet.settings("shop-2")["datasets.patients.path"]["origin"]
    assert "datasets.patients.path" not in fleet.settings(CLINIC)
    assert "delegate" in " ".join(fleet.atoll("status", CLINIC)["reasons"])


def test_one_approval_lets_all_shops_train(fleet):
    spec = fleet.hub.root / "root/job/job.toml"
    spec.write_text(spec.read_text().replace("rounds = 5", "rounds = 2\nsites_min = 3"))
    job = fleet.atoll("job", "submit", "job/job.toml")["id"]

    def shown() -> dict[str, Any]:
        return fleet.hub.admin.get(f"/1/jobs/{job}")

    wait_for(lambda: "approv" in json.dumps(shown()), 60, "the job waits for an approval")
    assert not shown()["round"]
    (code,) = fleet.atoll("code", "list")["code"]
    fleet.atoll("code", "approve", code["digest"], "--fleet", "--key", "alice.key")
    wait_for(lambda: has_finished(shown()), 300, "it trains")
    assert [len(round_["counted"]) for round_ in shown()["rounds_done"]] == [len(SHOPS)] * 2


def test_a_setting_that_cuts_the_first_shop_off_reaches_no_other(fleet):
    def starts() -> dict[str, int]:
        return {name: site.admin.get("/1/status")["boot_epoch"] for name, site in fleet.sites.items()}

    before = starts()
    fleet.apply(CUTTING_OFF)
    wait_for(lambda: "failed" in fleet.stages("proxy").values(), 240, "one is back")
    stages = fleet.stages("proxy")
    assert sorted(stages[name] for name in SHOPS) == ["failed", "stopped", "stopped"]
    assert stages[CLINIC] == "refuses"
    # A proxy needs a restart, and so does its removal; the site reports its failure before the second one.
    wanted = {name: count + 2 * (stages[name] == "failed") for name, count in before.items()}
    wait_for(lambda: starts() == wanted, 60, "only that shop has restarted")
    wait_for(lambda: fleet.alive() == {"hub", *fleet.sites}, 60, "all are members")
    for name in SHOPS:
        settings = wait_for(lambda name=name: fleet.settings(name), 60, "the hub can call it")
        assert not settings["network.proxy"]["value"]
        assert "datasets.patients.path" in settings
