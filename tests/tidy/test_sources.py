"""What holds for every source file; the tools in pyproject.toml judge the rest."""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
AGENT = sorted((ROOT / "agent").rglob("*.py"))
TESTS = sorted((ROOT / "tests").rglob("*.py"))
UNFINISHED = re.compile(r"\b(TODO|FIXME|XXX|NotImplementedError)\b")
INDEX = re.compile(r"(?:pypi|npmjs)\.(?:org|com)|--index-url|--extra-index-url|--registry", re.IGNORECASE)
IMPORT = re.compile(r"^ *(?:import [\w.]+|from [\w.]+ import )", re.MULTILINE)
MAY_BIND_ONE = re.compile(r"for [\w, ()*]*\bone\b[\w, ()*]* in\b|lambda [^:\n]*\bone\b")
"""Prose matches too, so it only chooses the files that are worth parsing."""
PUBLIC = ["agent/client/__init__.py"]
"""Users import from it, and no module of the agent does."""
PREPARING = ["agent/workers/__init__.py"]
"""It prepares a library before any module of its process imports it."""


def short(path: Path) -> str:
    return str(path.relative_to(ROOT))


def test_nothing_is_left_unfinished() -> None:
    found = [
        f"{short(path)}:{number}"
        for path in AGENT
        for number, line in enumerate(path.read_text().splitlines(), start=1)
        if UNFINISHED.search(line)
    ]
    assert found == []


def test_loop_variables_name_the_thing() -> None:
    """Write `for site in sites` and `lambda site:`; the name `one` tells the reader nothing."""
    found = [f"{short(path)}:{line}" for path in AGENT for line in _lines_that_bind_one(path.read_text())]
    assert found == []


def _lines_that_bind_one(source: str) -> list[int]:
    if not MAY_BIND_ONE.search(source):
        return []
    lines = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.For | ast.AsyncFor | ast.comprehension):
            lines += [name.lineno for name in ast.walk(node.target) if isinstance(name, ast.Name) and name.id == "one"]
        elif isinstance(node, ast.Lambda):
            lines += [argument.lineno for argument in node.args.args if argument.arg == "one"]
    return lines


def test_packages_import_nothing() -> None:
    packages = [path for path in AGENT if path.name == "__init__.py"]
    assert [short(path) for path in packages if IMPORT.search(path.read_text())] == PUBLIC + PREPARING


def test_no_file_names_a_package_index() -> None:
    looked_at = [
        *AGENT,
        ROOT / "Makefile",
        ROOT / "constraints.txt",
        ROOT / "pyproject.toml",
        *(path for folder in ("packaging", ".ci", "systemd") for path in (ROOT / folder).rglob("*")),
    ]
    found = [short(path) for path in looked_at if path.is_file() and INDEX.search(_text(path))]
    assert found == []


def _text(path: Path) -> str:
    return path.read_text(errors="replace")


def test_test_files_have_names_of_their_own() -> None:
    names = [path.name for path in TESTS if path.name != "conftest.py"]
    assert sorted({name for name in names if names.count(name) > 1}) == []
