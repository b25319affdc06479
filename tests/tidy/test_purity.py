"""The pure packages touch no file. import-linter forbids ``os`` and the like; this finds what needs no such import."""

import ast
import tomllib
from pathlib import Path, PurePath

import pytest

ROOT = Path(__file__).parents[2]
FILE_METHODS = {name for name in {*dir(Path)} - {*dir(PurePath)} if not name.startswith("_")} - {"replace"}
"""``replace`` is left out, because strings have it too."""
ALLOWED = {"agent/logic/serving/onnx/editable_model.py": {"read_bytes"}}
"""It loads the compiled ONNX schema, which is part of the program like a module."""


def list_pure_files() -> list[Path]:
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    (contract,) = (contract for contract in contracts if contract["name"] == "Machines are pure")
    patterns = [package.replace(".", "/") for package in contract["source_modules"]]
    return [file for pattern in patterns for end in (".py", "/**/*.py") for file in ROOT.glob(pattern + end)]


def find_file_calls(source: str) -> set[str]:
    """Return the names of the calls that reach the file system.

    Machines have methods such as ``open`` too, so methods count only in modules that name a source of paths.
    """
    has_paths = "pathlib" in source or "importlib" in source
    if not has_paths and "open(" not in source:
        return set()
    called = [node.func for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call)]
    functions = {function.id for function in called if isinstance(function, ast.Name)}
    methods = {method.attr for method in called if isinstance(method, ast.Attribute) and has_paths}
    return (functions & {"open"}) | (methods & FILE_METHODS)


def test_pure_packages_touch_no_file():
    calls = {str(file.relative_to(ROOT)): find_file_calls(file.read_text()) for file in list_pure_files()}
    assert {name: found for name, found in calls.items() if found} == ALLOWED, "move the I/O to a driver"


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("open(name)", {"open"}),
        ("from pathlib import Path\nPath(name).open()", {"open"}),
        ("from pathlib import Path\n(folder / name).is_file()", {"is_file"}),
        ("from pathlib import Path\nPath(name).with_suffix('.txt')", set()),
        ("cohort.open(now)", set()),
    ],
)
def test_only_calls_that_reach_the_file_system_are_found(source, expected):
    assert find_file_calls(source) == expected
