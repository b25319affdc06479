"""Writes trees as an ONNX model with the names of its columns and classes.

Source: https://onnx.ai/onnx/operators/onnx_aionnxml_TreeEnsemble.html, version 5.
"""

from collections.abc import Sequence
from typing import Any, Final

import numpy as np
from onnx import TensorProto, helper, numpy_helper

from agent.features.trees.workers.boosting.forest import Forest
from agent.logic.serving.inheritance.contract import read_contract
from agent.logic.serving.named.model_names import CLASS, DATE, NUMBER, Column, ModelNames, Prediction, Term
from agent.wire.data_report import ColumnInfo
from agent.workers.training.inherited_file import published_parts

INPUT: Final = "features"
AT_MOST, MEMBER = 0, 6
"""Modes of a node."""
IR_VERSION, OPSET, ML_OPSET = 10, 21, 5


def to_onnx(forest: Forest, contract: str = "", columns: Sequence[ColumnInfo] = ()) -> bytes:
    """Return the file; ``contract``: ``Job.contract``. ``columns``: as the sites have reported them.

    It takes a row of features, where a class is its number, and gives logits or the target's value.
    """
    trees = forest.trees
    output = "logits" if trees.target_classes else "value"
    is_float32 = forest.input_type is np.float32
    taken = TensorProto.FLOAT if is_float32 else TensorProto.DOUBLE
    nodes = [
        helper.make_node("TreeEnsemble", [INPUT], ["leaves"], domain="ai.onnx.ml", **_Ensemble(forest).attributes()),
        helper.make_node("Add", ["leaves", "offset"], [output if is_float32 else "sum"]),
    ]
    if not is_float32:
        nodes.append(helper.make_node("Cast", ["sum"], [output], to=TensorProto.FLOAT))
    graph = helper.make_graph(
        nodes,
        "trees",
        [helper.make_tensor_value_info(INPUT, taken, ["n", len(trees.features)])],
        [helper.make_tensor_value_info(output, TensorProto.FLOAT, ["n", trees.outputs])],
        [numpy_helper.from_array(forest.offset.astype(forest.input_type), "offset")],
    )
    opsets = [helper.make_opsetid("", OPSET), helper.make_opsetid("ai.onnx.ml", ML_OPSET)]
    model = helper.make_model(graph, ir_version=IR_VERSION, opset_imports=opsets)
    content: bytes = model.SerializeToString(deterministic=True)
    return b"".join(published_parts(content, _names(forest), read_contract(contract), columns))


def _names(forest: Forest) -> ModelNames:
    trees = forest.trees
    columns = tuple(
        Column(name, CLASS, classes=trees.listed[name])
        if name in trees.listed
        else Column(name, DATE if is_date else NUMBER, may_be_missing=True)
        for name, is_date in zip(trees.features, forest.whole("dates"), strict=True)
    )
    terms = tuple(Term(column.name, by_class=tuple(range(len(column.classes)))) for column in columns)
    prediction = Prediction(0, trees.target_classes, is_logits=True)
    if not trees.target_classes:
        prediction = Prediction(0, values=(Term(trees.target),))
    unused = ((Column(trees.target, NUMBER), 0),)
    return ModelNames(columns, prediction, {INPUT: terms}, unused=unused)


class _Ensemble:
    """The nodes that split, and their leaves. The operator's true branch is the left one."""

    def __init__(self, forest: Forest) -> None:
        self._forest = forest
        cuts, real = forest.cuts, forest.input_type
        with np.errstate(over="ignore"):  # the unused keys of a column of classes are the lowest number
            below = np.nextafter(cuts.astype(real), real(-np.inf))
        below = np.where((cuts.astype(real) < cuts) | np.isinf(cuts), cuts.astype(real), below)
        self._highest = np.pad(below, ((0, 0), (0, 1)), constant_values=np.inf)
        """The highest number of each bin."""
        self._nodes: list[dict[str, Any]] = []
        self._members: list[list[float]] = []
        self._leaves: list[tuple[int, float]] = []
        self._roots: list[int] = []
        for tree in range(max(1, forest.count)):  # the operator needs one, even if it adds 0
            self._features, self._right = forest.whole("features", tree), forest.goes_right(tree)
            self._values = forest.tensors["leaves"][tree] * forest.scale
            for output in range(forest.trees.outputs):
                self._add_tree(output)

    def attributes(self) -> dict[str, Any]:
        """Return the attributes of the ONNX operator."""
        lists = {f"nodes_{name}": [node[name] for node in self._nodes] for name in self._nodes[0]}
        real = self._forest.input_type
        outputs, values = zip(*self._leaves, strict=True)
        tensors: dict[str, Any] = {
            "nodes_modes": np.array(lists["nodes_modes"], np.uint8),
            "nodes_splits": np.array(lists["nodes_splits"], real),
            "leaf_weights": np.array(values, real),
        }
        if self._members:
            tensors["membership_values"] = np.concatenate(self._members, dtype=real)
        return {
            **lists,
            **{name: numpy_helper.from_array(tensor) for name, tensor in tensors.items()},
            "leaf_targetids": outputs,
            "tree_roots": self._roots,
            "n_targets": self._forest.trees.outputs,
        }

    def _add_tree(self, output: int) -> None:
        self._roots.append(len(self._nodes))
        leaf, is_leaf = self._add(output, 0)
        if is_leaf:  # a root must be a node
            self._nodes.append(
                {
                    "featureids": 0,
                    "modes": AT_MOST,
                    "splits": 0.0,
                    "missing_value_tracks_true": 0,
                    "truenodeids": leaf,
                    "trueleafs": 1,
                    "falsenodeids": leaf,
                    "falseleafs": 1,
                }
            )

    def _add(self, output: int, node: int) -> tuple[int, int]:
        """Add a node with all below it; return its number, and 1 if it is a leaf."""
        trees = self._forest.trees
        if node >= trees.nodes:
            self._leaves.append((output, self._values[output, node - trees.nodes]))
            return len(self._leaves) - 1, 1
        feature, right = int(self._features[output, node]), self._right[output, node]
        if not right.any():
            return self._add(output, 2 * node + 1)
        number = len(self._nodes)
        self._nodes.append(entry := {"featureids": feature, "missing_value_tracks_true": int(not right[-1])})
        if classes := trees.listed.get(trees.features[feature]):
            self._members.append([*np.flatnonzero(~right[: len(classes)]), np.nan])
            entry |= {"modes": MEMBER, "splits": 0}
        else:
            last_left = np.count_nonzero(~right[:-1]) - 1
            entry |= {"modes": AT_MOST, "splits": self._highest[feature, last_left]}
        for branch, child in (("true", 2 * node + 1), ("false", 2 * node + 2)):
            entry[f"{branch}nodeids"], entry[f"{branch}leafs"] = self._add(output, child)
        return number, 0
