"""The job files in examples/ are valid, and the code that they name is complete."""

import tomllib
from pathlib import Path

import pytest

from agent.cli.jobs.code_bundling import make_bundle
from agent.federation.job_spec import parse_job_spec

EXAMPLES = Path(__file__).parents[2] / "examples"


@pytest.mark.parametrize("path", sorted(EXAMPLES.rglob("*.toml")), ids=lambda path: str(path.relative_to(EXAMPLES)))
def test_a_job_can_be_submitted(path: Path) -> None:
    text = path.read_text()
    spec = parse_job_spec(tomllib.loads(text), text)
    if spec.code:
        bundle = make_bundle(spec, path)
        is_folder = (path.parent / spec.code).is_dir()
        assert bundle.main == ("main.py" if is_folder else spec.code)
        assert len(bundle.packed()) > 500
