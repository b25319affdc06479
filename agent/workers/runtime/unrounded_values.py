"""Removes the last step of a converted regressor, which rounds its values to float32.

A version that release 0.6 or an earlier one has pushed without rows computes in float64, but declares the ``FP32`` that
its clients decode. Its values may be large, and float32 rounds a time in seconds since 1970 to two minutes.
So the worker runs the model without that step, and rounds only what it sends in binary or what is small.
"""

from typing import Final

from agent.logic.serving.named.model_names import NOTE
from agent.logic.serving.onnx.editable_model import DOUBLE, FLOAT, EditableModel
from agent.logic.serving.onnx.protobuf_wire_format import DecodeError

_GRAPH: Final = "table"
_OUTPUT: Final = "value"
_MARKS: Final = (b"\x12\x05table", b"\x12\x05value")
"""These two names as protobuf writes them. Other models are not parsed."""
_TREES: Final = b"TreeEnsembleRegressor"
"""This operator rounds its sums itself."""


def with_unrounded_values(content: bytes) -> bytes:
    """Return such a regressor with an output of float64; ``content`` itself for any other model."""
    if not all(mark in content for mark in _MARKS) or _TREES in content:
        return content
    try:
        model = EditableModel(content)
    except DecodeError:  # ONNX Runtime says what is wrong with the file
        return content
    graph = model.proto.graph
    has_note = any(prop.key == NOTE for prop in model.proto.metadata_props)
    if graph.name != _GRAPH or not has_note or not graph.node or [info.name for info in graph.output] != [_OUTPUT]:
        return content
    last = graph.node[-1]
    attributes = [(attribute.name, attribute.i) for attribute in last.attribute]
    if (last.op_type, [*last.output], attributes) != ("Cast", [_OUTPUT], [("to", FLOAT)]):
        return content
    last.attribute[0].i = DOUBLE
    graph.output[0].type.tensor_type.elem_type = DOUBLE
    return model.finish()
