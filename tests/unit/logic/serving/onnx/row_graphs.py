"""ONNX graphs written as text, for the tests of row independence."""

from onnx import ModelProto, ValueInfoProto, parser

from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.model_signature import FREE, Signature, TensorSpec
from agent.logic.serving.onnx.row_independence import why_rows_depend


def why(body: str, given: str = "float[N,4] x", made: str = "float[N,4] y", opset: int = 18) -> str:
    """Why rows of this graph mix; outputs are named y and z."""
    imports = f'"" : {opset}, "ai.onnx.ml" : 3, "com.microsoft" : 1, "mine" : 1'
    text = f"<ir_version: 9, opset_import: [{imports}]> g ({given}) => ({made}) {{ {body} }}"
    model = parser.parse_model(text)
    return why_rows_depend(model.SerializeToString(), _signature(model))


def _signature(model: ModelProto) -> Signature:
    def spec(one: ValueInfoProto) -> TensorSpec:
        tensor = one.type.tensor_type
        kind = {1: "FP32", 6: "INT32", 7: "INT64", 8: "BYTES", 9: "BOOL"}[tensor.elem_type]
        sizes = [size.dim_value or FREE for size in tensor.shape.dim]
        return TensorSpec(one.name, DATATYPES[kind], tuple(sizes))

    inputs, outputs = (tuple(map(spec, side)) for side in (model.graph.input, model.graph.output))
    return Signature("m", "1", inputs, outputs)
