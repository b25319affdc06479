"""Child processes run this program's modules, whatever files the current folder has."""

import subprocess
from pathlib import Path

import pytest

from agent import __version__
from agent.drivers.processes.child_process import bare_environment
from agent.drivers.system.python_command import module_command, without_python_settings


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A user's folder with modules named as ours and as the standard library's."""
    (tmp_path / "agent").mkdir()
    (tmp_path / "agent" / "__init__.py").write_text("raise SystemExit('code of the user ran')\n")
    (tmp_path / "queue.py").write_text("raise SystemExit('code of the user ran')\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setenv("PYTHONSTARTUP", str(tmp_path / "queue.py"))
    return tmp_path


@pytest.mark.parametrize("environment", [without_python_settings, bare_environment])
def test_modules_of_the_working_folder_are_not_imported(environment, project: Path) -> None:
    def run(*words: str) -> str:
        command = module_command(*words)
        done = subprocess.run(command, env=environment(), capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    assert run("agent", "version") == f"atoll {__version__}\n"
    assert str(project) not in run("site")  # prints where modules are searched


def test_the_command_line_of_a_module_is_that_of_the_user() -> None:
    assert module_command("agent", "status", python="/usr/bin/python3") == (
        "/usr/bin/python3",
        "-P",
        "-m",
        "agent",
        "status",
    )
