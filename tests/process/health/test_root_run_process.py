"""After root has run ``atoll run`` once, the agent's own user can still read all files."""

import os
import signal
import subprocess
import time
from pathlib import Path

import pytest
from daemon_cluster import ATOLL, new_address

pytestmark = [pytest.mark.process, pytest.mark.root, pytest.mark.timeout(180)]

USER, GROUP = 12_345, 12_346
READY_S = 90.0
SETTINGS = """[site]
state_dir = "{folder}/state"
[listen]
http_host = "{host}"
mesh_host = "{host}"
[discovery]
mdns = false
"""


def atoll(*words: object) -> subprocess.CompletedProcess[str]:
    return subprocess.run([*ATOLL, *map(str, words)], capture_output=True, text=True, timeout=60, check=False)


def test_all_files_belong_to_the_owner_of_the_state_folder(tmp_path: Path) -> None:
    config, state = tmp_path / "atoll.toml", tmp_path / "state"
    config.write_text(SETTINGS.format(folder=tmp_path, host=new_address()))
    (tmp_path / "pass").write_text("long enough\n")
    state.mkdir(mode=0o700)
    os.chown(state, USER, GROUP)
    founded = atoll(
        *("init", "--config", config, "--name", "a", "--region", "r", "--tier", "edge"),
        *("--jurisdiction", "de", "--passphrase-file", tmp_path / "pass"),
    )
    assert founded.returncode == 0, founded.stderr
    with (tmp_path / "log").open("wb") as log:
        process = subprocess.Popen([*ATOLL, "run", "--config", str(config)], stdout=log, stderr=log)
    try:
        deadline = time.monotonic() + READY_S
        while "is ready" not in (told := (tmp_path / "log").read_text()):
            assert process.poll() is None, told
            assert time.monotonic() < deadline, told
            time.sleep(0.2)
        status = atoll("status", "--config", config)
        assert "r, edge, DE" in status.stdout
    finally:
        process.send_signal(signal.SIGTERM)
        process.wait(60)
    assert "12345, the owner of" in told
    owners = {path: (path.lstat().st_uid, path.lstat().st_gid) for path in (state, *state.rglob("*"))}
    assert {path: owner for path, owner in owners.items() if owner != (USER, GROUP)} == {}
