"""Unit tests mirror the sources: a person finds the test of a module without searching.

``tests/unit/<package>/test_<module>.py`` tests ``agent/<package>/<module>.py``; a longer name
(``test_<module>_<aspect>.py``) tests an aspect of it. Since test files need names of their own, the
package or the feature may stand before the module (``test_identity_admin.py``).
"""

import re
from pathlib import Path

from agent.features import NAMES

ROOT = Path(__file__).parents[2]
UNIT = ROOT / "tests/unit"
TESTS = sorted((ROOT / "tests").rglob("test_*.py"))
AGENT = sorted((ROOT / "agent").rglob("*.py"))

IMPORT = re.compile(r"^ *(?:from ([\w.]+) )?import (\([^)]*\)|.*)", re.MULTILINE)
MODULE = re.compile(r"""["'](agent\.[\w.]+)["':]""")
COMMAND = re.compile(r"""["' ]([\w.]+):\w+["' ]""")

UNTESTED: frozenset[str] = frozenset()
"""Modules that no test imports or starts, not even through another module of theirs. Only shrinks."""


def test_every_unit_test_belongs_to_a_module() -> None:
    strays = []
    for path in sorted(UNIT.rglob("test_*.py")):
        package = ROOT / "agent" / path.parent.relative_to(UNIT)
        stem = path.stem.removeprefix("test_")
        prefixes = {package.name, *(name for name in NAMES if package.is_relative_to(ROOT / "agent/features" / name))}
        names = {
            "_".join(words[:length])
            for words in (stem.split("_"), *(stem.removeprefix(f"{prefix}_").split("_") for prefix in prefixes))
            for length in range(1, len(words) + 1)
        }
        if not any((package / f"{name}.py").is_file() or (package / name).is_dir() for name in names):
            strays.append(str(path.relative_to(ROOT)))
    assert strays == [], "name these test files after the module that they test"


def test_every_module_is_used_by_a_test() -> None:
    wanted = {_dotted(path) for path in AGENT if path.name not in {"__init__.py", "__main__.py"}}
    imports = {_dotted(path): _imports(path) for path in AGENT}
    reached: set[str] = set()
    waiting = [name for path in TESTS for name in _imports(path)]
    while waiting:
        name = waiting.pop()
        if name not in reached:
            reached.add(name)
            waiting.extend(imports.get(name, ()))
            waiting.extend(imports.get(f"{name}.__main__", ()))
    assert wanted - reached == UNTESTED


def _dotted(path: Path) -> str:
    name = ".".join(path.relative_to(ROOT).with_suffix("").parts)
    return name.removesuffix(".__init__")


def _imports(path: Path) -> set[str]:
    """Modules that a file imports or names: ``agent.workers.onnx.model_worker``, ``site.join:join`` of the CLI."""
    text = path.read_text()  # a parser would take seconds for all files
    if path == ROOT / "agent/cli/parser.py":  # its tables name the modules of the commands
        text += "".join(table.read_text() for table in path.parent.glob("*/commands.txt"))
    found = {f"agent.cli.{name}" for name in COMMAND.findall(text)} | {*MODULE.findall(text)}
    if path == ROOT / "agent/drivers/system/feature_registry.py":  # it loads the manifests, and what they name
        found |= {f"agent.features.{name}.manifest" for name in NAMES}
    if path.match("features/*/manifest.py"):
        text_of_tables = "".join(table.read_text() for table in path.parent.glob("*/commands.txt"))
        found |= {f"agent.features.{path.parent.name}.{name}" for name in COMMAND.findall(text + text_of_tables)}
        found |= {f"agent.features.{path.parent.name}.{name}" for name in re.findall(r'"(workers\.[\w.]+)"', text)}
    for module, names in IMPORT.findall(text):
        found |= {module, *(f"{module}.{name}" for name in re.findall(r"\w+", names))}
        found |= set() if module else {*re.findall(r"[\w.]+", names)}
    return found
