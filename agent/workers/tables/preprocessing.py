"""Converts the steps of a scikit-learn pipeline before its last one.

skl2onnx converts each step, except for those that it would round to float32, or cannot give missing categories.
"""

from collections.abc import Sequence
from contextlib import suppress
from copy import copy
from dataclasses import replace
from functools import reduce
from typing import Any, Final

import numpy as np
import pandas as pd
import skl2onnx
from scipy.sparse import issparse
from sklearn import preprocessing
from sklearn.base import MetaEstimatorMixin
from sklearn.compose import ColumnTransformer, TransformedTargetRegressor
from sklearn.feature_extraction.text import CountVectorizer, TfidfTransformer, TfidfVectorizer
from sklearn.feature_selection import SelectorMixin
from sklearn.impute import SimpleImputer
from sklearn.pipeline import FeatureUnion, Pipeline
from sklearn.utils import check_array

from agent.foundation.errors import UsageError
from agent.workers.tables.columns import are_numbers, named_categories
from agent.workers.tables.graph import ML, OPSETS, Feature, Graph, Table, session_of
from agent.workers.tables.vectorizers import counted, weighted

_ENCODERS: Final = (preprocessing.OneHotEncoder, preprocessing.OrdinalEncoder, preprocessing.TargetEncoder)
_FUNCTIONS: Final[dict[Any, str]] = {np.log: "Log", np.log1p: "Log", np.exp: "Exp", np.expm1: "Exp", np.sqrt: "Sqrt"}


def steps_of(model: Any) -> list[Any]:
    """Return the steps of nested pipelines and searches in one list."""
    if hasattr(model, "best_estimator_"):
        return steps_of(model.best_estimator_)
    if type(model).__name__ == "FrozenEstimator":
        return steps_of(model.estimator)
    if isinstance(model, Pipeline):
        return [inner for _, step in model.steps for inner in steps_of(step)]
    return [] if model in (None, "passthrough") else [model]


def reads_texts(model: Any) -> bool:
    """Whether the model takes a list of texts instead of a table."""
    first = steps_of(model)[0]
    if isinstance(first, FeatureUnion):
        return any(reads_texts(inner) for _, inner in first.transformer_list if not isinstance(inner, str))
    if (inner := getattr(first, "estimator", None)) is not None:
        return reads_texts(inner)
    return type(first).__module__ == CountVectorizer.__module__ and not isinstance(first, TfidfTransformer)


def treats_columns_alike(model: Any) -> bool:
    """Whether a missing number is certain to be accepted either in all columns or in none."""
    choosing = (
        ColumnTransformer,
        FeatureUnion,
        SelectorMixin,
        MetaEstimatorMixin,
        TransformedTargetRegressor,
        *_ENCODERS,
    )
    return not any(isinstance(step, choosing) or getattr(step, "add_indicator", False) for step in steps_of(model))


def run_steps(steps: Sequence[Any], frame: Any) -> Any:
    """Transform rows with the original."""
    return reduce(lambda rows, step: step.transform(rows), steps, frame)


def transformed(graph: Graph, table: Table, steps: Sequence[Any]) -> Table:
    """Add the steps to the graph."""
    while steps:
        count = 2 if isinstance(steps[0], SimpleImputer) and steps[1:] and isinstance(steps[1], _ENCODERS) else 1
        is_encoder = isinstance(steps[count - 1], _ENCODERS)
        table = _encoded(graph, table, steps[:count]) if is_encoder else _step(graph, table, steps[0])
        steps = steps[count:]
    return table


def _step(graph: Graph, table: Table, step: Any) -> Table:  # noqa: PLR0911 - one for each kind of step
    if isinstance(step, CountVectorizer | TfidfTransformer):
        table = counted(graph, table, step) if isinstance(step, CountVectorizer) else table
        return weighted(graph, table, step) if isinstance(step, TfidfVectorizer | TfidfTransformer) else table
    if isinstance(step, ColumnTransformer | FeatureUnion):
        return _side_by_side(graph, table, step)
    if isinstance(step, SelectorMixin):
        return graph.select(Table(table.read(), table.features), step.get_support(indices=True))
    if isinstance(step, SimpleImputer):
        return _imputed(graph, table, step)
    if isinstance(step, preprocessing.StandardScaler | preprocessing.RobustScaler | preprocessing.MinMaxScaler):
        return _scaled(graph, table, step)
    if isinstance(step, preprocessing.FunctionTransformer):
        return applied(graph, table, step.func)
    (tensor, *_), (example, *_) = by_skl2onnx(graph, table, step)
    return Table(graph.cast(tensor), [Feature()] * example.shape[1])


def by_skl2onnx(graph: Graph, table: Table, step: Any, *, is_float32: bool = False) -> tuple[list[str], list[Any]]:
    """Add a step, in float64 if ONNX Runtime has its operators for that; return its outputs, and examples of them."""
    if type(step).__module__.startswith("sklearn.feature_extraction"):
        raise UsageError(
            f"{type(step).__name__} is not supported",
            why="of the vectorizers, only CountVectorizer and TfidfVectorizer are",
        )
    for key in ("support_vectors_", "_fit_X", "theta_", "cluster_centers_", "mean_", "means_"):
        if isinstance(rows := getattr(step, key, None), np.ndarray):
            for feature, values in zip(table.features, np.atleast_2d(rows).T, strict=False):
                feature.mark(values)
    if getattr(step, "flatten_transform", False):  # skl2onnx refuses this default, which changes no prediction
        step = copy(step).set_params(flatten_transform=False)
    reason = ""
    for real in (np.float32,) if is_float32 else (np.float64, np.float32):
        example = np.ones((2, len(table.features)), real)
        try:
            model = skl2onnx.to_onnx(step, example, "step", target_opset={"": OPSETS[""], ML: 3})
            for node in [node for node in model.graph.node if node.op_type == "ZipMap"]:  # not all have the option
                model.graph.output[1].Clear()
                model.graph.output[1].name = node.input[0]
                model.graph.node.remove(node)
            examples = session_of(model.SerializeToString()).run(None, {"X": example})
        except Exception as error:  # noqa: BLE001 - the two libraries raise many kinds
            reason = " ".join(str(error).split()).partition(". ")[0]
        else:
            return graph.include(model, table.read()), examples
    raise UsageError(f"skl2onnx cannot convert {type(step).__name__}", why=reason[:200])


def applied(graph: Graph, table: Table, function: Any) -> Table:
    """Add the function of a ``FunctionTransformer``."""
    if function is None or getattr(function, "func", None) is check_array:
        return table
    if function not in _FUNCTIONS:
        known = ", ".join(known.__name__ for known in _FUNCTIONS)
        name = getattr(function, "__name__", type(function).__name__)
        raise UsageError(f"the function {name} is not supported", why=f"only NumPy's {known} are")
    tensor = graph.add(_FUNCTIONS[function], graph.add("Add", table.read(), float(function is np.log1p)))
    return Table(graph.add("Sub", tensor, float(function is np.expm1)), [Feature()] * len(table.features))


def _side_by_side(graph: Graph, table: Table, step: Any) -> Table:
    parts, is_union = [], isinstance(step, FeatureUnion)
    for name, inner, *_ in step.transformer_list if is_union else step.transformers_:
        # The public attributes have the columns in any of six forms.
        places = range(len(table.features)) if is_union else step._transformer_to_input_indices[name]  # noqa: SLF001
        if inner != "drop" and len(places):
            part = transformed(graph, graph.select(table, places), steps_of(inner))
            if (weight := (step.transformer_weights or {}).get(name)) is not None:
                part = Table(graph.add("Mul", part.read(), float(weight)), [Feature()] * len(part.features))
            parts.append(part)
    return graph.join(parts)


def _imputed(graph: Graph, table: Table, step: Any) -> Table:
    if any(isinstance(value, str) for value in step.statistics_):
        raise UsageError("a SimpleImputer of texts is supported only directly before their encoder")
    cells, values, missing = table.read(), step.statistics_.astype(float), step.missing_values
    is_missing = graph.add("IsNaN", cells) if pd.isna(missing) else graph.add("Equal", cells, float(missing))
    for feature, value in zip(table.features, values, strict=True):
        feature.mark([value] if pd.isna(missing) else [value, missing])
    features = [replace(feature, is_raw=False) for feature in table.features]
    filled = Table(graph.add("Where", is_missing, values, cells), features)
    parts = [graph.select(filled, np.flatnonzero(~np.isnan(values)).tolist())]
    if step.add_indicator:
        parts.append(graph.select(Table(graph.cast(is_missing), [Feature()] * len(values)), step.indicator_.features_))
    return graph.join(parts)


def _scaled(graph: Graph, table: Table, step: Any) -> Table:
    """Use scikit-learn's own order of operations, since the last bit can decide a tree's branch."""
    zeros = np.zeros(len(table.features))
    scale = zeros + (1 if step.scale_ is None else step.scale_)
    if isinstance(step, preprocessing.MinMaxScaler):
        tensor = graph.add("Add", graph.add("Mul", table.read(), scale), zeros + step.min_)
        tensor = graph.add("Clip", tensor, *map(float, step.feature_range)) if step.clip else tensor
        center, scale = -step.min_ / scale, 1 / scale
    else:
        center = step.mean_ if getattr(step, "with_mean", False) else getattr(step, "center_", None)
        center = zeros + (0 if center is None else center)
        tensor = graph.add("Div", graph.add("Sub", table.read(), center), scale)
    features = [
        Feature(feature.column, scale=feature.scale * factor, offset=feature.scale * shift + feature.offset)
        for feature, factor, shift in zip(table.features, scale, center, strict=True)
    ]
    for feature in features:
        feature.mark((-1, 0, 0.5, 1))
    return Table(tensor, features)


def _encoded(graph: Graph, table: Table, steps: Sequence[Any]) -> Table:
    """Record what an encoder makes of each category, so that all its options hold without being written again."""
    known, missing = steps[-1].categories_[: len(table.features)], getattr(steps[0], "missing_values", np.nan)
    named = [
        named_categories(
            [*values, *([] if pd.isna(missing) or missing in [*values] else [missing])],
            getattr(feature.column, "name", "a computed column"),
            missing if pd.isna(missing) else np.nan,
        )
        for feature, values in zip(table.features, known, strict=True)
    ]
    dtypes = [float if are_numbers(categories) else object for categories in named]

    def encode(at: int, cells: Sequence[Any]) -> Any:
        columns = [cells if place == at else [values[0]] * len(cells) for place, values in enumerate(known)]
        frame = pd.DataFrame({place: pd.Series(column, dtype=dtypes[place]) for place, column in enumerate(columns)})
        found = run_steps(steps, frame.set_axis(getattr(steps[0], "feature_names_in_", frame.columns), axis=1))
        return np.asarray(found.toarray() if issparse(found) else found, float)

    parts, places, usual = [], list[int](), encode(0, known[0][:1])[0]
    is_free = np.ones(len(usual), bool)
    for at, categories in enumerate(named):
        rows = dict(zip(categories, encode(at, known[at]), strict=False))
        for name in [*categories][len(rows) :]:
            with suppress(ValueError, TypeError):  # then requests with such a cell are refused too
                rows[name] = encode(at, [categories[name]])[0]
        matrix = np.array([*rows.values()])
        is_own = ~np.isclose(matrix, usual, 0, 0, equal_nan=True).all(axis=0)
        is_own = is_own if at < len(named) - 1 else is_free.copy()  # the last also takes the constant outputs
        is_free &= ~is_own
        places += np.flatnonzero(is_own).tolist()
        parts.append(graph.look_up(table, at, {name: categories[name] for name in rows}, dtypes[at], matrix[:, is_own]))
    return graph.select(graph.join([part for part in parts if part.features]), np.argsort(places).tolist())
