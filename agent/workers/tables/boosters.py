"""Converts the boosters of XGBoost and LightGBM, from the descriptions that these libraries give of them."""

import json
import re
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import pairwise
from typing import Any, Final

import numpy as np
import pandas as pd
from scipy.special import logit, softmax

from agent.bundles.cell_values import OTHERS
from agent.foundation.errors import UsageError
from agent.workers.tables.columns import class_name, named_categories
from agent.workers.tables.ensemble import Node, Split, Tree, before_rounding, both_classes, sum_of_trees
from agent.workers.tables.graph import Graph, Scores, Table

_LINKS: Final = {
    **dict.fromkeys(("binary:logistic", "reg:logistic", "binary", "multiclassova", "cross_entropy"), "Sigmoid"),
    **dict.fromkeys(("multi:softprob", "multi:softmax", "multiclass"), "Softmax"),
    **dict.fromkeys(("count:poisson", "reg:gamma", "reg:tweedie", "survival:cox", "survival:aft"), "Exp"),
    **dict.fromkeys(("poisson", "gamma", "tweedie"), "Exp"),
}
"""What follows the trees, by objective. The comparison refuses an objective that is lacking here."""
_ZERO: Final = float(np.float32(1e-35))
"""LightGBM takes numbers up to this size as 0."""
_INTEGERS: Final = dict(enumerate(("int8", "uint8", "int16", "uint16", "int32", "uint32", "int64", "uint64"), 9))
"""The types of categories in XGBoost's files."""
_STATE: Final = "give --categories COLUMN=A,B,C for each column of pandas' type category, in the order of the codes"


def of_xgboost(graph: Graph, table: Table, booster: Any, role: str = "") -> Scores:
    """Add the booster to the graph; ``role``: ``regressor`` or ``classifier``, if that is known."""
    learner = json.loads(booster.save_raw("json"))["learner"]
    objective, sizes, boosting = (
        learner["objective"]["name"],
        learner["learner_model_param"],
        learner["gradient_booster"],
    )
    model = boosting.get("gbtree", boosting)["model"]
    if "trees" not in model or any(int(tree["tree_param"]["size_leaf_vector"]) > 1 for tree in model["trees"]):
        raise UsageError("XGBoost's gblinear and multi_output_tree are not supported")
    rounds = int(booster.attr("best_iteration") or booster.num_boosted_rounds() - 1) + 1
    if rounds < booster.num_boosted_rounds():
        graph.remarks.append(f"it ends at the best iteration, after {rounds} of {booster.num_boosted_rounds()} rounds")
    is_coded = [kind == "c" for kind in booster.feature_types or ()]
    stored = model.get("cats", {}).get("enc") or [{}] * len(is_coded)
    raw = [at for at, is_so in enumerate(is_coded) if is_so and table.features[at].is_raw]
    table = _coded(graph, table, {at: _xgboost_categories(table, at, stored[at]) for at in raw}, takes_unseen=False)
    link, width = _LINKS.get(objective, "Identity"), max(int(sizes["num_class"]), int(sizes["num_target"]))
    base = np.broadcast_to(np.array(json.loads(sizes["base_score"]), np.float32), width).astype(float)
    weights = boosting.get("weight_drop") or [1] * len(model["trees"])
    trees = map(_xgboost_tree, model["trees"][: model["iteration_indptr"][rounds]], model["tree_info"], weights)
    offsets = logit(base) if link == "Sigmoid" else np.log(base) if link == "Exp" else base
    scores = graph.add(link, sum_of_trees(graph, table, trees, [*offsets]))
    if objective == "binary:hinge":
        scores = graph.cast(graph.add("Greater", scores, 0.0))
    role = role or json.loads(booster.attr("scikit_learn") or "{}").get("_estimator_type")
    is_binary = objective in ("binary:logistic", "binary:hinge") and width == 1 and role != "regressor"

    def original(frame: Any) -> Any:
        from xgboost import DMatrix  # noqa: PLC0415 - models of LightGBM do not need it

        rows, is_label = DMatrix(frame, enable_categorical=True), objective == "multi:softmax"
        found = booster.predict(rows, iteration_range=(0, rounds), output_margin=is_label, validate_features=False)
        return softmax(found, axis=1) if is_label else found

    return Scores(both_classes(graph, scores) if is_binary else scores, is_binary or link == "Softmax", original)


def _xgboost_categories(table: Table, at: int, stored: Mapping[str, Any]) -> Any:
    column, values = table.features[at].column, stored.get("values", ())
    assert column is not None, "it is a column of the input"
    if values and "offsets" not in stored:
        return np.array(values, _INTEGERS[stored["type"]])
    if column.stated:
        return column.stated
    if not values or not (text := bytes(value % 256 for value in values)).isascii():
        why = "XGBoost cuts off names that are not ASCII" if values else "only XGBoost 3.1 and later saves them"
        raise UsageError(f"the model does not name the categories of {column.name!r}", why=why, mend=_STATE)
    return [text[start:end].decode() for start, end in pairwise(stored["offsets"])]


def _xgboost_tree(tree: Mapping[str, Any], output: int, weight: float) -> Tree:
    spans = zip(tree["categories_nodes"], tree["categories_segments"], tree["categories_sizes"], strict=True)
    members = {node: tree["categories"][start : start + size] for node, start, size in spans}

    def read(node: int) -> Node:
        left, right, feature = tree["left_children"][node], tree["right_children"][node], tree["split_indices"][node]
        value, is_missing_left = tree["split_conditions"][node], tree["default_left"][node]
        if left < 0:
            return {output: weight * value}
        if node in members:
            return Split(feature, members[node], not is_missing_left, right, left)
        return Split(feature, before_rounding(value, is_strict=True), is_missing_left, left, right)

    return 0, read


def of_lightgbm(graph: Graph, table: Table, booster: Any) -> Scores:
    """Add the booster to the graph, up to its best iteration."""
    model, text = booster.dump_model(), booster.model_to_string(num_iteration=1)
    if "\nis_linear=1" in text:
        raise UsageError("LightGBM's linear_tree is not supported")
    codes = [model["feature_infos"].get(name, {}).get("values") for name in model["feature_names"]]
    table = _coded(graph, table, _lightgbm_categories(table, booster, text, codes), takes_unseen=True)
    cells = graph.add("Abs", table.tensor)
    is_zero, is_coded = graph.add("LessOrEqual", cells, _ZERO), np.array([*map(bool, codes)])
    whole = graph.add("Mul", graph.add("Floor", cells), graph.add("Sign", table.tensor))
    zero = np.where(~is_coded & ("[zero_as_missing: 1]" in text), np.nan, 0.0)
    cells = graph.add("Where", is_coded, whole, table.tensor) if is_coded.any() else table.tensor
    table = Table(graph.add("Where", is_zero, zero, cells), table.features)
    objective, *options = model.get("objective", "custom").split()
    width = model["num_tree_per_iteration"]
    weight = next((float(option.partition(":")[2]) for option in options if option.startswith("sigmoid:")), 1.0)
    weight *= width / len(model["tree_info"]) if model["average_output"] else 1
    trees = (
        (tree["tree_structure"], partial(_lightgbm_node, at % width, weight))
        for at, tree in enumerate(model["tree_info"])
    )
    scores = graph.add(_LINKS.get(objective, "Identity"), sum_of_trees(graph, table, trees, [0] * width))
    if "sqrt" in options:
        scores = graph.add("Mul", scores, graph.add("Abs", scores))
    if objective == "cross_entropy_lambda":
        scores = graph.add("Log", graph.add("Add", graph.add("Exp", scores), 1.0))
    scores = both_classes(graph, scores) if objective == "binary" else scores

    def original(frame: Any) -> Any:
        if not booster.pandas_categorical:  # it was fitted with codes
            frame = frame.apply(lambda cells: cells.cat.codes if cells.dtype == "category" else cells)
        return booster.predict(frame)

    return Scores(scores, objective.startswith(("binary", "multiclass")), original)


def _lightgbm_categories(table: Table, booster: Any, text: str, codes: Sequence[Any]) -> dict[int, Any]:
    """Find the column of each list of categories. The file does not say, and has ordered ones as plain numbers."""
    columns = {at: feature.column for at, feature in enumerate(table.features) if feature.is_raw}
    stated = {at: column.stated for at, column in columns.items() if column and column.stated}
    if not (lists := booster.pandas_categorical):
        return stated
    declared = re.search(r"^\[categorical_feature: ([\d,]+)\]", text, re.MULTILINE)
    known = {*map(int, declared[1].split(",") if declared else ()), *(at for at, some in enumerate(codes) if some)}
    places = sorted(stated if len(stated) == len(lists) else {*known, *stated})
    found = dict(zip(places, lists, strict=False))
    if len(places) != len(lists) or any(max(codes[at] or [0]) >= len(found[at]) for at in places):
        shown = "; ".join(",".join(map(class_name, values))[:60] for values in lists)
        raise UsageError("the model does not say which columns have its categories", why=f"it has {shown}", mend=_STATE)
    return found


def _lightgbm_node(output: int, weight: float, node: Mapping[str, Any]) -> Node:
    if "leaf_value" in node:
        return {output: weight * node["leaf_value"]}
    test = node["threshold"]
    if node["decision_type"] == "==":
        test, is_missing_left = [*map(int, str(test).split("||"))], False
    else:  # if no value was missing in the training data, a missing one counts as 0
        is_missing_left = test >= 0 if node["missing_type"] == "None" else node["default_left"]
    return Split(node["split_feature"], test, is_missing_left, node["left_child"], node["right_child"])


def _coded(graph: Graph, table: Table, categories: Mapping[int, Any], *, takes_unseen: bool) -> Table:
    """Replace the categories of these columns by their codes, and missing and unseen ones by NaN."""
    if not categories:
        return table
    parts, places = [table], [*range(len(table.features))]
    for at, values in categories.items():
        named = named_categories(values, getattr(table.features[at].column, "name", str(at)))
        if not takes_unseen:
            del named[OTHERS]
        dtype = pd.CategoricalDtype([*values, named[OTHERS]] if takes_unseen else values)
        rows = [[code if code < len(values) else np.nan] for code in range(len(named))]
        places[at] = len(places) + len(parts) - 1
        parts.append(graph.look_up(table, at, named, dtype, rows))
    return graph.select(graph.join(parts), places)
