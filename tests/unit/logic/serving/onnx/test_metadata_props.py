"""Notes are appended to a model's file, and read as ONNX does."""

import onnx
import pytest
from onnx import helper

from agent.foundation.errors import Malformed
from agent.logic.serving.onnx.metadata_props import encoded_notes, read_notes


def test_appended_notes_are_those_that_onnx_reads() -> None:
    graph = helper.make_graph([helper.make_node("Identity", ["x"], ["y"])], "g", [], [])
    model = helper.make_model(graph)
    helper.set_model_props(model, {"author": "Zoë"})
    more = {"short": "", "long": "ä" * 100_000}
    content = model.SerializeToString() + encoded_notes(more)
    expected = {"author": "Zoë", **more}
    assert {prop.key: prop.value for prop in onnx.load_from_string(content).metadata_props} == expected
    assert read_notes(content) == expected
    with pytest.raises(Malformed, match="no ONNX model"):
        read_notes(b"\x0f\xff")
