"""The sandbox of Python engines under the Debian package's systemd unit. Only ``make prove`` runs this."""

import json
import shutil
import sys
from pathlib import Path

import pytest
from booted_system import booted, fresh_debian
from daemon_cluster import ROOT
from namespaces import lan

from agent.features.model_servers.workers.engines.folder_engine import SANDBOX

sys.path.append(str(ROOT / "packaging"))
from debian_package import site_package

pytestmark = [pytest.mark.process, pytest.mark.prove, pytest.mark.root, pytest.mark.timeout(1800)]

DROP_INS = "etc/systemd/system/atoll.service.d"
REQUEST = {
    "program": "/usr/bin/ps",
    "arguments": ["-e", "-o", "pid=,comm="],
    "socket": "/run/atoll/server.sock",
    "port": 0,
    "cache": "/var/lib/atoll/engines/trial",
    "read": [],
    "devices": [],
    "gpus": [],
    "memory_bytes": 0,
}
TRIAL = f"[Service]\nExecStartPre=-/opt/atoll/bin/python3 -m {SANDBOX} '{json.dumps(REQUEST)}'\n"
"""Runs a program in the sandbox, under all restrictions of the unit."""


def test_the_drop_in_allows_the_sandbox_also_beside_that_of_training(tmp_path: Path) -> None:
    package = site_package(tmp_path, is_quick=True)
    with lan("gpu") as machines, fresh_debian() as debian, booted(machines["gpu"], debian) as system:

        def restart(program: str) -> tuple[dict, str]:
            """Return the doctor's finding, and the journal."""
            (system.root / "etc/atoll/atoll.toml").write_text(f'[engines.transformers]\nprogram = "{program}"\n')
            system.run("systemctl", "daemon-reload")
            system.run("systemctl", "restart", "atoll")
            checks = json.loads(system.attempt("atoll", "doctor", "--json").stdout)["checks"]
            (finding,) = (check for check in checks if check["check"] == "engine transformers")
            return finding, system.run("journalctl", "-t", "python3", "-o", "cat")

        def list_covered(pid: str) -> set[str]:
            mounts = system.run("findmnt", "--task", pid, "--list", "--noheadings", "--output=TARGET").split()
            return {mount for mount in mounts if mount.startswith("/proc/")}

        system.machine.add("10.99.0.1/24")
        shutil.copy(package, system.root / "root/atoll.deb")
        system.run("apt-get", "install", "--yes", "/root/atoll.deb")
        (system.root / "root/passphrase").write_text("a long enough passphrase")
        place = "--name gpu --region north --tier edge --jurisdiction DE"
        system.run("atoll", "init", *place.split(), "--passphrase-file", "passphrase")
        system.run("install", "-D", "-m644", f"-t/{DROP_INS}", "/usr/share/atoll/processes.conf")
        (system.root / DROP_INS / "trial.conf").write_text(TRIAL)

        finding, journal = restart("/usr/bin/ps")
        assert "with-engines.conf" in finding["mend"]
        assert "atoll: error: /usr/bin/ps is not started" in journal

        system.run("install", "-m644", f"-t/{DROP_INS}", "/usr/share/atoll/with-engines.conf")
        finding, journal = restart("/usr/bin/ps")
        assert finding["ok"], finding
        assert journal.split()[-2:] == ["2", "ps"], journal
        # systemd-nspawn covers parts of /proc itself, and has another one that makes up for it. A machine has neither.
        agent = system.run("systemctl", "show", "--value", "--property=MainPID", "atoll").strip()
        assert list_covered(agent) <= list_covered("1")

        system.run("install", "/usr/bin/ps", "/home/ps")
        finding, _ = restart("/home/ps")
        assert "the service cannot see /home/ps" in finding["evidence"]
