"""Files of ONNX Runtime's own quantizer compute what their originals do, on every processor."""

from types import SimpleNamespace

import numpy as np
import onnx
import pytest
from onnx import numpy_helper, parser
from onnxruntime.quantization import QuantFormat, QuantType, quantize_dynamic, quantize_static

from agent.workers.runtime import unsigned_weights
from agent.workers.runtime.session import CPU_PROVIDER, ModelSession


@pytest.fixture(autouse=True)
def _rewrites_everywhere(monkeypatch):
    monkeypatch.setattr(unsigned_weights, "overflows", lambda: True)


def model_of(graph, **weights):
    model = parser.parse_model(f'<ir_version: 8, opset_import: ["": 17]> model {graph}')
    model.graph.initializer.extend(numpy_helper.from_array(array, name) for name, array in weights.items())
    return model


def answer(model, **feeds):
    return ModelSession(model.SerializeToString(), "m", "1", [CPU_PROVIDER]).run_plain(feeds)[0]


@pytest.mark.parametrize(
    "nodes",
    [
        "y = MatMulInteger(x, w)",
        "y = MatMulInteger(x, given)",
        "turned = Transpose(w) y = MatMulInteger(x, turned)",
        """yes = Constant<value = bool {1}>()
        y = If(yes) <then_branch = a () => (int32[8, 8] p) { p = MatMulInteger(x, w) },
                     else_branch = b () => (int32[8, 8] q) { q = MatMulInteger(x, w) }>""",
        """s = Constant<value = float {1}>() a = DequantizeLinear(x, s) b = DequantizeLinear(w, s)
        c = MatMul(a, b) y = Cast<to = 6>(c)""",
    ],
    ids=["stored", "input", "transposed", "branch", "dequantized"],
)
def test_the_largest_products_are_exact(nodes):
    weights = np.full((8, 8), -128, np.int8)
    model = model_of(f"(uint8[8, 8] x, int8[8, 8] given) => (int32[8, 8] y) {{ {nodes} }}", w=weights)
    assert (answer(model, x=np.full((8, 8), 255, np.uint8), given=weights) == 8 * 255 * -128).all()


@pytest.mark.parametrize("form", [None, *QuantFormat])
@pytest.mark.parametrize("activations", [QuantType.QInt8, QuantType.QUInt8])
def test_a_quantized_file_with_shared_weights_agrees_with_its_original(tmp_path, form, activations):
    x, weights = np.random.default_rng(0).uniform(-1, 1, (2, 32, 32)).astype(np.float32)
    model = model_of("(float[32, 32] x) => (float[32, 32] y) { a = MatMul(x, w) y = MatMul(a, w) }", w=weights)
    onnx.save(model, file := tmp_path / "model.onnx")
    if form is None:
        quantize_dynamic(file, file)
    else:
        rows = SimpleNamespace(get_next=[None, {"x": x}].pop)
        quantize_static(file, file, rows, form, activation_type=activations, per_channel=True)
    wanted = x @ weights @ weights
    assert abs(answer(onnx.load(file), x=x) - wanted).max() < 0.03 * abs(wanted).max()


@pytest.mark.parametrize("weight", [np.uint8(255), np.int8(64)])
def test_weights_that_cannot_overflow_are_left_alone(weight):
    model = model_of("(uint8[8, 8] x) => (int32[8, 8] y) { y = MatMulInteger(x, w) }", w=np.full((8, 8), weight))
    content = model.SerializeToString()
    assert unsigned_weights.with_unsigned_weights(content, is_for_cpu=True) is content
