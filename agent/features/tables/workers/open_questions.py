"""Refuses a model whose predictions depend on how the user calls it, unless her rows, answers or options show that."""

import json
from collections.abc import Sequence
from typing import Any, Final

from agent.features.tables.workers.agreement import TOLERANCES, describe_difference
from agent.features.tables.workers.layout import SPARSE
from agent.features.tables.workers.library_check import CheckedModel, name_format, try_other_options
from agent.features.tables.workers.model_parts import (
    ENCODERS,
    VECTORIZERS,
    derives_from,
    has_trees,
    is_kind,
    library_of,
    reads_texts,
    steps_of,
    walk_parts,
)
from agent.features.tables.workers.naming import read_own_columns
from agent.features.tables.workers.options import TableOptions
from agent.features.tables.workers.samples import Sample, find_usual_marks
from agent.foundation.errors import UsageError

FLOAT32: Final = "--types float32"
SPARSE_ROWS: Final = "--types sparse"
MISSING: Final = "--missing"
_QUESTIONS: Final = {
    FLOAT32: "whether your rows are float32",
    SPARSE_ROWS: "whether your rows are a sparse matrix, whose zeros XGBoost takes as missing",
    MISSING: "whether XGBoost was given a number for missing values",
}
"""By the option that departs from the usual call."""
_CONTAINERS: Final = ("Pipeline", "ColumnTransformer", "FeatureUnion", "_BaseHeterogeneousEnsemble", "BaseSearchCV")
_EXACT_STEPS: Final = ("SimpleImputer", "LabelEncoder", "LabelBinarizer", "_BinMapper", *ENCODERS, *VECTORIZERS)
"""They pass numbers on unchanged, or replace them."""


def check_call_is_known(model: Any, sample: Sample | None, options: TableOptions) -> None:
    """Raise ``UsageError`` if a question is open, for a push without the user's answers."""
    questions = _list_open_types(model, sample, options)
    if _lacks_missing(model, options) and (sample is None or _may_have_marks(model, sample)):
        questions.append(MISSING)
    if questions:
        other_way = "--answers, the result of your predict for the rows" if sample else "--rows and --answers"
        raise _describe(questions, other_way)


def check_answers_decide(model: Any, sample: Sample, options: TableOptions, checked: CheckedModel) -> None:
    """Raise ``UsageError`` if the user's answers also fit another way of calling the model."""
    open_types = _list_open_types(model, sample, options)
    if not open_types and not _lacks_missing(model, options):
        return
    served = checked.answer(checked.records)
    fitting = try_other_options(model, sample, options)
    questions = [option for option in open_types if option in fitting]
    with_marks = (answers for option, answers in fitting.items() if option.startswith(MISSING))
    differences = (describe_difference(answers, served, TOLERANCES["float32"]) for answers in with_marks)
    if _lacks_missing(model, options) and any(differences):
        questions.append(MISSING)
    if questions:
        raise _describe(questions, "the unrounded result of predict_proba, for rows in Parquet or .npy")


def _describe(questions: Sequence[str], other_way: str) -> UsageError:
    types = [option.removeprefix("--types ") for option in questions if option != MISSING]
    settling = [f"--types float64 (or {' or '.join(types)})"] if types else []
    if MISSING in questions:
        settling.append("--missing=nan (or that number)")
    return UsageError(
        f"nothing shows {', nor '.join(_QUESTIONS[option] for option in questions)}",
        why="that changes the predictions",
        mend=f"give {' and '.join(settling)}; or give {other_way}",
    )


def _list_open_types(model: Any, sample: Sample | None, options: TableOptions) -> list[str]:
    if (sample is not None and sample.texts is None) or _are_types_stated(model, options) or reads_texts(model):
        return []
    parts = [*walk_parts(model)]
    questions = []
    # A threshold often equals a usual value. Then the last bit of an earlier step's result picks the branch.
    if has_trees(model) and any(map(_computes, parts)):
        questions.append(FLOAT32)
    if any(library_of(part) == "xgboost" for part in parts) and not _was_fitted_on_frame(model):
        questions.append(SPARSE_ROWS)
    return questions


def _are_types_stated(model: Any, options: TableOptions) -> bool:
    names = [entry.rpartition("=")[2].lower() for entry in options.types]
    has_all_columns = 0 < read_own_columns(model)[1] <= len(names)
    return has_all_columns or any(name == SPARSE or name.startswith("float") for name in names)


def _computes(part: Any) -> bool:
    """Whether it is a step whose results depend on the precision of its input."""
    if isinstance(part, type) or not hasattr(part, "transform"):
        return False
    if is_kind(part, "FunctionTransformer"):  # HistGradientBoosting passes its numbers on with check_array
        return part.func is not None and getattr(getattr(part.func, "func", None), "__name__", "") != "check_array"
    return not (is_kind(part, *_EXACT_STEPS) or derives_from(part, "SelectorMixin", *_CONTAINERS))


def _was_fitted_on_frame(model: Any) -> bool:
    """A sparse matrix can be given names, but XGBoost has the types of the columns only from a DataFrame."""
    last = steps_of(model)[-1]
    if is_kind(last, "Booster"):
        return bool(last.feature_types and last.feature_names)
    return read_own_columns(model)[0] is not None


def _lacks_missing(model: Any, options: TableOptions) -> bool:
    return name_format(model) == "xgboost" and options.missing is None


def _may_have_marks(booster: Any, sample: Sample) -> bool:
    """Most tables have zeros. Those are in doubt only if the trees have met gaps, and the rows have no others."""
    marks = find_usual_marks(sample)
    if marks != [0]:
        return bool(marks)
    if sample.container == SPARSE or sample.frame.isna().any(axis=None):
        return False
    boosting = json.loads(booster.save_raw("json"))["learner"]["gradient_booster"]
    return any(any(tree["default_left"]) for tree in boosting.get("gbtree", boosting)["model"].get("trees", ()))
