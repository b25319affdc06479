"""Converts a fitted model of tables. It needs no file, site or command line."""

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import cycle
from typing import Any

import numpy as np
from onnx import TensorProto, helper

from agent.features.tables.workers.answer_form import are_text_labels, write_labels
from agent.features.tables.workers.columns import INPUT, TableColumn, class_name, frame_of, trim_names
from agent.features.tables.workers.comparison import Original, compare, outputs_of
from agent.features.tables.workers.estimators import scores_of
from agent.features.tables.workers.graph import Feature, Graph, Scores, Table
from agent.features.tables.workers.layout import Layout
from agent.features.tables.workers.model_parts import library_of, steps_of
from agent.features.tables.workers.naming import TOO_WIDE, name_columns, rename
from agent.features.tables.workers.predictor import Predictor
from agent.features.tables.workers.preprocessing import treats_columns_alike
from agent.foundation.errors import UsageError
from agent.logic.bundles.column_kinds import column_name, listed_columns
from agent.logic.serving.named.model_names import (
    NOTE,
    NUMBER,
    Column,
    Entry,
    ModelNames,
    Prediction,
    Term,
    fits,
    packed,
)
from agent.logic.serving.named.rows import Row

WORD_COUNTS_MAX = 10_000_000
"""Rows of a request times words of the vocabularies. Each step of the model then takes 80 MB."""


@dataclass(frozen=True, slots=True)
class ConvertedModel:
    """The result of a conversion."""

    content: bytes
    """An ONNX file, which is pushed like any other."""
    report: Sequence[str]
    """Lines for the user."""
    names: ModelNames
    records: Sequence[dict[str, Any]]
    """The made-up rows of the comparison."""
    rounding_steps: Sequence[str]
    """See ``Graph``."""

    def run(self, rows: Sequence[Row]) -> list[Any]:
        """Return the file's outputs."""
        return outputs_of(self.content, self.names, rows)


def convert(
    model: Any,
    *,
    columns: Sequence[str] = (),
    classes: Sequence[str] = (),
    categories: Mapping[str, Sequence[Any]] | None = None,
    target: str = "",
    layout: Layout | None = None,
    seed: int = 0,
    is_as_of_0_5: bool = False,
) -> ConvertedModel:
    """Convert a model, and compare the result with it.

    Args:
        model: a fitted estimator or pipeline, or a booster of XGBoost or LightGBM.
        columns: the names of its columns, instead of its own.
        classes: the names of its classes, instead of its own.
        categories: by column, the categories of a booster that has only their codes.
        target: the column that it predicts, which is the key of a regressor's answer.
        layout: how the library would serve it. The types of its answers then replace text and float32.
        seed: for the rows of the comparison.
        is_as_of_0_5: see ``TableOptions``.

    Raises:
        UsageError: sites would not answer as the model does, or the names do not fit it.
    """
    with warnings.catch_warnings(action="ignore"):  # the libraries warn of the unseen categories that we try
        labels, found = name_columns(model, columns, categories or {})
        has_exact_values = layout is None and not is_as_of_0_5 and _gives_float64_values(model)
        graph = Graph(is_float64=has_exact_values or (layout is not None and layout.answers.dtype == "float64"))
        table = Table(INPUT, [Feature(column, is_raw=True) for column in found])
        scores = scores_of(graph, table, model, lambda: frame_of(found, [_usual_row(found)], labels))
        for column in found:
            column.keep_as_number()
            if trim_names(column.categories)[: len(column.stated)] != trim_names(column.stated):
                own = ",".join(column.categories)[:200] or "none"
                raise UsageError(
                    f"--categories does not fit {column.name!r}", mend=f"leave it out; the model has {own}"
                )
        original = Original(model, found, labels, scores)
        width = original.answers([_usual_row(found)]).shape[1]
        numbers = [column for column in found if column.is_read and column.is_number]
        gaps = numbers[:1] if treats_columns_alike(model) else numbers  # trying hundreds takes minutes
        for column, is_so in zip(numbers, cycle(original.accepts([_usual_row(found, gap) for gap in gaps]))):
            column.may_be_missing = is_so
        own_labels = [*getattr(model, "classes_", range(width))] if scores.is_classifier else []
        own_classes = trim_names(own_labels) if is_as_of_0_5 else [*map(class_name, own_labels)]
        classes = rename("classes", own_classes, classes)
        names = _names(found, scores, (*classes,), column_name(target), width)
        if words := sum(len(column.words) for column in found):
            names = replace(names, terms={**names.terms, **graph.texts}, rows_max=max(1, WORD_COUNTS_MAX // words))
        if layout is not None:
            names = layout.add_types(names)
        elif has_exact_values:
            names = replace(names, keeps_digits=True)
        elif scores.is_classifier and not is_as_of_0_5:
            names = replace(names, has_text_labels=are_text_labels(own_labels, classes))
        content = _file(graph, scores, names, classes, width)
        random = np.random.default_rng(seed)
        agreement, records = compare(original, content, names, random, checks_units=not is_as_of_0_5)
    taken = listed_columns([column.name for column in found if column.is_read])
    taken = taken if fits(packed(names.written())) else f"only lists of {len(found)} numbers, because {TOO_WIDE}"
    report = [f"the model takes {taken}", *graph.remarks, agreement]
    return ConvertedModel(content, report, names, records, graph.rounding_steps)


def _gives_float64_values(model: Any) -> bool:
    """Nothing shows how large a regressor's values will be, and float32 rounds a time in seconds to two minutes."""
    return not Predictor(model).classes and library_of(steps_of(model)[-1]) != "xgboost"


def _usual_row(columns: Sequence[TableColumn], gap: TableColumn | None = None) -> list[Any]:
    return [np.nan if column is gap else column.usual_cell() for column in columns]


def _names(
    columns: Sequence[TableColumn], scores: Scores, classes: tuple[str, ...], target: str, width: int
) -> ModelNames:
    read = tuple(column.describe() for column in columns if column.is_read)
    if target in (column.name for column in read):
        raise UsageError(f"the model reads {target!r}", mend="give --target the column that it predicts")
    names = ModelNames(
        read,
        terms={INPUT: tuple(column.term() for column in columns)},
        unused=((Column(target, NUMBER), 0),) if target else (),
        unread=tuple(column_name(column.name) for column in columns if not column.is_read),
    )
    if scores.chosen:
        probabilities = (Entry(("probabilities", name)) for name in classes if scores.tensor)
        return replace(names, entries=(Entry(("class",), classes), *probabilities))
    values = tuple(Term((target or "value") + f"_{at}" * (width > 1)) for at in range(width))
    return replace(names, prediction=Prediction(0, classes) if classes else Prediction(0, values=values))


def _file(graph: Graph, scores: Scores, names: ModelNames, classes: Sequence[str], width: int) -> bytes:
    real = int(TensorProto.DOUBLE if graph.is_float64 else TensorProto.FLOAT)
    outputs = [("probabilities" if classes else "value", scores.tensor, real, [width])]
    if scores.chosen:
        outputs = [("class", scores.chosen, TensorProto.INT64, [])]
        for at in range(width if scores.tensor else 0):
            outputs.append((f"probability_{at}", graph.add("Gather", scores.tensor, at, axis=1), real, []))
    model = graph.model(len(names.terms[INPUT]), outputs)
    if not fits(packed(names.written())):
        if graph.texts or any(column.classes for column in names.columns):
            raise UsageError(TOO_WIDE)
        names = ModelNames(prediction=names.prediction, tensors_only=TOO_WIDE)
    labels = write_labels(names, classes)
    helper.set_model_props(model, {NOTE: packed(names.written()), **labels})
    return bytes(model.SerializeToString(deterministic=True))
