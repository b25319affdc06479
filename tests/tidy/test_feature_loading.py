"""What the manifests of the features refer to exists, and is not imported before it is needed."""

import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import get_args

import pytest

from agent.daemon.upgrades.import_check import import_features
from agent.drivers.system.feature_registry import list_features, load, load_all
from agent.foundation.feature_manifest import Daemon, Manifest, OnDemand, Reference
from agent.simulation.fleet.world import MACHINES

ROOT = Path(__file__).parents[2]


def find_references(value, annotation=None):
    """Return the strings in fields of the type ``Reference``, whatever they look like."""
    if hasattr(value, "_fields"):
        fields = zip(value, type(value).__annotations__.values(), strict=True)
        return [reference for field in fields for reference in find_references(*field)]
    if isinstance(value, tuple):
        return [reference for entry in value for reference in find_references(entry, get_args(annotation)[0])]
    return [value] if value and Reference in (annotation, *get_args(annotation)) else []


def test_a_reference_without_a_colon_is_found_too():
    wirings = ("daemon.feature.wire", OnDemand("a:b", "c.d"))
    manifest = Manifest(requires=("streams",), daemon=Daemon(wirings))
    assert find_references(manifest) == ["daemon.feature.wire", "a:b", "c.d"]


@pytest.mark.parametrize("feature", list_features(), ids=lambda feature: feature.name)
def test_everything_that_a_manifest_refers_to_exists(feature):
    for reference in find_references(feature.manifest):
        assert load(feature.qualify(reference)) is not None
    for worker in feature.manifest.models.workers:
        assert find_spec(feature.qualify(worker.module)), f"{feature.name} has no module {worker.module}"


def test_exactly_the_wirings_that_are_not_on_demand_are_async():
    import_features()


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
