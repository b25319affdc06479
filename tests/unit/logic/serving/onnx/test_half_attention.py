"""Attention and its cache are in float16 afterwards, and the answers stay as they are."""

import numpy as np
import onnx
import onnxruntime
import pytest
from onnx import parser

from agent.logic.serving.onnx.half_attention import with_half_attention
from agent.logic.serving.onnx.protobuf_wire_format import DecodeError

TEXT = """
<ir_version: 10, opset_import: ["" : 18, "com.microsoft" : 1]>
decoder (float[B,N,64] x, float[B,2,P,32] past_key, float[B,2,P,32] past_value, int32[B] last, int32 total)
=> (float[B,N,64] y, float[B,2,T,32] key, float[B,2,T,32] value)
<float[B,2,T,32] key>
{
  z, key, value = com.microsoft.GroupQueryAttention <num_heads = 2, kv_num_heads = 2> (x, x, x, past_key, past_value, last, total)
  y = Add(z, x)
}
"""  # noqa: E501 - embedded source keeps its own lines


def answers(model: bytes, dtype: type[np.floating]) -> list[np.ndarray]:
    session = onnxruntime.InferenceSession(model, providers=["CPUExecutionProvider"])
    past = np.zeros((1, 2, 0, 32), dtype)
    x = np.random.default_rng(3).standard_normal((1, 9, 64)).astype(np.float32)
    last, total = np.array([8], np.int32), np.array(9, np.int32)
    feeds = {"x": x, "past_key": past, "past_value": past, "last": last, "total": total}
    return session.run(None, feeds)


def test_only_attention_and_its_cache_change() -> None:
    model = parser.parse_model(TEXT).SerializeToString()
    half = with_half_attention(model)
    graph = onnx.load_from_string(half).graph
    types = {
        tensor.name: tensor.type.tensor_type.elem_type for tensor in (*graph.input, *graph.output, *graph.value_info)
    }
    changed = {name for name, kind in types.items() if kind == onnx.TensorProto.FLOAT16}
    assert changed == {"past_key", "past_value", "key", "value"}
    # One input is query, key and value.
    assert [node.op_type for node in graph.node] == ["Cast", "GroupQueryAttention", "Cast", "Add"]
    found, expected = answers(half, np.float16), answers(model, np.float32)
    assert [output.dtype for output in found] == [np.float32, np.float16, np.float16]
    for output, other in zip(found, expected, strict=True):
        np.testing.assert_allclose(output, other, atol=5e-3)


def test_what_needs_no_change_stays_as_it_is() -> None:
    model = parser.parse_model(TEXT.replace("float[", "float16[")).SerializeToString()
    assert with_half_attention(model) is model
    other = parser.parse_model(
        '<ir_version: 8, opset_import: ["" : 13]> g (float[N] x) => (float[N] y) { y = Relu(x) }'
    ).SerializeToString()
    assert with_half_attention(other) is other
    with pytest.raises(DecodeError):
        with_half_attention(b"no model")


def test_an_operator_with_a_damaged_name_or_without_outputs_is_refused():
    model = parser.parse_model(TEXT)
    misnamed = model.SerializeToString().replace(b"\1x", b"\1\x99")
    model.graph.node[0].ClearField("output")
    for content in (misnamed, model.SerializeToString()):
        with pytest.raises(DecodeError, match="an operator lacks"):
            with_half_attention(content)
