"""A user's local site moves under the Debian package, at a system that has only just been installed."""

import json
import shutil
import sys

import pytest
from booted_system import TOOLS, booted, fresh_debian
from daemon_cluster import ROOT, wait_for
from namespaces import MUST_RUN, lan, why_not

sys.path.append(str(ROOT / "packaging"))
from debian_package import site_package

pytestmark = [
    pytest.mark.process,
    pytest.mark.root,
    pytest.mark.timeout(900),
    pytest.mark.skipif(bool(why_not(*TOOLS)) and not MUST_RUN, reason=why_not(*TOOLS)),
]
SECRET = "correct horse battery"
ANSWERS = {
    "Name": "berlin",
    "Region": "north",
    "Tier": "",
    "Country": "DE",
    "Others reach": "10.99.0.1",
    "May admins upgrade": "",
    "May jobs train": "",
    "assphrase": SECRET,
    "Again": SECRET,
}


def test_a_users_local_site_becomes_the_packaged_site(tmp_path):
    package = site_package(tmp_path, is_quick=True)
    with lan("berlin") as machines, fresh_debian() as debian:
        machines["berlin"].add("10.99.0.1/24")
        with booted(machines["berlin"], debian) as system:
            shutil.copy(package, system.root / "root/atoll.deb")
            shutil.copy(ROOT / "examples/double.onnx", system.root / "srv")
            system.run("apt", "install", "--yes", "./atoll.deb", timeout_s=600)
            system.run("useradd", "--create-home", "dana")

            def answers(*prefix):
                return system.attempt(*prefix, "atoll", "infer", "double", "x=[[1, 2]]").stdout == "[[2.0,4.0]]\n"

            system.run("systemd-run", "--unit=serving", "--uid=dana", "atoll", "serve", "/srv/double.onnx")
            wait_for(lambda: answers("runuser", "-u", "dana", "--"), 180, "her local site answers")
            system.run("systemctl", "stop", "serving")

            screen = system.type("atoll init --from /home/dana/.local/state/atoll/local", ANSWERS)
            assert "service    runs" in screen
            wait_for(answers, 120, "the packaged site answers")
            assert json.loads(system.run("atoll", "status", "--json"))["name"] == "berlin"
            assert system.run("find", "/var/lib/atoll", "!", "-user", "atoll") == ""
            assert system.run("find", "/home/dana", "/var/lib/atoll", "-name", "passphrase") == ""
            place = ("--name", "paris", "--region", "west", "--tier", "edge", "--jurisdiction", "FR")
            assert system.run("atoll", "token", "create", *place).startswith("atoll")
