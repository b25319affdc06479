"""The job files in examples/ are valid, the code that they name is complete, and scripts say what to install."""

import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from agent.cli.jobs.code_bundling import make_bundle
from agent.drivers.training.job_files import parse_job_file

EXAMPLES = Path(__file__).parents[2] / "examples"
JOBS = [path for path in sorted(EXAMPLES.rglob("*.toml")) if not path.with_name("fleet.toml").exists()]
"""A folder with a fleet file is a whole deployment, whose own test uses all its files."""


@pytest.mark.parametrize("path", JOBS, ids=lambda path: str(path.relative_to(EXAMPLES)))
def test_a_job_can_be_submitted(path: Path) -> None:
    text = path.read_text()
    spec = parse_job_file(tomllib.loads(text), text)
    if spec.code:
        bundle = make_bundle(spec, path)
        is_folder = (path.parent / spec.code).is_dir() or spec.code.startswith("recipe:")
        assert bundle.main == ("main.py" if is_folder else spec.code)
        assert len(bundle.packed()) > 500


@pytest.mark.process
@pytest.mark.parametrize(
    "script",
    sorted(str(path.relative_to(EXAMPLES)) for path in EXAMPLES.rglob("*.py") if "sys.argv" in path.read_text()),
)
def test_a_script_needs_no_package_or_says_how_to_install_it(script: str, tmp_path: Path) -> None:
    without_packages = [sys.executable, "-I", "-S", EXAMPLES / script, tmp_path]
    done = subprocess.run(without_packages, capture_output=True, text=True, check=False, timeout=60)
    assert done.returncode == 0 or re.match(r"No module named '\w+': run `(make|pip) install", done.stderr), done.stderr
