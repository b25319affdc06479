"""What a rewriter does not change survives it, and large weights are copied only into the result."""

import subprocess
import sys
import tracemalloc
from pathlib import Path

import numpy as np
import onnx
import pytest
from onnx import numpy_helper, parser

from agent.logic.serving.onnx.editable_model import EditableModel, new_node, splice
from agent.logic.serving.onnx.external_data import WeightsFile, weights_file
from agent.logic.serving.onnx.graph import read_graph
from agent.logic.serving.onnx.protobuf_wire_format import DecodeError

UNKNOWN = b"\xa0\x06\x96\x01" + b"\xa9\x0612345678" + b"\xb2\x06\x03new" + b"\xbd\x061234"
"""Fields 100 to 103, one of each wire type."""


def model() -> onnx.ModelProto:
    return parser.parse_model(
        '<ir_version: 8, opset_import: ["" : 18]> g (float[2] x) => (float[2] y)'
        " <float[2] w = {1, 2}> { a = Add(x, w) b = Relu(a) y = Neg(b) }"
    )


def test_unknown_fields_and_external_weights_survive() -> None:
    given = model()
    graph = given.graph
    outside = graph.initializer.add(name="far", dims=[4], data_type=1, data_location="EXTERNAL")
    for key, value in {"location": "w.data", "offset": str(5 << 30), "length": "16"}.items():
        outside.external_data.add(key=key, value=value)
    for part in (given, graph, graph.node[0], graph.input[0].type, graph.initializer[0]):
        part.MergeFromString(UNKNOWN)
    editable = EditableModel(given.SerializeToString())
    nodes = editable.proto.graph.node
    splice(nodes, {0: [nodes[0], new_node("Abs", ["a"], ["b"])], 1: []})
    content = editable.finish()
    graph.node[1].CopyFrom(onnx.helper.make_node("Abs", ["a"], ["b"]))
    found = onnx.load_from_string(content).SerializeToString()
    assert found == given.SerializeToString()
    assert found.count(UNKNOWN) == 5
    assert weights_file(content) == WeightsFile("w.data", (5 << 30) + 16)
    assert [node.operator for node in read_graph(content).nodes] == ["Add", "Abs", "Neg"]


def test_weights_are_copied_only_into_the_result() -> None:
    given = model()
    given.graph.initializer.append(numpy_helper.from_array(np.ones(1 << 22, np.float32), "big"))
    content = given.SerializeToString()
    EditableModel(content)  # imports
    tracemalloc.start()
    editable = EditableModel(content)
    assert editable.proto.ByteSize() < 1000
    written = editable.finish()
    _, most = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert most < 1.1 * len(content)
    assert onnx.load_from_string(written) == given


@pytest.mark.parametrize("content", [b"", b"no model", b"\x3a\x05graph", b"\x3a\x03\x0a\x01\xff"])
def test_what_is_no_model_is_refused(content: bytes) -> None:
    with pytest.raises(DecodeError):
        EditableModel(content)


@pytest.mark.process
def test_a_model_that_needs_no_change_loads_no_protobuf(tmp_path: Path) -> None:
    given = model()
    given.graph.node[1].name = "Conv"  # so that fusion looks at the graph
    onnx.save(given, tmp_path / "model.onnx")
    code = """
import sys
from agent.logic.serving.onnx.map_and_sequence_rewriting import with_tensors_only
from agent.logic.serving.onnx.operator_fusion import with_fused_operators
content = open(sys.argv[1], "rb").read()
assert with_fused_operators(with_tensors_only(content)) is content
assert not {"google.protobuf", "onnx", "numpy"} & sys.modules.keys()
"""
    subprocess.run([sys.executable, "-c", code, tmp_path / "model.onnx"], check=True)
