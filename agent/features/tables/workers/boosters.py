"""Converts the boosters of XGBoost and LightGBM, from the descriptions that these libraries give of them."""

import json
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final

import numpy as np
import pandas as pd
from scipy.special import logit

from agent.features.tables.workers.booster_categories import find_lightgbm_categories, find_xgboost_categories
from agent.features.tables.workers.columns import TableColumn, named_categories
from agent.features.tables.workers.ensemble import Node, Split, Tree, before_rounding, both_classes, sum_of_trees
from agent.features.tables.workers.graph import Graph, Scores, Table
from agent.features.tables.workers.predictor import count_used_rounds, run_xgboost
from agent.foundation.errors import UsageError
from agent.logic.bundles.cell_values import OTHERS

_LINKS: Final = {
    **dict.fromkeys(("binary:logistic", "reg:logistic", "binary", "multiclassova", "cross_entropy"), "Sigmoid"),
    **dict.fromkeys(("multi:softprob", "multi:softmax", "multiclass"), "Softmax"),
    **dict.fromkeys(("count:poisson", "reg:gamma", "reg:tweedie", "survival:cox", "survival:aft"), "Exp"),
    **dict.fromkeys(("poisson", "gamma", "tweedie"), "Exp"),
}
"""What follows the trees, by objective. The comparison refuses an objective that is lacking here."""
_ZERO: Final = float(np.float32(1e-35))
"""LightGBM takes numbers up to this size as 0."""


def of_xgboost(graph: Graph, table: Table, booster: Any, role: str = "") -> Scores:
    """Add the booster to the graph; ``role``: ``regressor`` or ``classifier``, if that is known."""
    learner = json.loads(booster.save_raw("json"))["learner"]
    objective = learner["objective"]["name"]
    parameters = learner["learner_model_param"]
    boosting = learner["gradient_booster"]
    model = boosting.get("gbtree", boosting)["model"]
    if "trees" not in model or any(int(tree["tree_param"]["size_leaf_vector"]) > 1 for tree in model["trees"]):
        raise UsageError("XGBoost's gblinear and multi_output_tree are not supported")

    all_rounds = booster.num_boosted_rounds()
    rounds = count_used_rounds(booster)
    if rounds < all_rounds:
        graph.remarks.append(f"it ends at the best iteration, after {rounds} of {all_rounds} rounds")

    table = _coded(graph, table, find_xgboost_categories(booster, _raw_columns(table)), takes_unseen=False)
    link = _LINKS.get(objective, "Identity")
    width = max(int(parameters["num_class"]), int(parameters["num_target"]))
    offsets = _read_base_margins(parameters["base_score"], link, width)
    weights = boosting.get("weight_drop") or model.get("weight_drop") or [1] * len(model["trees"])
    tree_count = model["iteration_indptr"][rounds]
    trees = map(_xgboost_tree, model["trees"][:tree_count], model["tree_info"], weights)
    scores = graph.add(link, sum_of_trees(graph, table, trees, offsets))
    if objective == "binary:hinge":
        scores = graph.cast(graph.add("Greater", scores, 0.0))

    if not role:
        wrapper = json.loads(booster.attr("scikit_learn") or "{}")
        role = wrapper.get("_estimator_type")
    is_binary = objective in ("binary:logistic", "binary:hinge") and width == 1 and role != "regressor"
    if is_binary:
        scores = both_classes(graph, scores)
    is_classifier = is_binary or link == "Softmax"
    return Scores(scores, is_classifier, partial(run_xgboost, booster, objective))


def _read_base_margins(base_score: str, link: str, width: int) -> list[float]:
    """Return what is added to the trees of each output, before the link function."""
    stored = np.array(json.loads(base_score), np.float32)
    scores = np.broadcast_to(stored, width).astype(float)
    if link == "Sigmoid":
        return list(logit(scores))
    if link == "Exp":
        return list(np.log(scores))
    return list(scores)


def _raw_columns(table: Table) -> dict[int, TableColumn]:
    return {at: feature.column for at, feature in enumerate(table.features) if feature.is_raw and feature.column}


def _xgboost_tree(tree: Mapping[str, Any], output: int, weight: float) -> Tree:
    spans = zip(tree["categories_nodes"], tree["categories_segments"], tree["categories_sizes"], strict=True)
    members = {node: tree["categories"][start : start + size] for node, start, size in spans}

    def read(node: int) -> Node:
        left = tree["left_children"][node]
        right = tree["right_children"][node]
        feature = tree["split_indices"][node]
        value = tree["split_conditions"][node]
        is_missing_left = tree["default_left"][node]
        if left < 0:
            return {output: weight * value}
        if node in members:
            return Split(feature, members[node], not is_missing_left, right, left)
        return Split(feature, before_rounding(value, is_strict=True), is_missing_left, left, right)

    return 0, read


def of_lightgbm(graph: Graph, table: Table, booster: Any) -> Scores:
    """Add the booster to the graph, up to its best iteration."""
    model = booster.dump_model()
    text = booster.model_to_string(num_iteration=1)
    if "\nis_linear=1" in text:
        raise UsageError("LightGBM's linear_tree is not supported")
    codes = [model["feature_infos"].get(name, {}).get("values") for name in model["feature_names"]]
    table = _coded(graph, table, find_lightgbm_categories(booster, _raw_columns(table)), takes_unseen=True)
    table = _round_for_lightgbm(graph, table, codes, is_zero_missing="[zero_as_missing: 1]" in text)

    objective, *options = model.get("objective", "custom").split()
    width = model["num_tree_per_iteration"]
    weight = _read_sigmoid_slope(options)
    if model["average_output"]:
        weight *= width / len(model["tree_info"])
    trees = []
    for at, tree in enumerate(model["tree_info"]):
        read_node = partial(_lightgbm_node, at % width, weight)
        trees.append((tree["tree_structure"], read_node))

    link = _LINKS.get(objective, "Identity")
    scores = graph.add(link, sum_of_trees(graph, table, trees, [0] * width))
    if "sqrt" in options:
        scores = graph.add("Mul", scores, graph.add("Abs", scores))
    if objective == "cross_entropy_lambda":
        scores = graph.add("Exp", scores)
        scores = graph.add("Add", scores, 1.0)
        scores = graph.add("Log", scores)
    if objective == "binary":
        scores = both_classes(graph, scores)
    is_classifier = objective.startswith(("binary", "multiclass"))
    return Scores(scores, is_classifier, partial(_run_lightgbm, booster))


def _run_lightgbm(booster: Any, frame: Any) -> Any:
    if not booster.pandas_categorical:  # it was fitted with codes
        frame = frame.apply(lambda cells: cells.cat.codes if cells.dtype == "category" else cells)
    return booster.predict(frame)


def _round_for_lightgbm(graph: Graph, table: Table, codes: Sequence[Any], *, is_zero_missing: bool) -> Table:
    """Read cells as LightGBM does: codes lose their fractions, and tiny numbers are zero."""
    is_coded = np.array([bool(values) for values in codes])
    cells = table.tensor
    sizes = graph.add("Abs", cells)
    is_zero = graph.add("LessOrEqual", sizes, _ZERO)
    truncated = graph.add("Mul", graph.add("Floor", sizes), graph.add("Sign", cells))
    if is_coded.any():
        cells = graph.add("Where", is_coded, truncated, cells)
    zeros = np.where(~is_coded & is_zero_missing, np.nan, 0.0)
    cells = graph.add("Where", is_zero, zeros, cells)
    return Table(cells, table.features)


def _read_sigmoid_slope(options: Sequence[str]) -> float:
    for option in options:
        if option.startswith("sigmoid:"):
            return float(option.removeprefix("sigmoid:"))
    return 1.0


def _lightgbm_node(output: int, weight: float, node: Mapping[str, Any]) -> Node:
    if "leaf_value" in node:
        return {output: weight * node["leaf_value"]}
    test = node["threshold"]
    if node["decision_type"] == "==":
        test = [*map(int, str(test).split("||"))]
        is_missing_left = False
    else:  # if no value was missing in the training data, a missing one counts as 0
        is_missing_left = test >= 0 if node["missing_type"] == "None" else node["default_left"]
    return Split(node["split_feature"], test, is_missing_left, node["left_child"], node["right_child"])


def _coded(graph: Graph, table: Table, categories: Mapping[int, Any], *, takes_unseen: bool) -> Table:
    """Replace the categories of these columns by their codes, and missing and unseen ones by NaN."""
    if not categories:
        return table
    parts = [table]
    places = [*range(len(table.features))]
    for at, values in categories.items():
        named = named_categories(values, getattr(table.features[at].column, "name", str(at)))
        if not takes_unseen:
            del named[OTHERS]
        dtype = pd.CategoricalDtype([*values, named[OTHERS]] if takes_unseen else values)
        rows = [[code if code < len(values) else np.nan] for code in range(len(named))]
        places[at] = len(places) + len(parts) - 1
        parts.append(graph.look_up(table, at, named, dtype, rows))
    return graph.select(graph.join(parts), places)
