"""Writes decision trees with thresholds and sums in float64.

onnxmltools and skl2onnx round both to float32, which sends values near a threshold down the wrong branch, and decides
ties between classes by chance.

Source: https://onnx.ai/onnx/operators/onnx_aionnxml_TreeEnsembleRegressor.html, version 3.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias

import numpy as np

from agent.features.tables.workers.graph import ML, Graph, Table


class Split(NamedTuple):
    """Leads to ``yes`` if the feature is at most the threshold, or is one of a list of categories."""

    feature: int
    test: float | list[int]
    is_missing_yes: bool
    yes: Any
    no: Any


Node: TypeAlias = Split | Mapping[int, float]
"""A leaf says what it adds to each output."""
Tree: TypeAlias = tuple[Any, Callable[[Any], Node]]
"""A root in the library's own form, and the function that reads such nodes."""
_Leaf: TypeAlias = tuple[int, int, int, float]
"""Its tree and node, an output, and what it adds to that."""
_NODE_KEYS = ("treeids", "nodeids", "featureids", "modes", "missing_value_tracks_true", "truenodeids", "falsenodeids")


def sum_of_trees(graph: Graph, table: Table, trees: Iterable[Tree], offsets: Sequence[float]) -> str:
    """Add the trees to the graph; ``offsets``: what each output starts with."""
    nodes: list[tuple[Any, ...]] = []
    leaves: list[_Leaf] = []
    for tree, (root, read) in enumerate(trees):
        waiting = [(0, root)]
        count = 1
        while waiting:
            number, given = waiting.pop()
            if not isinstance(node := read(given), Split):
                nodes.append((tree, number, 0, "LEAF", 0, 0, 0, 0.0))
                leaves += ((tree, number, output, value) for output, value in node.items())
                continue
            mode, values = ("BRANCH_EQ", node.test) if isinstance(node.test, list) else ("BRANCH_LEQ", [node.test])
            table.features[node.feature].mark(values)
            yes = count
            for value in values or [np.inf]:  # a chain of tests, which all lead to the same node
                count += 1
                nodes.append((tree, number, int(node.feature), mode, int(node.is_missing_yes), yes, count, value))
                number = count
            waiting += [(yes, node.yes), (number, node.no)]
            count += 1
    if not graph.is_float64:
        return _add_ensemble(graph, table, nodes, leaves, offsets)
    width = len(offsets)
    sums = _add_ensemble(graph, table, nodes, _split_leaves(leaves, width), [0] * 2 * width)
    sums = graph.add("ReduceSum", graph.add("Reshape", sums, [-1, 2, width]), [1], keepdims=0)
    return graph.add("Add", sums, np.array(offsets, float))


def _split_leaves(leaves: Sequence[_Leaf], width: int) -> list[_Leaf]:
    """The operator rounds its sums to float32. So give it coarse values whose sums are exact, and the rest apart."""
    largest: dict[int, float] = {}
    for tree, _, _, value in leaves:
        largest[tree] = max(largest.get(tree, 0), abs(value))
    step = float(np.spacing(np.float32(2 * sum(largest.values()))))
    parts = []
    for tree, node, output, value in leaves:
        coarse = round(value / step) * step
        parts += [(tree, node, output, coarse), (tree, node, width + output, value - coarse)]
    return parts


def _add_ensemble(
    graph: Graph, table: Table, nodes: Sequence[tuple[Any, ...]], leaves: Sequence[_Leaf], offsets: Sequence[float]
) -> str:
    *of_nodes, thresholds = zip(*nodes, strict=True)
    *of_leaves, weights = zip(*leaves, strict=True)
    sums = graph.add(
        "TreeEnsembleRegressor",
        table.read(),
        domain=ML,
        n_targets=len(offsets),
        base_values_as_tensor=np.array(offsets, float),
        nodes_values_as_tensor=np.array(thresholds, float),
        target_weights_as_tensor=np.array(weights, float),
        **{f"nodes_{key}": values for key, values in zip(_NODE_KEYS, of_nodes, strict=True)},
        **{f"target_{key}": values for key, values in zip(("treeids", "nodeids", "ids"), of_leaves, strict=True)},
    )
    return graph.cast(sums)


def before_rounding(threshold: float, *, is_strict: bool = False) -> float:
    """Return the highest float64 that is at most the threshold, or below it, once it is rounded to float32."""
    low = np.float32(threshold)
    if is_strict or float(low) > threshold:
        low = np.nextafter(low, np.float32(-np.inf))
    middle = (float(low) + float(np.nextafter(low, np.float32(np.inf)))) / 2
    return middle if np.float32(middle) == low else float(np.nextafter(middle, -np.inf))


def both_classes(graph: Graph, second: str) -> str:
    """Return the probabilities of two classes from that of the second."""
    return graph.add("Concat", graph.add("Sub", 1.0, second), second, axis=1)
