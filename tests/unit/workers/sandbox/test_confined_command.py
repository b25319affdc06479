"""What a deployment of the web UI can open."""

import subprocess
from pathlib import Path

import pytest

from agent.drivers.processes.landlock_version import landlock_abi
from agent.drivers.system.python_command import module_command, without_python_settings


@pytest.mark.process
def test_a_command_reads_its_folder_and_not_the_site_s_files(tmp_path: Path) -> None:
    (folder := tmp_path / "deploy").mkdir()
    for place in (folder, tmp_path):
        (place / "rows.json").write_text('["Anna"]')
    (folder / "link.json").symlink_to(tmp_path / "rows.json")

    def output(name: str) -> str:
        command = module_command("agent.workers.sandbox.confined_command", "json.tool", name)
        done = subprocess.run(
            command, cwd=folder, env=without_python_settings(), capture_output=True, text=True, check=False
        )
        return done.stdout + done.stderr

    assert "Anna" in output("rows.json")
    for name in ("../rows.json", "link.json"):
        assert ("Permission denied" if landlock_abi() else "No such file") in output(name)
