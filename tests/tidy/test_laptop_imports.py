"""The commands that are used from a laptop, and the processes that they start, import nothing that only Linux has."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
COMMANDS = """
from agent.cli import parser
from agent.cli.main import verb_of
from agent.foundation.errors import UsageError
import agent.client

for head, _ in parser._commands():
    words, run, _ = head.split("  ", 2)
    try:
        run == "-" or verb_of(run)
    except UsageError as error:
        assert error.what == "this command needs Linux"
        print(words)
"""
NEED_LINUX = {
    *("init", "join", "run", "demo", "reload", "restart", "renew", "drain", "undrain", "leave", "stop"),
    *("backup", "restore", "doctor", "support-bundle", "job try", "source try", "stream try"),
    *("backups now", "backups fetch", "recover"),
}
STARTERS = (
    "cli/models",
    "features/language/cli",
    "features/tables/cli",
    "features/pipelines/cli",
    "drivers/processes/converter_process.py",
)
"""Where commands name the modules that they run as processes."""


def run_without_linux(script: str, folder: Path) -> subprocess.CompletedProcess[str]:
    (folder / "script.py").write_text(script)
    command = [sys.executable, "-P", Path(__file__).with_name("without_linux.py"), folder / "script.py"]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_every_command_imports_or_says_that_it_needs_linux(tmp_path):
    done = run_without_linux(COMMANDS, tmp_path)
    assert done.returncode == 0, done.stderr
    assert set(done.stdout.splitlines()) == NEED_LINUX


@pytest.mark.system  # they load PyTorch and transformers
def test_the_converters_import(tmp_path):
    places = [ROOT / "agent" / name for name in STARTERS]
    files = [file for place in places for file in ([place] if place.is_file() else place.rglob("*.py"))]
    modules = {
        name
        for file in files
        for name in re.findall(r'"(agent\.(?:features\.\w+\.)?workers\.[\w.]+)"', file.read_text())
    }
    assert "agent.features.tables.workers.push_check" in modules
    modules |= {"agent.workers.bundles.wheel_unpacking", "agent.workers.training.module_conversion"}
    modules |= {f"agent.features.language.workers.comparison.{kind}_comparison" for kind in ("decoder", "encoder")}
    done = run_without_linux("".join(f"import {name}\n" for name in sorted(modules)), tmp_path)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("module", ["agent.drivers.system.open_files", "agent.workers.sandbox.user_namespace"])
def test_a_module_that_needs_linux_is_noticed(module, tmp_path):
    done = run_without_linux(f"import {module}", tmp_path)
    assert re.search("No module named 'resource'|there is no library", done.stderr)
