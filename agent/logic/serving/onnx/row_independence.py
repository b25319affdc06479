"""Decides from a model's graph whether it treats each row of a batch independently.

Only then may requests of several clients run together, because batching must not change answers. A test run
cannot prove it: an int8 model, for example, quantizes by the largest value of its whole input, which matters
for some inputs only. So the graph is followed from the inputs to the outputs, and each operator must be known
to keep rows independent (``row_independence_of_operators``). Unproven models are not batched.

The last bits of floating-point results may still depend on the batch, since sums are added in another order. So
an operator that rounds to integers must not follow one that adds up: it could turn the last bit into a visible
difference.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from agent.logic.serving.model_signature import FREE, Signature, TensorSpec
from agent.logic.serving.onnx.batch_dimension_tracking import (
    ONE,
    ROWS,
    UNKNOWN,
    Size,
    Unknowns,
    Unproven,
    Value,
    rounded,
    with_shape,
)
from agent.logic.serving.onnx.graph import WITH_GRAPHS, Graph, Node, Unreadable, read_graph
from agent.logic.serving.onnx.row_independence_of_ml_operators import DOMAIN, ML_RULES
from agent.logic.serving.onnx.row_independence_of_operators import RULES, OperatorUse, Outcome, Rule, value_of

_RULES: Final[Mapping[str, Mapping[str, Rule]]] = {"": RULES, DOMAIN: ML_RULES}
"""Rules by operator domain."""
OPSETS = range(7, 27)
"""Versions of ONNX's operators that ``row_independence_of_operators`` was written for."""
_RANDOM = frozenset(
    {"Bernoulli", "Multinomial", "RandomNormal", "RandomNormalLike", "RandomUniform", "RandomUniformLike"}
)
_EXACT = frozenset(
    {
        "Abs",
        "Add",
        "And",
        "ArrayFeatureExtractor",
        "ArgMax",
        "ArgMin",
        "BitShift",
        "BitwiseAnd",
        "BitwiseNot",
        "BitwiseOr",
        "BitwiseXor",
        "Binarizer",
        "Cast",
        "CategoryMapper",
        "Ceil",
        "Clip",
        "Concat",
        "ConstantOfShape",
        "ConvInteger",
        "DepthToSpace",
        "DequantizeLinear",
        "Div",
        "Dropout",
        "Equal",
        "Expand",
        "FeatureVectorizer",
        "Flatten",
        "Floor",
        "Gather",
        "GatherElements",
        "GlobalMaxPool",
        "Greater",
        "GreaterOrEqual",
        "Hardmax",
        "Identity",
        "Imputer",
        "IsInf",
        "IsNaN",
        "LabelEncoder",
        "Less",
        "LessOrEqual",
        "MatMulInteger",
        "Max",
        "MaxPool",
        "Min",
        "Mod",
        "Mul",
        "Neg",
        "Not",
        "OneHot",
        "OneHotEncoder",
        "Or",
        "PRelu",
        "Pad",
        "QLinearConv",
        "QLinearMatMul",
        "QuantizeLinear",
        "ReduceMax",
        "ReduceMin",
        "Relu",
        "Reshape",
        "Round",
        "Scaler",
        "Sign",
        "Slice",
        "SpaceToDepth",
        "Split",
        "Sqrt",
        "Squeeze",
        "StringConcat",
        "Sub",
        "Tile",
        "TopK",
        "Transpose",
        "Trilu",
        "Unsqueeze",
        "Where",
        "Xor",
    }
)
"""Operators whose result for a row is identical to the last bit in any batch: they add nothing up."""
_WHOLE_NUMBERS = frozenset({"Ceil", "Floor", "Mod", "Round"})
"""Operators that round 2.9999998 and 3.0 to different integers, and so could show the last bit."""
_CHOICES: Final[Mapping[str, int]] = {
    **dict.fromkeys(["ArgMax", "ArgMin", "Equal", "Greater", "GreaterOrEqual", "Hardmax", "IsInf", "IsNaN"], 0),
    **dict.fromkeys(["Less", "LessOrEqual", "LinearClassifier", "QLinearConv", "QLinearMatMul"], 0),
    **dict.fromkeys(["QuantizeLinear", "SVMClassifier", "TreeEnsembleClassifier"], 0),
    "TopK": 1,
}
"""Operators with an output (by index) that selects among few values. It counts as exact: only a tie to the last
bit could be decided differently."""
_RESHAPING = frozenset({"Flatten", "Reshape"})
_FLOATS_OR_BOOL = frozenset({1, 9, 10, 11, 16})
"""``TensorProto.DataType``: FLOAT, BOOL, FLOAT16, DOUBLE, BFLOAT16."""


_UNKNOWN_OUTPUT = Unproven("nothing is known of an operator's further outputs")


def why_rows_depend(content: bytes | bytearray | memoryview, signature: Signature) -> str:
    """Return why a model's rows may depend on each other; empty if they are independent.

    Args:
        content: the ONNX file.
        signature: the model's; the inputs' first dimension is the batch.
    """
    if not signature.takes_rows:
        return "its inputs have no common first dimension that a request chooses"
    try:
        graph = read_graph(content)
        if graph.opset and graph.opset not in OPSETS:
            return f"version {graph.opset} of ONNX's operators is not known here"
        found = _follow(graph, signature)
    except (Unreadable, Unproven) as error:
        return str(error)
    for spec in signature.outputs:
        value = found.get(spec.name, UNKNOWN)
        if isinstance(value, Unproven):
            return str(value)
        if value.axis != 0 or value.shape is None or value.shape[0] != ROWS:
            return f"output {spec.name!r} does not have one row for each input row"
    return ""


def _follow(graph: Graph, signature: Signature) -> dict[str, Outcome]:
    """Return what is known about each tensor; ``Unproven`` for outputs that mix rows but may be unused.

    Raises:
        Unproven: an operator mixes rows. Its result may be unused, but it still runs, and may fail depending on
            the number of rows.
    """
    unknowns = Unknowns()
    known: dict[str, Outcome] = {name: value_of(constant) for name, constant in graph.constants.items()}
    known |= {spec.name: _input(spec, unknowns) for spec in signature.inputs}
    for node in graph.nodes:
        found = _outcomes(node, graph, known, unknowns)
        for index, name in enumerate(node.outputs):
            known[name] = found[index] if index < len(found) else _UNKNOWN_OUTPUT
    return known


def _input(spec: TensorSpec, unknown: Unknowns) -> Value:
    rest = [unknown() if size == FREE else Size(size) for size in spec.shape[1:]]
    return with_shape([ROWS, *rest])


def _outcomes(node: Node, graph: Graph, known: dict[str, Outcome], unknown: Unknowns) -> Sequence[Outcome]:
    """Return what is known about each output of an operator."""
    inputs: list[Value | None] = []
    later = Unproven("an operator uses a tensor before it is computed")
    for name in node.inputs:
        outcome = known.get(name, later) if name else None
        if isinstance(outcome, Unproven):
            raise outcome
        inputs.append(outcome)
    use = OperatorUse(node, tuple(inputs), graph.opset, unknown)
    try:
        _check_known(node, graph)
        return _with_bits(node, inputs, _with_order(node, inputs, _applied(use)))
    except Unproven as error:
        name = f"{node.domain}.{node.operator}" if node.domain else node.operator
        raise Unproven(f"operator {name:.80}: {error}") from None


def _check_known(node: Node, graph: Graph) -> None:
    if (node.domain, node.operator) in graph.functions:
        raise Unproven("the model defines it")
    if node.domain not in _RULES:
        raise Unproven("it is not a standard ONNX operator")
    if not node.domain and not graph.opset:
        raise Unproven("the file does not name its opset version")
    if node.operator in _RANDOM:
        raise Unproven("it draws random numbers")
    if node.operator in WITH_GRAPHS:
        raise Unproven("it has a graph of its own")


def _applied(use: OperatorUse) -> Sequence[Outcome]:
    """Apply the operator's rule. A result of shared tensors alone is always shared."""
    reason = Unproven("it is not known to keep rows apart")
    if (rule := _RULES[use.node.domain].get(use.node.operator)) is not None:
        try:
            return rule(use)
        except Unproven as error:
            reason = error
        except (ArithmeticError, LookupError, TypeError, ValueError):
            reason = Unproven("its inputs do not fit it")
    if any(value is not None and not value.is_shared for value in use.inputs):
        raise reason
    return [UNKNOWN] * len(use.node.outputs)


def _with_order(node: Node, inputs: Sequence[Value | None], found: Sequence[Outcome]) -> Sequence[Outcome]:
    """Check that the rows have the same order in all inputs.

    Only reshaping splits a dimension; all other operators treat its elements alike.
    """
    if node.operator in _RESHAPING:
        return found
    orders = {
        (value.before, value.shape[value.axis])
        for value in inputs
        if value is not None and value.shape is not None and value.axis is not None
    }
    if all(before == ONE for before, _ in orders):
        return found
    if len(orders) > 1:
        raise Unproven("its inputs have the rows in different orders")
    ((before, size),) = orders
    ordered: list[Outcome] = []
    for result in found:
        if isinstance(result, Unproven) or result.shape is None or result.axis is None:
            ordered.append(result)
        elif result.shape[result.axis] != size:
            raise Unproven("rows are cut into pieces")
        else:
            ordered.append(replace(result, before=before))
    return ordered


def _with_bits(node: Node, inputs: Sequence[Value | None], found: Sequence[Outcome]) -> Sequence[Outcome]:
    """Track whether the last bits depend on the batch, and refuse if that could become visible."""
    was_rounded = any(value is not None and value.is_rounded for value in inputs)
    makes_whole = node.operator in _WHOLE_NUMBERS or (
        node.operator == "Cast" and node.attributes.get("to") not in _FLOATS_OR_BOOL
    )
    if was_rounded and makes_whole:
        raise Unproven("it could turn the last bit of a sum into a visible difference")
    is_rounded = was_rounded or node.operator not in _EXACT
    chosen = _CHOICES.get(node.operator)
    return [
        result if isinstance(result, Unproven) else rounded(result, is_rounded=is_rounded and index != chosen)
        for index, result in enumerate(found)
    ]
