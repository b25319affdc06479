"""Rounded products are right on every processor, with the signed weights that make them fast."""

import numpy as np
import onnx_ir

from agent.features.pipelines.workers.export.int8 import ROTATED, _hadamard, round_graph
from agent.workers.runtime import unsigned_weights
from tests.unit.workers.runtime.test_unsigned_weights import answer, model_of


def test_the_largest_levels_do_not_overflow_and_stay_signed(monkeypatch):
    largest = (np.ones((8, ROTATED), np.float32) @ _hadamard(ROTATED).T).ravel()  # all ones once it is rotated
    x, weights = np.stack([largest, -3 * largest, 0 * largest]), np.stack([largest, -largest] * 64, 1)
    model = onnx_ir.from_proto(model_of("(float[3, 256] x) => (float[3, 128] y) { y = MatMul(x, w) }", w=weights))
    model.opset_imports[""] = 18
    assert round_graph(model) == 1
    monkeypatch.setattr(unsigned_weights, "overflows", lambda: True)
    content = onnx_ir.to_proto(model).SerializeToString()
    assert unsigned_weights.with_unsigned_weights(content, is_for_cpu=True) is content
    np.testing.assert_allclose(answer(onnx_ir.to_proto(model), x=x), x @ weights, rtol=1e-5)
