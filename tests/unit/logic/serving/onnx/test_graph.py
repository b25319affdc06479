"""The graph reader agrees with ONNX's own library, and reports damage."""

from random import Random

import numpy as np
import pytest
from onnx import TensorProto, helper, numpy_helper, parser

from agent.logic.serving.onnx.graph import NUMBERS_MAX, Constant, Unreadable, read_graph

TEXT = """<ir_version: 9, opset_import: ["ai.onnx" : 18, "mine" : 2]>
g (float[N,4] x) => (float[N,4] y) {
  a = Constant<value_ints = [0, -1]>()
  b = mine.Special<scale = 0.5, axis = -2, mode = "up", parts = [1.5, 2.5], none = 0>(x, a)
  y, "" = Dropout(b)
}"""


def test_nodes_have_their_attributes_and_names() -> None:
    graph = read_graph(parser.parse_model(TEXT).SerializeToString())
    first, special, last = graph.nodes
    assert graph.opset == 18
    assert first.attributes == {"value_ints": (0, -1)}
    assert (special.domain, special.operator, special.inputs) == ("mine", "Special", ("x", "a"))
    assert special.attributes == {"scale": 0.5, "axis": -2, "mode": "up", "parts": (1.5, 2.5), "none": 0}
    assert last.outputs == ("y", "")


@pytest.mark.parametrize("is_raw", [True, False])
def test_small_constants_are_read_and_large_ones_stepped_over(*, is_raw: bool) -> None:
    numbers = np.array([[1, -2], [3, 4]], np.int64)
    small = (
        numpy_helper.from_array(numbers, "small")
        if is_raw
        else helper.make_tensor("small", 7, [2, 2], numbers.flatten().tolist())
    )
    large = numpy_helper.from_array(np.zeros(NUMBERS_MAX + 1, np.float32), "large")
    model = helper.make_model(helper.make_graph([], "g", [], [], [small, large]))
    assert read_graph(model.SerializeToString()).constants == {
        "small": Constant((2, 2), (1, -2, 3, 4), TensorProto.INT64),
        "large": Constant((NUMBERS_MAX + 1,), None, TensorProto.FLOAT),
    }


def test_a_version_may_be_named_twice_but_not_two_of_them() -> None:
    """skl2onnx names it twice."""
    opsets = [helper.make_opsetid("", version) for version in (18, 18, 17)]
    graph = helper.make_graph([], "g", [], [])
    twice = helper.make_model(graph, opset_imports=opsets[:2])
    assert read_graph(twice.SerializeToString()).opset == 18
    with pytest.raises(Unreadable, match="several versions"):
        read_graph(helper.make_model(graph, opset_imports=opsets).SerializeToString())


def test_damage_is_told_in_one_way() -> None:
    content = parser.parse_model(TEXT).SerializeToString()
    random = Random(1)
    for _ in range(3000):
        damaged = bytearray(content)
        for _ in range(random.randint(1, 4)):
            damaged[random.randrange(len(damaged))] = random.choice((0, 1, 8, 127, 128, 255))
        try:
            read_graph(damaged)
        except Unreadable:
            continue
