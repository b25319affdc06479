"""Checks the keys of a job file that belong to the job's own code."""

import json
import re
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

from packaging.requirements import InvalidRequirement, Requirement

from agent.foundation.toml_reading import Matches, Problem
from agent.logic.bundles.code_bundle import ARGUMENTS_CHARS_MAX, CLASSES_MAX, TEXT_CHARS_MAX
from agent.logic.bundles.column_kinds import TYPES

BUNDLED = (
    "needs",
    "classes",
    "types",
    "statistics",
    "arguments",
    "share",
    "processes",
    "time_column",
    "group_column",
    "predict",
)
"""Keys that travel in the code's bundle, not in the job."""
LOWER_IS_BETTER = ("loss", "mae", "mse", "rmse")
OF_RECIPES = ("accuracy", "precision", "recall", "f1", "auc", "-loss")
IS_PATTERN = Matches(re.compile(rf"\S{{1,{TEXT_CHARS_MAX}}}"), "it must match names of parameters, such as head.*")
IS_COLUMN = Matches(re.compile(rf".{{0,{TEXT_CHARS_MAX}}}"), "it must be the name of a column")
IS_METRIC = Matches(re.compile(r"(?:-?\w[\w .:/%@()+-]{0,31})?"), "it must be a metric, such as auc or -mae")


def package_requirement(value: object) -> str | None:
    """Checks that it is a package as for pip, without an address: sites compare it with the versions that they have."""
    try:
        is_plain = len(str(value)) <= TEXT_CHARS_MAX and Requirement(str(value)).url is None
    except InvalidRequirement:
        is_plain = False
    return None if is_plain else f"is {value!r}; it must be a package, such as numpy>=2"


def problems_of_code(raw: Mapping[str, Any], keys_of_recipe: tuple[str, ...] | None) -> Iterator[Problem]:
    """Problems of ``recipe``, ``code`` and the keys that belong to them.

    ``keys_of_recipe``: the keys of own code that a feature's recipe has too; None: the job has no such recipe.
    """
    if "recipe" in raw:
        yield from _problems_of_recipe(raw, keys_of_recipe)
    elif not raw.get("code"):
        text = 'the file has neither code nor recipe; add your model, e.g. code = "model.py"'
        yield Problem((), text)
    elif (best := raw.get("best")) in LOWER_IS_BETTER:
        text = f'best = "{best}" selects the round with the highest {best}; write best = "-{best}"'
        yield Problem(("best",), text)
    checks: dict[str, Callable[[str, object], str]] = {
        "classes": _problem_of_classes,
        "arguments": _problem_of_argument,
        "types": partial(_problem_of_type, raw.get("classes")),
    }
    for key, check in checks.items():
        if isinstance(table := raw.get(key), dict):
            for name, value in table.items():
                if text := check(name, value):
                    yield Problem((key, name), f"{key}.{name} {text}")
    if len(json.dumps(raw.get("arguments"), default=str)) > ARGUMENTS_CHARS_MAX:
        text = f"arguments take more than {ARGUMENTS_CHARS_MAX} characters; put them into a file beside the code"
        yield Problem(("arguments",), text)


def _problems_of_recipe(raw: Mapping[str, Any], keys_of_recipe: tuple[str, ...] | None) -> Iterator[Problem]:
    if "code" in raw:
        yield Problem(("recipe",), "recipe does not go with code: remove one of them")
    for key in (*BUNDLED, "base", "wheels"):
        if key in raw and "code" not in raw and key not in (keys_of_recipe or ()):
            yield Problem((key,), f"{key} does nothing without code")
    has_own_metrics = keys_of_recipe is not None
    if not has_own_metrics and raw.get("best", "") not in ("", *OF_RECIPES):
        yield Problem(("best",), f"best must be one of {', '.join(OF_RECIPES)}: recipes have no other metric")


def with_classes_as_text(raw: Mapping[str, Any]) -> Mapping[str, Any]:
    """Let a job file write classes such as 0 and 1, or false and true, without quotes."""
    if not isinstance(raw.get("classes"), dict):
        return raw
    classes = dict(raw["classes"])
    for column, names in classes.items():
        if isinstance(names, list):
            classes[column] = [json.dumps(name) if isinstance(name, int) else name for name in names]
    return {**raw, "classes": classes}


def _problem_of_classes(column: str, names: object) -> str:
    if not isinstance(names, list) or not all(isinstance(name, str) for name in names):
        return 'must be a list of texts, for example ["no", "yes"]'
    if len(set(names)) < len(names):
        return "names a class twice"
    if not 0 < len(names) <= CLASSES_MAX:
        return f"has {len(names)} classes; it must have from 1 to {CLASSES_MAX}"
    is_long = max(map(len, (column, *names))) > TEXT_CHARS_MAX
    return f"has a name of more than {TEXT_CHARS_MAX} characters" if is_long else ""


def _problem_of_type(classes: object, column: str, name: object) -> str:
    if name not in TYPES:
        return f"is {name!r}; it must be one of {', '.join(TYPES)}"
    if isinstance(classes, dict) and column.casefold() in map(str.casefold, classes):
        return "is also in classes, which makes it int64; remove one of them"
    if column.casefold() != "image" and name in ("grey", "rgb"):
        return f"is {name!r}, which is only for the column image of a directory"
    is_long = len(column) > TEXT_CHARS_MAX
    return f"has a name of more than {TEXT_CHARS_MAX} characters" if is_long else ""


def _problem_of_argument(name: str, value: object) -> str:
    if not name.isidentifier():
        return "is not the name of an argument in Python"
    try:
        json.dumps(value, allow_nan=False)
    except TypeError:
        return "has a date or time; write it as text, in quotes"
    except ValueError:
        return "is infinite or not a number"
    return ""
