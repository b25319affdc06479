"""Finds what a job's code may lack at other sites, although it runs on the author's machine.

Sites may not have the packages that she has, and their data may not have all the classes of her sample.
"""

import ast
import json
import re
import sys
from collections.abc import Collection, Iterator, Mapping
from importlib.metadata import packages_distributions, version
from typing import Any

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from agent.drivers.system.python_command import module_command
from agent.drivers.system.short_process import run_process_async
from agent.logic.bundles.code_bundle import CodeBundle, declaration, words
from agent.logic.training.trainer_messages import LocalData

AT_EVERY_SITE = {"torch", "numpy", "safetensors", "PIL"}
"""Modules of every site that trains."""
OF_SERIES = ("LSTM", "GRU", "RNN", "unfold")
"""Words in code that learns from consecutive rows."""
READ_S_MAX = 600.0
"""Time limit for reading the data: three times what a trainer gets for the same data."""


def unnamed_packages(bundle: CodeBundle) -> Iterator[str]:
    """Describe each package that the source imports and the job does not name."""
    named = {canonicalize_name(Requirement(need).name) for need in bundle.needs}
    own = {file.path.split("/")[0].removesuffix(".py") for file in bundle.files}
    installed = packages_distributions()
    for module in sorted({*_imported(bundle)} - own - AT_EVERY_SITE - sys.stdlib_module_names):
        packages = installed.get(module, [])
        if packages and named.isdisjoint(map(canonicalize_name, packages)):
            needed = json.dumps([*bundle.needs, f"{packages[0]}=={version(packages[0])}"])
            yield f"sites may lack {module}, which the code imports: add needs = {needed}"


def _imported(bundle: CodeBundle) -> Iterator[str]:
    """Top-level names of the modules that the source imports."""
    for file in bundle.files:
        if not file.path.endswith(".py"):
            continue
        for node in ast.walk(ast.parse(file.content)):
            if isinstance(node, ast.Import):
                yield from (name.name.split(".")[0] for name in node.names)
            elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
                yield node.module.split(".")[0]


def _names_in_sets(bundle: CodeBundle, columns: Collection[str]) -> Iterator[str]:
    """Describe each name of a column that a set cannot find, because those of the table are in lower case."""
    for file in bundle.files:
        if not file.path.endswith(".py"):
            continue
        sets = (node for node in ast.walk(ast.parse(file.content)) if isinstance(node, ast.Set))
        for constant in (element for node in sets for element in node.elts if isinstance(element, ast.Constant)):
            name = constant.value
            if isinstance(name, str) and name != name.casefold() and name.casefold() in columns:
                yield (
                    f"{file.path}:{constant.lineno}: the set does not match the column {name!r}, because the table's"
                    f" column names are in lower case: write {name.casefold()!r}"
                )


async def read_columns(sample: LocalData) -> Mapping[str, Any]:
    """Return what ``agent.workers.data.dataset_summary`` tells of the sample; empty if it cannot be read."""
    command = module_command("agent.workers.data.dataset_summary", sample.path, sample.query, str(sample.notation))
    done = await run_process_async(command, READ_S_MAX)
    found: Mapping[str, Any] = {} if done.failure else json.loads(done.output)
    return found


def time_series_hint(summary: Mapping[str, Any], bundle: CodeBundle) -> str:
    """Say what code for time series needs, if this seems to be some; ``summary``: see ``read_columns``."""
    columns: list[str] = summary.get("sorted", [])
    known = words(bundle)
    if bundle.time_column or not columns or not any(method in known for method in OF_SERIES):
        return ""
    return (
        "if neighbouring rows belong together, name the column with their time in the job file, such as"
        f" time_column = {json.dumps(columns[0], ensure_ascii=False)}; otherwise random rows are held out"
    )


def column_problems(summary: Mapping[str, Any], bundle: CodeBundle) -> list[str]:
    """Describe columns that the job names wrongly, and those of text that it uses and that seem to have classes.

    ``summary``: see ``read_columns``.
    """
    columns: list[str] = summary.get("columns", [])
    found: Mapping[str, list[str]] = summary.get("classes", {})
    named = [("classes", class_list.column) for class_list in bundle.classes]
    named += [("types", column) for column, _ in bundle.types]
    declared = {column.casefold() for _, column in named}
    wrong = [
        f"{key} names {column!r}, which is not a column of the data; the columns are: {', '.join(columns)}"
        for key, column in named
        if columns and column.casefold() not in columns
    ]
    source = b"\n".join(file.content for file in bundle.files).decode(errors="replace").lower()
    missing = {
        name: values
        for name, values in found.items()
        if name not in declared and re.search(rf"(?<!\w){re.escape(name)}(?!\w)", source)
    }
    return [*wrong, *_names_in_sets(bundle, columns), *_classes_to_add(bundle, missing)]


def _classes_to_add(bundle: CodeBundle, missing: Mapping[str, list[str]]) -> Iterator[str]:
    """Give the whole line for the job file, because a TOML table cannot be written in two places."""
    if missing:
        known = {class_list.column: class_list.names for class_list in bundle.classes}
        yield (
            f"a site that lacks a class of {', '.join(missing)} would number the others differently:"
            f" {'extend' if known else 'add'} {declaration({**known, **missing})}"
        )
