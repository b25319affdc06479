"""Models with fewer operators: ONNX Runtime gives the same answers."""

import numpy as np
import onnxruntime
import pytest
from onnx import ModelProto, load_from_string, parser

from agent.logic.serving.onnx.operator_fusion import with_fused_operators

HARD_SWISH = """
    shifted = Add(z, three)
    clipped = Clip(shifted, zero, six)
    product = Mul(z, clipped)
    swish = Div(product, six)"""
HARD_SIGMOID = """
    shifted = Add(three, z)
    clipped = Clip(shifted, zero, six)
    swish = Div(clipped, six)"""

TWO_CLIPS = """
    shifted = Add(z, three)
    clipped = Clip(shifted, zero, six)
    other = Add(scaled, three)
    factor = Clip(other, zero, six)
    product = Mul(clipped, factor)
    swish = Div(product, six)"""
WEIGHTED = """
    pooled = GlobalAveragePool(z)
    product = Mul(pooled, z)
    swish = Add(z, product)"""


def model(middle: str, outputs: str = "float[N,3,H,W] y", kind: str = "float") -> bytes:
    """A convolution whose result is scaled, an activation, and another scaling and convolution."""
    text = f"""<ir_version: 8, opset_import: ["" : 12]>
    g (float[N,2,H,W] x) => ({outputs})
    <float[4,2,1,1] w = {{0.5, -1, 2, 1, -0.3, 0.2, 3, -2}},
     float[3,4,1,1] v = {{1, 2, -1, 0.5, 0.1, -0.2, 0.3, 1, 2, 0.7, -0.6, 0.4}},
     float three = {{3}}, float zero = {{0}}, float six = {{6}},
     float[1] a = {{1.5}}, float[1] b = {{-0.25}}, float[1] c = {{0.75}}, float[1] d = {{0.1}}> {{
        conv = Conv(x, w)
        scaled = Mul(a, conv)
        z = Add(scaled, b)
        {middle}
        scaled_again = Mul(swish, c)
        moved = Add(scaled_again, d)
        y = Conv(moved, v)
    }}"""
    return parser.parse_model(text.replace("float", kind)).SerializeToString()


def operators(content: bytes) -> list[str]:
    found: ModelProto = load_from_string(content)
    return [node.op_type for node in found.graph.node if node.op_type != "Constant"]


def answers(content: bytes) -> list[np.ndarray]:
    x = np.random.default_rng(1).normal(0, 3, (2, 2, 5, 4)).astype(np.float32)
    session = onnxruntime.InferenceSession(content, providers=["CPUExecutionProvider"])
    return session.run(None, {"x": x})


@pytest.mark.parametrize(
    ("middle", "joined"),
    [
        (HARD_SWISH, ["HardSigmoid", "Mul"]),
        (HARD_SIGMOID, ["HardSigmoid"]),
        (WEIGHTED, ["GlobalAveragePool", "Add", "Mul"]),
    ],
)
def test_operators_on_numbers_are_joined_and_the_answer_is_the_same(middle: str, joined: list[str]) -> None:
    content = model(middle)
    new = with_fused_operators(content)
    scaling = "BatchNormalization"
    assert operators(new) == ["Conv", scaling, *joined, scaling, "Conv"]
    np.testing.assert_allclose(answers(new)[0], answers(content)[0], rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize(
    ("middle", "outputs", "kept"),
    [
        (HARD_SWISH, "float[N,3,H,W] y, float[N,4,H,W] clipped, float[N,4,H,W] scaled", "Clip"),
        (HARD_SWISH.replace("six)", "three)"), "float[N,3,H,W] y", "Clip"),
        (HARD_SWISH.replace("Div(product, six)", "Div(six, product)"), "float[N,3,H,W] y", "Clip"),
        (TWO_CLIPS, "float[N,3,H,W] y", "Clip"),
        ("swish = Exp(z)", "float[N,3,H,W] y", "Exp"),
        (WEIGHTED, "float[N,3,H,W] y, float[N,4,H,W] product", "GlobalAveragePool"),
        ("product = Mul(z, z)\n swish = Add(z, product)", "float[N,3,H,W] y", "Add"),
    ],
)
def test_what_is_used_elsewhere_or_means_something_else_stays(middle: str, outputs: str, kept: str) -> None:
    content = model(middle, outputs)
    new = with_fused_operators(content)
    assert kept in operators(new)
    for found, expected in zip(answers(new), answers(content), strict=True):
        np.testing.assert_allclose(found, expected, rtol=1e-5, atol=1e-5)


def test_a_model_with_inner_graphs_and_what_is_no_model_stay_as_they_are() -> None:
    inner = """swish = If(yes) <
        then_branch = t () => (float[N,4,H,W] o) { o = Identity(scaled) },
        else_branch = e () => (float[N,4,H,W] p) { p = Identity(z) }>"""
    content = model("yes = Constant<value = bool {1}>()\n" + inner)
    for unchanged in (content, b"Conv" * 9, model(HARD_SWISH)[:-9]):
        assert with_fused_operators(unchanged) is unchanged


@pytest.mark.parametrize("middle", [HARD_SIGMOID, WEIGHTED])
def test_a_model_with_other_numbers_stays_as_it_is(middle: str) -> None:
    """The constants would not fit."""
    content = model(middle, kind="double")
    assert with_fused_operators(content) is content


def test_no_constants_are_made_for_an_impossible_number_of_channels():
    claimed = load_from_string(model(HARD_SWISH))
    claimed.graph.initializer[0].dims[0] = 1 << 60
    assert "BatchNormalization" not in operators(with_fused_operators(claimed.SerializeToString()))
