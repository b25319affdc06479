"""Makes signed 8-bit weights unsigned on processors that would compute wrong sums with them.

Without VNNI, x86 multiplies unsigned by signed bytes with an instruction whose sums saturate at 16 bits. Adding 128 to
the weights and to their zero point means the same numbers, and ONNX Runtime multiplies two unsigned tensors exactly.
Its own option for this, ``session.x64quantprecision``, misses QLinearMatMul, and fails on shared weights.
"""

from collections.abc import Iterable
from functools import cache
from typing import Any, Final

import numpy as np
import onnxruntime as ort

from agent.logic.serving.onnx.editable_model import EditableModel, message, new_node, splice
from agent.logic.serving.onnx.protobuf_wire_format import DecodeError

UINT8, INT8, INT32 = 2, 3, 6
"""``TensorProto.DataType``."""
COPIED_BYTES_MAX: Final = 1 << 29
"""A larger file gets no converted copies of its weights, because a file may have only 2 GiB."""
CANNOT_OVERFLOW: Final = "atoll: no input is above 128"
"""The description of a node whose sums are exact with signed weights, which are faster."""
_DEQUANTIZE: Final = "DequantizeLinear"
_WEIGHTS: Final = {
    "MatMulInteger": {1: 3},
    "MatMulIntegerToFloat": {1: 5},
    "DynamicQuantizeMatMul": {1: 3},
    "DynamicQuantizeLSTM": {1: 9, 2: 11},
    "QAttention": {1: 7},
    "QGemm": {3: 5},
    "QLinearConv": {3: 5},
    "QLinearMatMul": {3: 5},
    _DEQUANTIZE: {0: 2},
}
"""For each operator, the places of its weights among its inputs, each with the place of its zero point."""
_INPUT_ZERO: Final = {"MatMulInteger": 2, "MatMulIntegerToFloat": 4, "QGemm": 2, "QLinearConv": 2, "QLinearMatMul": 2}
"""The place of the first input's zero point, where that input may be signed too."""
_KEEP_TYPE: Final = ("Concat", "Flatten", "Gather", "Identity", "Reshape", "Slice", "Squeeze", "Transpose", "Unsqueeze")
_SHIFTED: Final = bytes(byte ^ 128 for byte in range(256))
_SEVEN_BITS: Final = bytes(value % 256 for value in range(-64, 65))


def with_unsigned_weights(content: bytes, *, is_for_cpu: bool) -> bytes:
    """Return a model that this processor computes exactly; ``content`` itself if it needs no change.

    Accelerators leave the integer operators to the CPU, but need DequantizeLinear as it is.
    """
    if not any(operator.encode() in content for operator in _WEIGHTS) or not overflows():
        return content
    try:
        model = EditableModel(content)
        rewriter = _Rewriter(is_for_cpu=is_for_cpu, may_copy=len(content) <= COPIED_BYTES_MAX)
        rewriter.rewrite(model.proto.graph, model.initializers())
    except (DecodeError, IndexError):  # ONNX Runtime says what is wrong with the file
        return content
    return model.finish() if rewriter.added else content


@cache
def overflows() -> bool:
    """Whether ONNX Runtime gets the largest products wrong on this processor."""
    feeds = {"x": np.full((4, 64), 255, np.uint8), "w": np.full((64, 16), 127, np.int8)}
    *inputs, output = (
        {"name": name, "type": {"tensor_type": {"elem_type": datatype}}}
        for name, datatype in (("x", UINT8), ("w", INT8), ("y", INT32))
    )
    graph = {"name": "trial", "node": [new_node("MatMulInteger", [*feeds], ["y"])], "input": inputs, "output": [output]}
    model = message("ModelProto", ir_version=8, opset_import=[{"version": 17}], graph=graph)
    options = ort.SessionOptions()
    options.intra_op_num_threads = 1
    session = ort.InferenceSession(model.SerializeToString(), options, providers=["CPUExecutionProvider"])
    return bool((session.run(None, feeds)[0] != 64 * 255 * 127).any())


class _Rewriter:
    def __init__(self, *, is_for_cpu: bool, may_copy: bool) -> None:
        self._is_for_cpu = is_for_cpu
        self._may_copy = may_copy
        self._signed: set[str] = set()
        self._constants: set[str] = set()
        self._stored: dict[str, Any] = {}
        """The signed tensors whose bytes are in the graph's file."""
        self.added = 0

    def rewrite(self, graph: Any, initializers: Iterable[Any]) -> None:
        """Change a graph, and those of its branches and loops."""
        declared = (*graph.input, *graph.value_info)
        self._signed |= {value.name for value in declared if value.type.tensor_type.elem_type == INT8}
        for tensor in initializers:
            self._note_constant(tensor.name, tensor)
        factors = {node.input[1] for node in graph.node if node.op_type in ("MatMul", "Gemm", "Conv")}
        unsigned: dict[str, str] = {}
        replaced = {}
        for at, node in enumerate(graph.node):
            self._note_outputs(node)
            if self._may_overflow(node, factors):
                replaced[at] = self._converted(node, unsigned)
        for node in graph.node:
            for attribute in node.attribute:
                if attribute.HasField("g"):
                    self._for_branch(attribute.g)
        splice(graph.node, replaced)

    def _for_branch(self, graph: Any) -> None:
        """Rewrite an inner graph, and forget its names, which another branch may use for other tensors."""
        outer = {*self._signed}, {*self._constants}, {**self._stored}
        self.rewrite(graph, graph.initializer)
        self._signed, self._constants, self._stored = outer

    def _note_constant(self, name: str, tensor: Any) -> None:
        self._constants.add(name)
        if tensor.data_type == INT8:
            self._signed.add(name)
            if self._may_copy and tensor.HasField("raw_data"):
                self._stored[name] = tensor

    def _note_outputs(self, node: Any) -> None:
        if node.op_type == "Constant":
            self._note_constant(node.output[0], node.attribute[0].t)
        elif self._constants.issuperset(node.input):
            self._constants.update(node.output)
        is_cast = any(given.name in ("to", "output_dtype") and given.i == INT8 for given in node.attribute)
        is_quantized = node.op_type == "QuantizeLinear" and self._is_signed(node, 2)
        if is_cast or is_quantized or (node.op_type in _KEEP_TYPE and self._is_signed(node, 0)):
            self._signed.update(node.output)

    def _is_signed(self, node: Any, *places: int) -> bool:
        return any(at in places and name in self._signed for at, name in enumerate(node.input))

    def _may_overflow(self, node: Any, factors: set[str]) -> bool:
        places = _WEIGHTS.get(node.op_type, {})
        if node.doc_string == CANNOT_OVERFLOW or not self._is_signed(node, *places, *places.values()):
            return False
        stored = (self._stored.get(node.input[at]) for at in places)
        if all(tensor is not None and not tensor.raw_data.translate(None, _SEVEN_BITS) for tensor in stored):
            return False  # quantized with reduce_range
        if node.op_type == _DEQUANTIZE:  # ONNX Runtime fuses it with a product into an integer operator
            has_blocks = any(given.name == "block_size" and given.i for given in node.attribute)
            is_factor = node.input[0] in self._constants or node.output[0] in factors
            return self._is_for_cpu and is_factor and not has_blocks
        return not self._is_signed(node, 0, _INPUT_ZERO.get(node.op_type, 0))  # two signed factors are exact

    def _converted(self, node: Any, unsigned: dict[str, str]) -> list[Any]:
        """Return the nodes that replace one; ``unsigned`` names the tensors that its graph has already converted."""
        nodes = []

        def add(operator: str, *inputs: str, **attributes: object) -> str:
            self.added += 1
            nodes.append(new_node(operator, inputs, [name := f"atoll.unsigned.{self.added}"], **attributes))
            return name

        def constant(datatype: int, **fields: object) -> str:
            return add("Constant", value=message("TensorProto", data_type=datatype, **fields))

        def shifted(name: str) -> str:
            if not name:  # an omitted zero point
                zero = constant(UINT8, int32_data=[128])
                return add("Expand", zero, add("Shape", node.input[1])) if node.op_type == _DEQUANTIZE else zero
            if name not in unsigned and (tensor := self._stored.get(name)) is not None:
                unsigned[name] = constant(UINT8, dims=tensor.dims, raw_data=tensor.raw_data.translate(_SHIFTED))
            elif name not in unsigned:  # ONNX Runtime does this once for a constant, but needs more memory for it
                total = add("Add", add("Cast", name, to=INT32), constant(INT32, int32_data=[128]))
                unsigned[name] = add("Cast", total, to=UINT8)
            return unsigned[name]

        for weights, zero in _WEIGHTS[node.op_type].items():
            node.input.extend([""] * (zero + 1 - len(node.input)))
            node.input[weights], node.input[zero] = shifted(node.input[weights]), shifted(node.input[zero])
        return [*nodes, node]
