"""Asks a fitted model through its own library."""

import json
from collections.abc import Sequence
from copy import deepcopy
from dataclasses import dataclass
from importlib import import_module
from typing import Any, Final

import numpy as np
import pandas as pd
from scipy.sparse import issparse

from agent.features.tables.workers.model_parts import derives_from, is_kind, library_of, steps_of
from agent.foundation.errors import UsageError

_CHOOSE_MOST_PROBABLE: Final = (
    "xgboost.",
    "lightgbm.",
    "sklearn.calibration",
    "sklearn.discriminant_analysis",
    "sklearn.ensemble._bagging",
    "sklearn.ensemble._forest",
    "sklearn.ensemble._gb",
    "sklearn.ensemble._hist_gradient_boosting",
    "sklearn.ensemble._voting",
    "sklearn.ensemble._weight_boosting",
    "sklearn.linear_model._logistic",
    "sklearn.naive_bayes",
    "sklearn.neighbors._classification",
    "sklearn.neural_network",
    "sklearn.tree",
)
"""Modules whose ``predict`` returns the first of the most probable classes."""


@dataclass(frozen=True, slots=True)
class Answers:
    """A model's answers for some rows. Both arrays have a row for each, and may have no columns."""

    places: Any
    """For each target, the place of the answered class among its classes."""
    numbers: Any
    """The values, the probabilities of all classes, or an outlier detector's ``decision_function``."""


class Predictor:
    """One interface for estimators, pipelines and boosters."""

    def __init__(self, model: Any, missing: float | None = None) -> None:
        """``missing``: the number that a booster of XGBoost takes as missing."""
        if not hasattr(model, "predict"):
            why = "it has no method predict"
            mend = "push a fitted model that has one, such as KMeans, or LocalOutlierFactor with novelty=True"
            raise UsageError(f"this {type(model).__name__} cannot predict for new rows", why=why, mend=mend)
        self.model = model
        self._missing = np.nan if missing is None else missing
        self._last = steps_of(model)[-1]
        self._is_booster = is_kind(model, "Booster")
        self._objective = ""
        self.finds_outliers = derives_from(self._last, "OutlierMixin")
        self.finds_clusters = derives_from(self._last, "ClusterMixin", "BaseMixture")
        self.classes = self._read_booster_classes() if self._is_booster else self._read_classes()
        """The labels of each target; empty for a regressor."""

    @property
    def chooses_most_probable(self) -> bool:
        """Whether the probabilities alone tell the class."""
        if len(self.classes) != 1 or not (self._is_booster or hasattr(self.model, "predict_proba")):
            return False
        if is_kind(self._last, "CatBoostClassifier"):
            return "binclass_probability_threshold" not in self._last.get_metadata()
        has_other_label = getattr(self._last, "outlier_label", None) is not None
        return type(self._last).__module__.startswith(_CHOOSE_MOST_PROBABLE) and not has_other_label

    def find_targets(self, rows: Any) -> None:
        """Notice a classifier that gives a row several labels of 0 or 1, which only its answers show."""
        if len(self.classes) == 1 and not self._is_booster:
            count = _as_table(self.model.predict(rows)).shape[1]
            if count > 1:
                self.classes = [[0, 1]] * count

    def answer(self, rows: Any) -> Answers:
        """Return the answers for rows in the library's own form; raises whatever the library does."""
        numbers = self.compute_numbers(deepcopy(rows))  # a step may change its input
        if not self.classes:
            return Answers(np.empty((len(numbers), 0), int), numbers)
        if self._is_booster:
            return Answers(numbers.argmax(axis=1)[:, None], numbers)
        labels = _as_table(self.model.predict(rows))
        places = np.column_stack([*map(_find_places, self.classes, labels.T)])
        return Answers(places, np.empty((len(places), 0)) if numbers is None else numbers)

    def compute_numbers(self, rows: Any) -> Any:
        """Return ``Answers.numbers``; None if the model gives only classes."""
        if self._is_booster and library_of(self.model) == "xgboost":
            numbers = run_xgboost(self.model, self._objective, rows, self._missing)
        elif self._is_booster or not self.classes:
            numbers = self.model.predict(rows)
        elif self.finds_outliers and hasattr(self.model, "decision_function"):
            return _as_table(self.model.decision_function(rows))
        elif hasattr(self.model, "predict_proba"):
            numbers = self.model.predict_proba(rows)
            if isinstance(numbers, list) and len(self.classes) > 1:
                numbers = np.hstack(numbers)
        else:
            return None
        numbers = _as_table(numbers)
        if [*map(len, self.classes)] == [2] * numbers.shape[1]:  # only the second class of each target has one
            return np.stack([1 - numbers, numbers], axis=2).reshape(len(numbers), -1)
        return numbers if numbers.dtype == np.float32 else numbers.astype(float)

    def _read_classes(self) -> list[list[Any]]:
        last = self._last
        if self.finds_outliers:
            return [[-1, 1]]
        for centers in ("cluster_centers_", "means_") if self.finds_clusters else ():
            if hasattr(last, centers):
                return [[*range(len(getattr(last, centers)))]]
        classes = getattr(last, "classes_", None)
        if classes is None or not len(classes) or is_kind(last, "CatBoost"):
            return [[0, 1]] if is_kind(last, "CatBoostClassifier") else []
        targets = classes if np.ndim(classes[0]) else [classes]
        return [pd.Series([*labels]).tolist() for labels in targets]

    def _read_booster_classes(self) -> list[list[Any]]:
        if library_of(self.model) == "lightgbm":
            header = self.model.model_to_string(num_iteration=1)
            is_classifier = "\nobjective=binary" in header or "\nobjective=multiclass" in header
            count = self.model.num_model_per_iteration()
        else:
            learner = json.loads(self.model.save_config())["learner"]
            self._objective = learner["objective"]["name"]
            parameters = learner["learner_model_param"]
            role = json.loads(self.model.attr("scikit_learn") or "{}").get("_estimator_type")
            is_binary = self._objective in ("binary:logistic", "binary:hinge") and role != "regressor"
            has_one_target = int(parameters.get("num_target", 1)) == 1
            is_classifier = (is_binary and has_one_target) or self._objective.startswith("multi:")
            count = int(parameters["num_class"])
        return [[*range(max(2, count))]] if is_classifier else []


def count_used_rounds(booster: Any) -> int:
    """Return the rounds of XGBoost up to the best one, as its estimators use them."""
    best = booster.attr("best_iteration")
    return int(best) + 1 if best else int(booster.num_boosted_rounds())


def run_xgboost(booster: Any, objective: str, rows: Any, missing: float = np.nan) -> Any:
    """Return a booster's values or probabilities."""
    matrix = import_module("xgboost").DMatrix(rows, missing=missing, enable_categorical=True)
    options: dict[str, Any] = {"validate_features": False}
    if booster.attr("best_iteration"):
        options["iteration_range"] = (0, count_used_rounds(booster))
    if objective == "multi:softmax":  # it would answer with the class alone
        return import_module("scipy.special").softmax(booster.predict(matrix, output_margin=True, **options), axis=1)
    return booster.predict(matrix, **options)


def _as_table(found: Any) -> Any:
    array = found.toarray() if issparse(found) else np.asarray(found)
    return array.reshape(len(array), -1)


def _find_places(classes: Sequence[Any], labels: Any) -> Any:
    places = {str(label): at for at, label in enumerate(classes)}  # older versions of CatBoost answer "True"
    places |= {label: at for at, label in enumerate(classes)}
    try:
        return np.array([places[label] for label in labels.tolist()])
    except KeyError as error:
        raise ValueError(f"predict gives {error}, which is not among the model's classes") from None
