"""Converts the steps of a scikit-learn pipeline before its last one.

skl2onnx converts each step, except for those that it would round to float32, or cannot give missing categories.
"""

from collections.abc import Sequence
from contextlib import suppress
from copy import copy
from dataclasses import replace
from functools import partial, reduce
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
from sklearn.pipeline import FeatureUnion
from sklearn.utils import check_array

from agent.features.tables.workers.columns import are_numbers, named_categories
from agent.features.tables.workers.graph import ML, OPSETS, Feature, Graph, Table, session_of
from agent.features.tables.workers.model_parts import ENCODERS, steps_of
from agent.features.tables.workers.vectorizers import add_word_counts, weighted
from agent.foundation.errors import UsageError

_ENCODERS: Final = tuple(getattr(preprocessing, name) for name in ENCODERS if hasattr(preprocessing, name))
_FUNCTIONS: Final[dict[Any, str]] = {np.log: "Log", np.log1p: "Log", np.exp: "Exp", np.expm1: "Exp", np.sqrt: "Sqrt"}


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
        table = add_word_counts(graph, table, step) if isinstance(step, CountVectorizer) else table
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
    if example.dtype == np.float32:
        graph.rounding_steps.append(type(step).__name__)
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
    is_union = isinstance(step, FeatureUnion)
    transformers = step.transformer_list if is_union else step.transformers_
    weights = step.transformer_weights or {}
    parts = []
    for name, transformer, *_ in transformers:
        places = range(len(table.features))
        if not is_union:  # the public attributes have the columns in any of six forms
            places = step._transformer_to_input_indices[name]  # noqa: SLF001
        if transformer == "drop" or len(places) == 0:
            continue
        part = transformed(graph, graph.select(table, places), steps_of(transformer))
        weight = weights.get(name)
        if weight is not None:
            tensor = graph.add("Mul", part.read(), float(weight))
            part = Table(tensor, [Feature()] * len(part.features))
        parts.append(part)
    return graph.join(parts)


def _imputed(graph: Graph, table: Table, step: Any) -> Table:
    if any(isinstance(value, str) for value in step.statistics_):
        raise UsageError("a SimpleImputer of texts is supported only directly before their encoder")
    cells = table.read()
    values = step.statistics_.astype(float)
    missing = step.missing_values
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
    scale = _fill_features(table, step.scale_, default=1)
    if isinstance(step, preprocessing.MinMaxScaler):
        tensor = graph.add("Mul", table.read(), scale)
        tensor = graph.add("Add", tensor, _fill_features(table, step.min_))
        if step.clip:
            low, high = step.feature_range
            tensor = graph.add("Clip", tensor, float(low), float(high))
        center = -step.min_ / scale
        scale = 1 / scale
    else:
        attribute = "mean_" if getattr(step, "with_mean", False) else "center_"
        center = _fill_features(table, getattr(step, attribute, None))
        tensor = graph.add("Sub", table.read(), center)
        tensor = graph.add("Div", tensor, scale)

    features = []
    for feature, factor, shift in zip(table.features, scale, center, strict=True):
        offset = feature.scale * shift + feature.offset
        scaled = Feature(feature.column, scale=feature.scale * factor, offset=offset)
        scaled.mark((-1, 0, 0.5, 1))
        features.append(scaled)
    return Table(tensor, features)


def _fill_features(table: Table, parameter: Any, default: float = 0) -> Any:
    """Return a scaler's parameter as a float64 for each feature. One that is switched off is None."""
    if parameter is None:
        parameter = default
    return np.zeros(len(table.features)) + parameter


def _encoded(graph: Graph, table: Table, steps: Sequence[Any]) -> Table:
    """Record what an encoder makes of each category, so that all its options hold without being written again."""
    known = steps[-1].categories_[: len(table.features)]
    missing = getattr(steps[0], "missing_values", np.nan)
    named = [_name_categories(feature, values, missing) for feature, values in zip(table.features, known, strict=True)]
    dtypes = [float if are_numbers(categories) else object for categories in named]
    encode = partial(_run_encoder, steps, known, dtypes)

    usual_outputs = encode(0, known[0][:1])[0]
    is_unclaimed = np.ones(len(usual_outputs), bool)
    parts = []
    output_places: list[int] = []
    for column, categories in enumerate(named):
        outputs = dict(zip(categories, encode(column, known[column]), strict=False))
        unseen_names = list(categories)[len(outputs) :]
        for name in unseen_names:
            with suppress(ValueError, TypeError):  # then requests with such a cell are refused too
                outputs[name] = encode(column, [categories[name]])[0]
        matrix = np.array(list(outputs.values()))

        # An output belongs to the column whose categories change it.
        is_own = ~np.isclose(matrix, usual_outputs, rtol=0, atol=0, equal_nan=True).all(axis=0)
        if column == len(named) - 1:  # the last also takes the constant outputs
            is_own = is_unclaimed.copy()
        is_unclaimed &= ~is_own
        output_places += np.flatnonzero(is_own).tolist()
        accepted = {name: categories[name] for name in outputs}
        parts.append(graph.look_up(table, column, accepted, dtypes[column], matrix[:, is_own]))

    joined = graph.join([part for part in parts if part.features])
    return graph.select(joined, np.argsort(output_places).tolist())


def _name_categories(feature: Feature, values: Any, missing: Any) -> dict[str, Any]:
    """An imputer's mark for missing cells, such as ``?``, is one more category."""
    categories = list(values)
    column_name = getattr(feature.column, "name", "a computed column")
    if pd.isna(missing):
        return named_categories(categories, column_name, missing)
    if missing not in categories:
        categories.append(missing)
    return named_categories(categories, column_name, np.nan)


def _run_encoder(steps: Sequence[Any], known: Any, dtypes: Sequence[type], column: int, cells: Sequence[Any]) -> Any:
    """Encode rows that have these cells in one column, and the first known category in all others."""
    columns: list[Sequence[Any]] = [[values[0]] * len(cells) for values in known]
    columns[column] = cells
    series = {place: pd.Series(values, dtype=dtypes[place]) for place, values in enumerate(columns)}
    frame = pd.DataFrame(series)
    headings = getattr(steps[0], "feature_names_in_", frame.columns)
    encoded = run_steps(steps, frame.set_axis(headings, axis=1))
    if issparse(encoded):
        encoded = encoded.toarray()
    return np.asarray(encoded, float)
