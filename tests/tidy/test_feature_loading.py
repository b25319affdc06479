"""What the manifests of the features refer to exists, and is not imported before it is needed."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from agent.drivers.system.feature_registry import list_features, load, load_all
from agent.simulation.fleet.world import MACHINES

ROOT = Path(__file__).parents[2]


def find_references(value):
    if isinstance(value, tuple):
        return [reference for part in value for reference in find_references(part)]
    return [value] if isinstance(value, str) and ":" in value else []


@pytest.mark.parametrize("feature", list_features(), ids=lambda feature: feature.name)
def test_everything_that_a_manifest_refers_to_exists(feature):
    for reference in find_references(feature.manifest):
        assert load(feature.qualify(reference)) is not None


def test_each_part_names_the_class_that_it_extends():
    """Otherwise the core would go on with its own class after that was renamed."""
    parts = [(feature, part) for feature in list_features() for part in feature.manifest.parts]
    bases = [load(feature.qualify(part.subclass)).__base__.__name__ for feature, part in parts]
    assert bases == [part.replaces for _, part in parts]


def test_the_simulator_runs_the_machines_of_all_features():
    assert list(MACHINES) == load_all(lambda manifest: manifest.machines)


@pytest.mark.parametrize(
    ("code", "allowed"),
    [
        ("from agent.cli import parser; parser.build()", {"manifest"}),
        ("from agent.config import read; read.parse('')", {"manifest", "settings"}),
    ],
    ids=["parser", "settings"],
)
def test_commands_import_only_the_declarations_of_features(code, allowed):
    command = [sys.executable, "-c", f"{code}; import sys; print(*sys.modules)"]
    modules = subprocess.check_output(command, cwd=ROOT, text=True, timeout=60)
    assert set(re.findall(r"agent\.features\.\w+\.(\w+)", modules)) == allowed


def test_the_routes_of_the_gateway_import_no_code_for_language_models():
    code = "import agent.gateway.__main__, tests.gateway_routes, sys; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], cwd=ROOT, text=True, timeout=60)
    imported = set(re.findall(r"agent\.features\.(?:language|model_servers|pipelines)\.(\S+)", modules))
    table = {"gateway", "gateway.routes", "gateway.openai", "gateway.openai.document", "logic", "logic.api_limits"}
    assert imported == {"manifest", *table}
