"""Lets a language model's attention compute in float16, because ``GroupQueryAttention`` on CUDA takes no float32.

Published models have float32 there, which is faster on the CPU. The cache then takes half the memory. The products with
the weights can change too, because the kernels of ``MatMulNBits`` that read 4 bits on tensor cores take no float32
either. The sum of the layers and the norms keep their range and precision.

Sources: microsoft/onnxruntime ``docs/ContribOperators.md``,
``onnxruntime/contrib_ops/cuda/bert/group_query_attention.cc``,
``onnxruntime/contrib_ops/cuda/quantization/matmul_nbits.h``.
"""

from typing import TYPE_CHECKING, Final

from agent.logic.serving.onnx.editable_model import FLOAT, FLOAT16, EditableModel, new_node, splice
from agent.logic.serving.onnx.protobuf_wire_format import DecodeError

if TYPE_CHECKING:
    from onnx import NodeProto

ATTENTION: Final = "GroupQueryAttention"
PRODUCT: Final = "MatMulNBits"
FLOAT_PRODUCT: Final = "FusedMatMul"

_PAST, _PRESENT = slice(3, 5), slice(1, 3)
"""Inputs and outputs of attention that are its cache."""
_FLOATS: Final = {ATTENTION: (0, 1, 2, 7, 8, 10, 11), PRODUCT: (0, 2, 5), FLOAT_PRODUCT: (0, 1)}
"""Inputs that have the type of the first one."""


def with_half_attention(content: bytes, *, has_half_products: bool = False) -> bytes:
    """Return the model with attention in float16; ``content`` itself if it has no attention in float32.

    With ``has_half_products``, the products with the weights are in float16 too.

    Raises:
        DecodeError: it is no ONNX model.
    """
    try:
        return _rewritten(content, has_half_products=has_half_products)
    except (IndexError, UnicodeDecodeError):
        raise DecodeError("an operator lacks an input or an output, or has a name that is not UTF-8") from None


def _rewritten(content: bytes, *, has_half_products: bool) -> bytes:
    model = EditableModel(content)
    graph = model.proto.graph
    floats = {tensor.name for tensor in graph.input if tensor.type.tensor_type.elem_type == FLOAT}
    new = {}
    caches, halves = set[str](), set[str]()
    operators = _FLOATS if has_half_products else (ATTENTION,)
    # Weights that are stored in float32 stay so; those in float16 come from a cast.
    widened = {node.output[0] for node in graph.node if node.op_type == "Cast"}
    widened |= {node.output[0] for node in graph.node if node.op_type == "Mul" and node.input[0] in widened}
    for place, node in enumerate(graph.node):
        if node.op_type not in operators or (node.op_type == FLOAT_PRODUCT and node.input[1] not in widened):
            continue
        if node.op_type == ATTENTION:
            if not floats.issuperset(node.input[_PAST]):
                return content
            caches.update(node.input[_PAST], node.output[_PRESENT])
        new[place] = _between_casts(node, halves)
    if not caches:
        return content
    splice(graph.node, new)
    for tensor in (*graph.input, *graph.output, *graph.value_info):
        if tensor.name in caches:
            tensor.type.tensor_type.elem_type = FLOAT16
    return model.finish()


def _between_casts(node: "NodeProto", halves: set[str]) -> list["NodeProto"]:
    """Make the node compute in float16, and return it with its casts.

    ``halves`` holds the float16 tensors that already exist, and the new ones are added to it.
    """
    casts = []
    for at in _FLOATS[node.op_type]:
        if at < len(node.input) and node.input[at]:
            half = f"{node.input[at]}/half"
            if half not in halves:  # layers share the tables of positions
                casts.append(new_node("Cast", [node.input[at]], [half], to=FLOAT16))
            halves.add(half)
            node.input[at] = half
    output, node.output[0] = node.output[0], f"{node.output[0]}/half"
    halves.add(node.output[0])
    return [*casts, node, new_node("Cast", node.output[:1], [output], to=FLOAT)]
