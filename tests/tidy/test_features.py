"""The manifests of the features say what their code does. import-linter checks the layers."""

import ast
import re
from pathlib import Path

import pytest

from agent.drivers.system.feature_registry import list_features
from agent.features import NAMES

AGENT = Path(__file__).parents[2] / "agent"
NAMED_FEATURE = re.compile(r"\bagent[./]features[./](\w+)")
each_feature = pytest.mark.parametrize("feature", list_features(), ids=lambda feature: feature.name)


def find_used_features(path):
    """The features that a module imports, or names in a string other than a docstring."""
    text = path.read_text()
    if not re.search(r"agent[./]features", text):  # parsing all files would take seconds
        return set()
    nodes = list(ast.walk(ast.parse(text)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    names = []
    for node in nodes:
        if isinstance(node, ast.ImportFrom):
            names += [f"{node.module}.{alias.name}" for alias in node.names]
        elif isinstance(node, ast.Import):
            names += [alias.name for alias in node.names]
        elif isinstance(node, ast.Constant) and node not in docstrings:
            names.append(str(node.value))
    return {feature for name in names for feature in NAMED_FEATURE.findall(name)}


def test_the_list_names_every_folder_once():
    folders = {path.relative_to(AGENT).parts[1] for path in AGENT.glob("features/*/**/*.py")}
    forgotten = ", ".join(sorted(folders - set(NAMES)))
    assert not forgotten, f"add {forgotten} to NAMES in agent/features/__init__.py, before web_ui"
    assert sorted(NAMES) == sorted(folders)


@each_feature
def test_a_manifest_requires_exactly_the_features_that_its_code_uses(feature):
    used = {name for path in feature.folder.rglob("*.py") for name in find_used_features(path)}
    assert used - {feature.name} == set(feature.manifest.requires)


def test_the_core_names_no_feature_in_a_string():
    above = (AGENT / "features", AGENT / "client", AGENT / "simulation", AGENT / "drivers/launcher_rank.py")
    core = (path for path in AGENT.rglob("*.py") if not any(map(path.is_relative_to, above)))
    assert {path: used for path in core if (used := find_used_features(path))} == {}


@each_feature
def test_a_manifest_imports_only_its_own_types(feature):
    imported = re.findall(r"(?m)^ *(?:from|import) (\S+)", (feature.folder / "manifest.py").read_text())
    assert imported == ["agent.foundation.feature_manifest"]
