"""Rounds the weights of an exported graph to 8 bits.

Matrices are multiplied as integers, for which their input is rounded at each run. ONNX Runtime's own dynamic
quantization takes one scale for the whole input, so an answer would depend on the other texts of its batch. Here each
token has its own scale, which is also more accurate (Yao et al. 2022, "ZeroQuant"). A few of a token's features are so
large that its scale would erase the others, so both factors are first rotated, which spreads them out and keeps the
product (Ashkboos et al. 2024, "QuaRot").

Embeddings and convolutions are only stored with 8 bits, and computed with 32.
"""

import math
from functools import partial
from typing import Any, Final

import numpy as np
import onnx_ir
from onnx_ir.passes.common import NameFixPass, RemoveUnusedNodesPass

from agent.workers.runtime.tensors import Array
from agent.workers.runtime.unsigned_weights import CANNOT_OVERFLOW

OPSET_MIN: Final = 18
"""The added nodes need this version of ONNX's operators."""
WEIGHTS_MIN: Final = 1 << 15
"""Smaller tensors, such as a classifier's last matrix, take little time and count much."""
STEPS, INPUT_STEPS = 127, 64
"""Levels on each side of zero. x86 is fast only with signed weights, and without VNNI it adds two of their products in
16 bits. Inputs from 0 to 128 keep that sum from overflowing.
"""
ROTATED: Final = 32
"""Features that are rotated together. The rotation takes as long as this many further outputs in float32."""
_SCALE_MIN: Final = np.float32(1e-20)
"""Keeps a row of zeros from being divided by zero."""


def round_graph(model: Any, *, is_unsigned: bool = False) -> int:
    """Replace the large weights of an ``onnx_ir`` model; return how many products now use integers.

    ``is_unsigned``: write the slower and more exact form of 0.3, byte for byte, so that its pushes can be repeated.
    """
    rewriter = _UnsignedRewriter(model.graph) if is_unsigned else _Rewriter(model.graph)
    products = 0
    for node in [*model.graph]:
        if (matrix := _matrix(node)) is not None:
            rewriter.multiply_as_integers(node, matrix)
            products += 1
        elif node.op_type in ("Gather", "Conv"):
            rewriter.store_as_integers(node, int(node.op_type == "Conv"))
        elif node.op_type == "LayerNormalization" and not is_unsigned:
            _prevent_fusion(node.inputs[0].producer())
    model.opset_imports["com.microsoft"] = 1
    NameFixPass()(RemoveUnusedNodesPass()(model).model)
    return products


def _prevent_fusion(node: Any) -> None:
    """Rename an addition that ONNX Runtime would fuse into SkipLayerNormalization, which takes three times as long."""
    if node is not None and node.op_type == "Add":
        node.op_type = "Sum"


def _weights(value: Any) -> Array | None:
    """Return the numbers of a value if they are constant and worth rounding."""
    source = value.producer()
    if source is not None and source.op_type == "Transpose" and (found := _weights(source.inputs[0])) is not None:
        return found.transpose(source.attributes.get_ints("perm"))
    tensor = value.const_value
    if tensor is None or tensor.dtype != onnx_ir.DataType.FLOAT or tensor.size < WEIGHTS_MIN or len(tensor.shape) <= 1:
        return None
    return np.asarray(tensor.numpy())


def _matrix(node: Any) -> Array | None:
    """Return the weights of a linear layer, with a row for each output."""
    if node.op_type not in ("MatMul", "Gemm") or (found := _weights(node.inputs[1])) is None or found.shape[2:]:
        return None
    given = node.attributes
    if (given.get_float("alpha", 1), given.get_float("beta", 1), given.get_int("transA", 0)) != (1, 1, 0):
        return None
    return found if given.get_int("transB", 0) else found.T


def _rounded(weights: Array) -> tuple[Array, Array]:
    """Return signed levels, and a scale for each index of the first dimension."""
    scales = np.maximum(np.abs(weights).max(tuple(range(1, weights.ndim)), keepdims=True) / STEPS, _SCALE_MIN)
    return np.rint(weights / scales), scales


def _hadamard(size: int) -> Array:
    """Return an orthogonal matrix whose numbers are all equally large; ``size`` is a power of two."""
    found = np.ones((1, 1))
    while len(found) < size:
        found = np.block([[found, found], [found, -found]]) / math.sqrt(2)
    return found.astype(np.float32)


class _Rewriter:
    """Adds nodes before the one that they replace."""

    def __init__(self, graph: Any) -> None:
        self._graph = graph
        self._inputs: dict[Any, tuple[Any, Any]] = {}
        """Levels and scales of each rounded input; queries, keys and values share one."""

    def multiply_as_integers(self, node: Any, matrix: Array) -> None:
        given, rotation = node.inputs[0], _hadamard(size := math.gcd(matrix.shape[1], ROTATED))
        if given not in self._inputs:
            self._inputs[given] = self._round_input(node, rotation, matrix.shape[1])
        rows, row_scales = self._inputs[given]
        levels, scales = _rounded((matrix.reshape(-1, size) @ rotation).reshape(matrix.shape))
        factors = rows, levels.T.astype(np.int8, order="C"), np.float32(1), scales.ravel(), np.uint8(INPUT_STEPS)
        product = self._add(node, "MatMulIntegerToFloat", *factors, domain="com.microsoft")
        product.producer().doc_string = CANNOT_OVERFLOW
        self._replace_product(node, product, row_scales)

    def _replace_product(self, node: Any, product: Any, row_scales: Any) -> None:
        found = self._add(node, "Mul", product, row_scales)
        for bias in filter(None, node.inputs[2:]):
            found = self._add(node, "Add", found, bias)
        onnx_ir.convenience.replace_nodes_and_values(self._graph, node, [node], [], node.outputs, [found])

    def _round_input(self, node: Any, rotation: Array, width: int) -> tuple[Any, Any]:
        """Return the levels of a node's rotated input, and the scale of each token."""
        given, add, last = node.inputs[0], partial(self._add, node), np.array([-1])
        shape = add("Shape", given)
        rotated = add("Reshape", add("MatMul", add("Reshape", given, np.array([-1, len(rotation)])), rotation), shape)
        largest = add("Max", add("ReduceMax", rotated, last), add("Neg", add("ReduceMin", rotated, last)), _SCALE_MIN)
        scales = add("Div", largest, np.float32(INPUT_STEPS))
        rows, row_scales = add("Reshape", rotated, np.array([-1, width])), add("Reshape", scales, last)
        zeros = add("Expand", np.uint8(INPUT_STEPS), add("Shape", row_scales))
        return add("Reshape", add("QuantizeLinear", rows, row_scales, zeros, axis=0), shape), scales

    def store_as_integers(self, node: Any, at: int) -> None:
        """ONNX Runtime computes the floats once, when it loads the model."""
        if (weights := _weights(node.inputs[at])) is not None:
            levels, scales = _rounded(weights)
            floats = self._add(node, "Cast", levels.astype(np.int8), to=int(onnx_ir.DataType.FLOAT))
            node.replace_input_with(at, self._add(node, "Mul", floats, scales))

    def _add(self, before: Any, operator: str, *inputs: Any, domain: str = "", **attributes: int) -> Any:
        values = [operand if isinstance(operand, onnx_ir.Value) else self._constant(operand) for operand in inputs]
        node = onnx_ir.node(operator, values, attributes, domain=domain)
        self._graph.insert_before(before, node)
        return node.outputs[0]

    def _constant(self, numbers: Any) -> Any:
        tensor = onnx_ir.tensor(np.asarray(numbers), name=f"int8_{len(self._graph.initializers)}")
        value = onnx_ir.val(tensor.name, tensor.dtype, np.shape(numbers), const_value=tensor)
        self._graph.register_initializer(value)
        return value


class _UnsignedRewriter(_Rewriter):
    """Gives weights and inputs unsigned levels. The order of its nodes and constants must not change."""

    def multiply_as_integers(self, node: Any, matrix: Array) -> None:
        add = partial(self._add, node)
        given = node.inputs[0]
        unit = np.float32(1)
        zero = np.uint8(STEPS + 1)
        size = math.gcd(matrix.shape[1], ROTATED)
        rotation = _hadamard(size)
        if given not in self._inputs:
            blocks = add("MatMul", add("Reshape", given, np.array([-1, size])), rotation)
            rotated = add("Reshape", blocks, add("Shape", given))
            largest = add("ReduceMax", add("Abs", rotated), np.array([-1]))
            scale = add("Max", add("Div", largest, np.float32(STEPS)), _SCALE_MIN)
            self._inputs[given] = add("QuantizeLinear", add("Div", rotated, scale), unit, zero), scale
        rows, row_scales = self._inputs[given]
        levels, scales = _rounded((matrix.reshape(-1, size) @ rotation).reshape(matrix.shape))
        weights = (levels.T + zero).astype(np.uint8, order="C")
        product = add("MatMulIntegerToFloat", rows, weights, unit, scales.ravel(), zero, zero, domain="com.microsoft")
        self._replace_product(node, product, row_scales)
