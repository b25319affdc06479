"""Decides what serves a model of tables: an ONNX file if that answers as the library does, otherwise the library."""

import warnings
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from agent.features.tables.workers.agreement import TOLERANCES, describe_difference
from agent.features.tables.workers.booster_categories import read_feature_ranges
from agent.features.tables.workers.layout import CATEGORY, CODES, SPARSE, UNREAD, Layout
from agent.features.tables.workers.library_check import CheckedModel, check_library
from agent.features.tables.workers.model_parts import (
    LIBRARIES,
    derives_from,
    has_trees,
    is_kind,
    library_of,
    steps_of,
    summarize_error,
    walk_parts,
)
from agent.features.tables.workers.naming import TOO_WIDE
from agent.features.tables.workers.open_questions import check_answers_decide, check_call_is_known
from agent.features.tables.workers.options import TableOptions
from agent.features.tables.workers.predictor import Answers
from agent.features.tables.workers.samples import Sample
from agent.features.tables.workers.served_table import ServedTable
from agent.foundation.errors import UsageError
from agent.logic.bundles.column_kinds import listed_columns
from agent.logic.bundles.fitted_files import ANSWERS_UNCHECKED
from agent.logic.serving.named.model_names import DATE, NUMBER, fits, packed
from agent.logic.serving.named.rows import RowReader

if TYPE_CHECKING:
    from agent.features.tables.workers.conversion import ConvertedModel

ONNX: Final = "onnx"
LIBRARY: Final = "library"
CHOSEN_TOLERANCE: Final = 1e-4
"""For a user who insists on ONNX. It admits the steps that skl2onnx computes in float32."""
ALMOST_INFINITE: Final = 1e300
"""What scikit-learn stores for a threshold at infinity."""


@dataclass(frozen=True, slots=True)
class Decision:
    """How a model is served."""

    runtime: str
    content: bytes
    """The ONNX file, or the library's ``Layout``."""
    report: Sequence[str]
    unchecked: Sequence[str]
    """What may make its answers differ from the user's."""
    reason: str = ""
    """Why it is not converted."""


def decide(model: Any, sample: Sample | None, options: TableOptions) -> Decision:
    """Return how sites serve a fitted estimator, pipeline or booster.

    Raises:
        UsageError: they would not give the user's answers, or the options do not fit the model.
    """
    with warnings.catch_warnings(action="ignore"):  # the libraries warn of the odd cells that we try
        checked = None
        if sample is not None or options.types or options.missing_number is not None:
            checked = check_library(model, sample, options)
        unchecked = []
        if sample is None or sample.answers is None or checked is None:
            check_call_is_known(model, sample, options)
            unchecked.append(ANSWERS_UNCHECKED)
        else:
            check_answers_decide(model, sample, options, checked)
        agreement = []
        if sample is not None:
            whose = "its library does here" if sample.answers is None else "you do"
            agreement.append(f"it predicts {len(sample.frame)} of your rows as {whose}")

        try:
            converted = _convert(model, checked, options)
        except UsageError as error:
            reason = ": ".join(filter(None, (error.what, error.why)))
        except ModuleNotFoundError as error:
            reason = f"this machine lacks {error.name}; a conversion needs the extra `tables`"
        except Exception as error:  # noqa: BLE001 - whatever stops a converter, the library still answers
            reason = summarize_error(error)
        else:
            report = [*converted.report, *agreement, "ONNX Runtime serves it"]
            return Decision(ONNX, converted.content, report, unchecked)

        checked = checked or check_library(model, sample, options)
        if options.runtime == ONNX:
            raise UsageError(
                "it cannot be converted", why=reason, mend="leave out --runtime, and its library serves it"
            )
        report = [_describe_input(model, checked.layout), *checked.remarks, *agreement]
        return Decision(LIBRARY, checked.layout.write(), report, unchecked, reason)


def _convert(model: Any, checked: CheckedModel | None, options: TableOptions) -> "ConvertedModel":
    if options.runtime == LIBRARY:
        raise UsageError("you have chosen that")
    if library_of(steps_of(model)[-1]) == "catboost":
        raise UsageError("there is no converter for CatBoost")
    if options.runtime != ONNX:
        _check_convertible(model, checked)
    from agent.features.tables.workers.conversion import convert  # noqa: PLC0415 - the library needs none of its packages

    columns = options.columns
    categories = dict(options.categories)
    layout = None
    if checked is not None:
        inputs = checked.layout.inputs.columns
        columns = [column.name for column in inputs]
        categories |= {column.name: column.categories for column in inputs if column.dtype in (CATEGORY, CODES)}
        layout = checked.layout
    converted = convert(
        model,
        columns=columns,
        classes=options.classes,
        categories=categories,
        target=options.target,
        layout=layout,
        is_as_of_0_5=options.is_as_of_0_5,
    )
    # A tree's threshold often equals a usual value, such as 31 between 30 and 32. Then the last bit picks the branch.
    if converted.rounding_steps and options.runtime != ONNX and (has_trees(model) or converted.names.keeps_digits):
        raise UsageError(f"the conversion would round {converted.rounding_steps[0]} to float32")
    if checked is not None:
        _compare(converted, checked, is_chosen=options.runtime == ONNX)
    return converted


def _check_convertible(model: Any, checked: CheckedModel | None) -> None:
    """Raise ``UsageError`` if a conversion could differ for rows that are too rare for a comparison to meet."""
    parts = [*walk_parts(model)]
    if any(map(_has_seen_infinity, parts)):
        raise UsageError("it was fitted with infinite numbers")
    if checked is None:
        return
    inputs = checked.layout.inputs
    has_xgboost = any(library_of(part) == "xgboost" for part in parts)
    if checked.layout.missing is not None or (inputs.container == SPARSE and has_xgboost):
        raise UsageError("XGBoost takes some of its numbers as missing")
    if any(column.type == DATE for column in inputs.columns):
        raise UsageError("it takes dates")
    first = steps_of(model)[0]
    rounds_anyway = library_of(first) == "xgboost" or derives_from(first, "BaseForest", "BaseDecisionTree")
    for dtype in sorted({column.dtype.lower() for column in inputs.columns if column.type == NUMBER}):
        if dtype == "float16" or (dtype == "float32" and not rounds_anyway):
            raise UsageError(f"it rounds to {dtype}, and the conversion computes in float64")
    for part in parts:
        if derives_from(part, "NeighborsBase", "KNNImputer"):
            raise UsageError("only the library knows which of two equally near rows it takes")
        if derives_from(part, "BaseEstimator") and library_of(part) not in LIBRARIES:
            raise UsageError(f"there is no converter for {type(part).__name__}")


def _has_seen_infinity(part: Any) -> bool:
    if is_kind(part, "Booster") and library_of(part) == "lightgbm":
        return any("inf" in seen for seen in read_feature_ranges(part))
    if is_kind(part, "_BinMapper"):
        return any((abs(thresholds) >= ALMOST_INFINITE).any() for thresholds in part.bin_thresholds_)
    return False


def _compare(converted: "ConvertedModel", checked: CheckedModel, *, is_chosen: bool) -> None:
    """Raise ``UsageError`` unless the ONNX file takes the same requests as the library, and answers the same."""
    names = converted.names
    form = checked.layout.answers
    taken = {column.name: column for column in names.columns}
    for column in () if is_chosen else checked.layout.inputs.name_inputs().columns:
        if column.classes and taken.get(column.name) != column:
            raise UsageError(f"the conversion would take other categories in {column.name!r}")
    if form.has_class_outputs and not names.entries and not is_chosen:
        raise UsageError("it may choose another class than the most probable one")

    reader = RowReader(names)
    tolerance = CHOSEN_TOLERANCE if is_chosen else TOLERANCES[form.dtype]
    for whose, records in (("your", checked.records), ("made-up", converted.records)):
        outputs = converted.run([reader.read(record) for record in records])
        wanted = checked.answer(records)
        if names.entries:
            found = Answers(outputs[0][:, None], np.array(outputs[1:]).reshape(-1, len(records)).T)
        else:
            found = Answers(outputs[0].argmax(axis=1)[:, None][:, : len(form.classes)], outputs[0])
        difference = describe_difference(found, wanted, tolerance)
        if difference:
            raise UsageError(f"the conversion gives other predictions for {whose} rows", why=difference)


def _describe_input(model: Any, layout: Layout) -> str:
    columns = layout.inputs.columns
    if not fits(packed(ServedTable(model, layout).names.written())):
        return f"the model takes only lists of {len(columns)} numbers, because {TOO_WIDE}"
    return f"the model takes {listed_columns([column.name for column in columns if column.type != UNREAD])}"
