"""Finds the parts of a fitted model. It knows classes by name, since a site has only the model's own libraries."""

from collections.abc import Iterator
from functools import partial
from types import FunctionType, MethodType, ModuleType
from typing import Any, Final

import numpy as np

ENCODERS: Final = ("OneHotEncoder", "OrdinalEncoder", "TargetEncoder")
VECTORIZERS: Final = ("CountVectorizer", "TfidfVectorizer", "HashingVectorizer")
THRESHOLDS: Final = ("FixedThresholdClassifier", "TunedThresholdClassifierCV")
LIBRARIES: Final = ("sklearn", "xgboost", "lightgbm", "catboost")


def library_of(part: Any) -> str:
    """Return the top-level module of its class."""
    return type(part).__module__.partition(".")[0]


def is_kind(part: Any, *names: str) -> bool:
    """Whether it is one of these classes of the libraries. A user's subclass is not, since it may do anything."""
    return type(part).__name__ in names and library_of(part) in LIBRARIES


def derives_from(part: Any, *names: str) -> bool:
    """Whether its class or a base class has one of these names."""
    return any(base.__name__ in names for base in type(part).__mro__)


def steps_of(model: Any) -> list[Any]:
    """Return the steps of nested pipelines and searches in one list."""
    if hasattr(model, "best_estimator_"):
        return steps_of(model.best_estimator_)
    if is_kind(model, "FrozenEstimator"):
        return steps_of(model.estimator)
    if derives_from(model, "Pipeline"):
        return [inner for _, step in model.steps for inner in steps_of(step)]
    is_skipped = model is None or (isinstance(model, str) and model == "passthrough")
    return [] if is_skipped else [model]


def reads_texts(model: Any) -> bool:
    """Whether the model takes a list of texts instead of a table."""
    first = steps_of(model)[0]
    if derives_from(first, "FeatureUnion"):
        return any(reads_texts(inner) for _, inner in first.transformer_list if not isinstance(inner, str))
    if (inner := getattr(first, "estimator", None)) is not None:
        return reads_texts(inner)
    return derives_from(first, *VECTORIZERS)


def has_trees(model: Any) -> bool:
    """Whether some part decides by thresholds."""
    parts = walk_parts(model)
    return any(is_kind(part, "Tree", "TreePredictor", "Booster") or library_of(part) == "catboost" for part in parts)


def summarize_error(error: BaseException) -> str:
    """Return a library's error as one short line."""
    text = " ".join(str(error).partition("Stack trace:")[0].split())
    return f"{type(error).__name__}: {text:.300}"


def walk_parts(model: Any) -> Iterator[Any]:
    """Yield the model and every object in it, each once; a pandas object counts as one."""
    seen = {}  # holds the objects, so that no id is used again
    waiting = [model]
    while waiting:
        part = waiting.pop()
        if id(part) in seen or isinstance(part, str | bytes | int | float | np.generic | ModuleType):
            continue
        seen[id(part)] = part
        yield part
        if isinstance(part, dict):
            waiting += part.values()
        elif isinstance(part, list | tuple):
            waiting += part
        elif isinstance(part, np.ndarray) and part.dtype == object:
            waiting += part.ravel().tolist()
        elif isinstance(part, partial):
            waiting += [part.func, part.args, part.keywords]
        elif isinstance(part, MethodType):
            waiting.append(part.__self__)
        elif not isinstance(part, type | FunctionType) and library_of(part) != "pandas":
            waiting += getattr(part, "__dict__", {}).values()
