"""Converts the last step of a pipeline, or a model that stands alone."""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

import numpy as np
from onnx import TensorProto
from packaging.version import Version
from scipy.sparse import issparse
from sklearn import __version__ as sklearn_version
from sklearn import ensemble
from sklearn.base import is_classifier, is_regressor
from sklearn.calibration import CalibratedClassifierCV
from sklearn.compose import TransformedTargetRegressor
from sklearn.preprocessing import FunctionTransformer
from sklearn.svm import SVC, NuSVC
from sklearn.tree import BaseDecisionTree

from agent.features.tables.workers.boosters import of_lightgbm, of_xgboost
from agent.features.tables.workers.ensemble import Node, Split, Tree, before_rounding, both_classes, sum_of_trees
from agent.features.tables.workers.graph import ML, Graph, Scores, Table
from agent.features.tables.workers.model_parts import THRESHOLDS, is_kind, steps_of
from agent.features.tables.workers.preprocessing import applied, by_skl2onnx, run_steps, transformed
from agent.foundation.errors import UsageError

_CALIBRATES_LOGITS: Final = Version(sklearn_version).release >= (1, 10)
"""Earlier versions prefer a decision function, and give probabilities to the sigmoid as they are."""
_FORESTS: Final = (
    BaseDecisionTree,
    ensemble.RandomForestClassifier,
    ensemble.RandomForestRegressor,
    ensemble.ExtraTreesClassifier,
    ensemble.ExtraTreesRegressor,
)


def scores_of(graph: Graph, table: Table, model: Any, example: Callable[[], Any]) -> Scores:
    """Add a whole model to the graph; ``example`` gives a row for it, once the categories are known."""
    *steps, last = steps_of(model)
    table = transformed(graph, table, steps)
    library = type(last).__module__.partition(".")[0]
    if type(last).__name__ == "Booster":
        return of_xgboost(graph, table, last) if library == "xgboost" else of_lightgbm(graph, table, last)
    if library == "lightgbm":
        return Scores(of_lightgbm(graph, table, last.booster_).tensor, is_classifier(last))
    if library == "xgboost":
        # XGBoost takes the zeros that a sparse matrix leaves out as missing.
        for missing in (last.missing, 0) if issparse(run_steps(steps, example())) else (last.missing,):
            is_missing = graph.add("Equal", table.tensor, np.array(missing, float))
            table = Table(graph.add("Where", is_missing, np.nan, table.tensor), table.features)
        role = "classifier" if is_classifier(last) else "regressor"
        return Scores(of_xgboost(graph, table, last.get_booster(), role).tensor, is_classifier(last))
    if isinstance(last, TransformedTargetRegressor) and isinstance(last.transformer_, FunctionTransformer):
        inner = scores_of(graph, table, last.regressor_, lambda: run_steps(steps, example()))
        values = applied(graph, Table(inner.tensor, ()), last.transformer_.inverse_func)
        return Scores(values.tensor, is_classifier=False)
    return _of_wrapper(graph, table, last, lambda: run_steps(steps, example())) or _of_scikit_learn(graph, table, last)


def _of_wrapper(graph: Graph, table: Table, model: Any, example: Callable[[], Any]) -> Scores | None:
    """Add a model that consists of others, if it is one. skl2onnx takes no boosters or named columns inside them."""

    def inner(estimator: Any) -> str:
        return graph.cast(scores_of(graph, table, estimator, example).tensor)

    if isinstance(model, ensemble.VotingRegressor) or getattr(model, "voting", "") == "soft":
        given = np.ones(len(model.estimators)) if model.weights is None else model.weights
        weights = [weight for weight, (_, voter) in zip(given, model.estimators, strict=True) if voter != "drop"]
        return Scores(_mean(graph, [*map(inner, model.estimators_)], weights), is_classifier(model))
    if is_kind(model, *THRESHOLDS):
        if model.response_method == "decision_function" or not hasattr(model, "predict_proba"):
            raise UsageError(f"{type(model).__name__} is supported only with a threshold for predict_proba")
        threshold = model.threshold if is_kind(model, "FixedThresholdClassifier") else model.best_threshold_
        probabilities = inner(getattr(model, "estimator_", model.estimator))
        positive = int(getattr(model, "pos_label", None) != model.classes_[0])
        score = graph.cast(graph.add("Gather", probabilities, positive, axis=1), TensorProto.FLOAT)
        # Trees give float32, and their votes often equal the threshold.
        is_second = graph.add(
            "GreaterOrEqual" if positive else "Less", score, np.float32(0.5 if threshold == "auto" else threshold)
        )
        return Scores(probabilities, is_classifier=True, chosen=graph.cast(is_second, TensorProto.INT64))
    if isinstance(model, CalibratedClassifierCV) and model.method in ("sigmoid", "isotonic"):
        folds = []
        for fold in model.calibrated_classifiers_:
            *steps, last = steps_of(fold.estimator)
            if not hasattr(last, "decision_function") or (_CALIBRATES_LOGITS and hasattr(last, "predict_proba")):
                scores = inner(fold.estimator)
                scores = _logits(graph, scores) if _CALIBRATES_LOGITS and model.method == "sigmoid" else scores
            elif hasattr(last, "coef_") and not isinstance(last, SVC | NuSVC):
                scores = graph.add(
                    "MatMul", transformed(graph, table, steps).read(), np.atleast_2d(last.coef_).T.astype(float)
                )
                scores = graph.add("Add", scores, np.array(last.intercept_, float))
            else:
                return None
            folds.append(_calibrated(graph, scores, fold.calibrators))
        return Scores(_mean(graph, folds, [1] * len(folds)), is_classifier=True)
    return None


def _logits(graph: Graph, probabilities: str) -> str:
    margin = float(np.finfo(float).eps)
    clipped = graph.add("Clip", probabilities, margin, 1 - margin)
    return graph.add("Log", graph.add("Div", clipped, graph.add("Sub", 1.0, clipped)))


def _mean(graph: Graph, tensors: list[str], weights: list[float]) -> str:
    shares = np.array(weights, float) / sum(weights)
    return graph.add("Sum", *(graph.add("Mul", tensor, share) for tensor, share in zip(tensors, shares, strict=True)))


def _calibrated(graph: Graph, scores: str, calibrators: list[Any]) -> str:
    parts = []
    for at, calibrator in enumerate(calibrators, -len(calibrators)):  # of two classes, only the second has one
        score = graph.add("Gather", scores, [at], axis=1)
        if hasattr(calibrator, "a_"):
            parts.append(
                graph.add(
                    "Sigmoid", graph.add("Sub", -float(calibrator.b_), graph.add("Mul", score, float(calibrator.a_)))
                )
            )
            continue
        knots = calibrator.X_thresholds_.astype(float)
        heights = calibrator.y_thresholds_.astype(float)
        ramps = graph.add("Clip", graph.add("Div", graph.add("Sub", score, knots[:-1]), np.diff(knots)), 0.0, 1.0)
        parts.append(graph.add("Add", graph.add("MatMul", ramps, np.diff(heights)[:, None]), heights[0]))
    if len(parts) == 1:
        return both_classes(graph, parts[0])
    # Classes that all have 0 become equally probable.
    return graph.add("LpNormalization", graph.add("Add", graph.add("Concat", *parts, axis=1), 1e-100), axis=1, p=1)


def _of_scikit_learn(graph: Graph, table: Table, model: Any) -> Scores:
    has_classes = is_classifier(model)
    if not (has_classes or is_regressor(model)) or (has_classes and np.ndim(model.classes_[0])):
        raise UsageError(f"{type(model).__name__} is neither a regressor nor a classifier with one target")
    trees = [*_trees_in(model)]
    if isinstance(model, _FORESTS):
        forest = (_tree(tree, 1 / len(trees)) for tree in trees)
        return Scores(sum_of_trees(graph, table, forest, [0] * trees[0].value[0].size), has_classes)
    if isinstance(model, ensemble.HistGradientBoostingClassifier | ensemble.HistGradientBoostingRegressor):
        return Scores(_of_histogram_boosting(graph, table, model), has_classes)
    for tree in trees:
        for at in {*tree.feature} & {*range(len(table.features))}:
            table.features[at].mark(tree.threshold[tree.feature == at])
    outputs, examples = by_skl2onnx(graph, table, model, is_float32=bool(trees))  # these trees round their input
    if not has_classes:
        if examples[0].dtype == np.float32 and not trees:  # the values of trees show in the comparison
            graph.rounding_steps.append(type(model).__name__)
        return Scores(graph.add("Reshape", graph.cast(outputs[0]), [-1, examples[0].size // 2]), is_classifier=False)
    probabilities = outputs[1] if hasattr(model, "predict_proba") else ""
    if probabilities and not isinstance(model, SVC | NuSVC):  # these may choose a less probable class
        return Scores(probabilities, is_classifier=True)
    keys = model.classes_.astype(examples[0].dtype)
    numbers = {"values_tensor": np.arange(len(keys)), "default_tensor": np.array([-1])}
    chosen = graph.add("LabelEncoder", outputs[0], domain=ML, keys_tensor=keys, **numbers)
    return Scores(probabilities, is_classifier=True, chosen=graph.add("Reshape", chosen, [-1]))


def _trees_in(model: Any) -> Iterator[Any]:
    if isinstance(model, BaseDecisionTree):
        yield model.tree_
    for inner in model if isinstance(model, np.ndarray) else getattr(model, "estimators_", ()):
        yield from _trees_in(inner)


def _tree(tree: Any, weight: float) -> Tree:
    parts = (tree.feature, tree.threshold, tree.missing_go_to_left, tree.children_left, tree.children_right)
    nodes = [*zip(*(part.tolist() for part in parts), strict=True)]
    values = tree.value
    if values.shape[2] > 1 and not np.isclose(values[0].sum(), 1):  # before scikit-learn 1.4, they count rows
        values = values / values.sum(axis=2, keepdims=True)
    values = (weight * values).reshape(len(nodes), -1)

    def read(node: int) -> Node:
        feature, threshold, is_missing_left, left, right = nodes[node]
        if left < 0:
            return {output: value for output, value in enumerate(values[node].tolist()) if value} or {0: 0.0}
        return Split(feature, before_rounding(threshold), is_missing_left, left, right)

    return 0, read


def _of_histogram_boosting(graph: Graph, table: Table, model: Any) -> str:
    state = vars(model)  # it has no public description of its trees
    table = transformed(graph, table, steps_of(state["_preprocessor"]))
    trees = ((0, partial(_histogram_node, tree, at)) for some in state["_predictors"] for at, tree in enumerate(some))
    sums = sum_of_trees(graph, table, trees, state["_baseline_prediction"].ravel())
    if not is_classifier(model):
        return graph.add("Exp", sums) if model.loss in ("poisson", "gamma") else sums
    is_binary = model.n_trees_per_iteration_ == 1
    return both_classes(graph, graph.add("Sigmoid", sums)) if is_binary else graph.add("Softmax", sums)


def _histogram_node(tree: Any, output: int, number: int) -> Node:
    node = tree.nodes[number]
    if node["is_leaf"]:
        return {output: node["value"]}
    test = node["num_threshold"]
    if node["is_categorical"]:
        bits = tree.raw_left_cat_bitsets[node["bitset_idx"]].view(np.uint8)
        test = np.flatnonzero(np.unpackbits(bits, bitorder="little")).tolist()
    return Split(node["feature_idx"], test, node["missing_go_to_left"], node["left"], node["right"])
