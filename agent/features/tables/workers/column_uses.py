"""Follows each column of a model's input to the first steps that read it."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pandas as pd

from agent.features.tables.workers.booster_categories import find_lightgbm_categories, find_xgboost_categories
from agent.features.tables.workers.columns import TableColumn
from agent.features.tables.workers.layout import CATEGORY, CODES, GAPS
from agent.features.tables.workers.model_parts import ENCODERS, THRESHOLDS, VECTORIZERS, is_kind, library_of, steps_of


@dataclass
class ColumnUse:
    """What the model itself says about a column."""

    column: TableColumn
    categories: list[Any] = field(default_factory=list)
    """Those that an encoder or booster knows; None stands for a missing value."""
    categories_dtype: str | None = None
    dtype: str = ""
    """The type that a booster needs."""
    gap: str = ""
    """How a missing text was written when the model was fitted, if it tells."""
    takes_unseen: bool = True
    is_open: bool = False
    """A step reads more of it than which of ``categories`` it is."""
    is_text: bool = False
    is_prose: bool = False
    is_hashed: bool = False
    """It is a category of CatBoost, which takes an empty text but no missing value, and True as 1."""

    def add_categories(self, values: Any) -> None:
        """Note the categories that a step knows."""
        known = dict.fromkeys(self.categories)
        for value in values:
            if pd.isna(value):
                self.gap = name_gap(value)
                known[None] = None
            else:
                known[value.item() if isinstance(value, np.generic) else value] = None
        self.categories = [*known]


def name_gap(cell: Any) -> str:
    """Return the key of a missing value in ``GAPS``."""
    return next((name for name, gap in GAPS.items() if gap is cell), "nan")


def trace_columns(model: Any, uses: Sequence[ColumnUse]) -> None:
    """Fill in ``uses``, which are the columns that this model or part of a model gets."""
    first, second, *_ = *steps_of(model), None, None
    if is_kind(first, "SimpleImputer"):
        _trace_imputer(first, second, uses)
    elif is_kind(first, *ENCODERS):
        for use, values in zip(uses, first.categories_, strict=True):
            use.add_categories(values)
    elif is_kind(first, "ColumnTransformer"):
        for name, transformer, _ in first.transformers_:
            places = first._transformer_to_input_indices[name]  # noqa: SLF001 - the public forms are six
            if transformer != "drop" and len(places):
                trace_columns(transformer, [uses[at] for at in places])
    elif library_of(first) in ("xgboost", "lightgbm"):
        _trace_booster(first, uses)
    elif inner_models := _list_inner_models(first):
        for inner in inner_models:
            trace_columns(inner, uses)
    else:
        _trace_other_step(first, uses)


def _list_inner_models(step: Any) -> Sequence[Any]:
    """Return the parts to which a step hands its input unchanged, if it does nothing else with that."""
    if is_kind(step, "FeatureUnion"):
        return [inner for _, inner in step.transformer_list if inner != "drop"]
    if is_kind(step, "CalibratedClassifierCV"):
        return [fold.estimator for fold in step.calibrated_classifiers_]
    if is_kind(step, *THRESHOLDS):
        return [getattr(step, "estimator_", step.estimator)]
    if library_of(step) == "sklearn":
        if type(step).__name__.startswith(("Voting", "Stacking", "MultiOutput", "OneVsRest")):
            return [*step.estimators_, *["passthrough"] * getattr(step, "passthrough", False)]
        for name in ("regressor_", "_preprocessor"):  # of TransformedTargetRegressor and HistGradientBoosting
            if getattr(step, name, None) is not None:
                return [getattr(step, name)]
    return []


def _trace_imputer(imputer: Any, following: Any, uses: Sequence[ColumnUse]) -> None:
    keeps_columns = not pd.isna(imputer.statistics_).any()
    mark = imputer.missing_values
    for at, use in enumerate(uses):
        if keeps_columns and is_kind(following, *ENCODERS):
            use.add_categories([*following.categories_[at], mark])
        else:
            use.is_open = True
            use.is_text |= isinstance(imputer.statistics_[at], str)
            use.gap = name_gap(mark)
        if keeps_columns and is_kind(following, *ENCODERS) and any(cell is None for cell in following.categories_[at]):
            use.gap = "none"  # the imputer has let these pass


def _trace_booster(step: Any, uses: Sequence[ColumnUse]) -> None:
    columns = {at: use.column for at, use in enumerate(uses)}
    is_xgboost = library_of(step) == "xgboost"
    dtype = CATEGORY
    if is_xgboost:
        booster = step if is_kind(step, "Booster") else step.get_booster()
        found = find_xgboost_categories(booster, columns)
    else:
        booster = step if is_kind(step, "Booster") else step.booster_
        found = find_lightgbm_categories(booster, columns)
        if not booster.pandas_categorical:
            dtype = CODES
    for at, use in enumerate(uses):
        if at not in found:
            use.is_open = True
            continue
        use.add_categories(found[at])
        use.dtype = dtype
        use.takes_unseen &= not is_xgboost
        if isinstance(found[at], np.ndarray):
            use.categories_dtype = found[at].dtype.name


def _trace_other_step(step: Any, uses: Sequence[ColumnUse]) -> None:
    texts: list[int] = []
    prose: list[int] = []
    if is_kind(step, *VECTORIZERS):
        prose = [0]
    elif library_of(step) == "catboost":  # it has only hashes of its categories
        texts = step.get_cat_feature_indices()
        prose = step.get_text_feature_indices()
        for at in texts:
            uses[at].is_hashed = True
    elif is_kind(step, "DictVectorizer"):
        is_number: dict[str, bool] = {}
        for name in step.feature_names_:
            key, separator, _ = name.partition(step.separator)
            is_number[key] = not separator
        texts = [at for at, is_so in enumerate(is_number.values()) if not is_so]
    for at, use in enumerate(uses):
        use.is_open = True
        use.is_text |= at in texts or at in prose
        use.is_prose |= at in prose
