"""Two sessions agree if their answers differ only by rounding."""

import pytest
from onnx import parser

from agent.workers.onnx.rounding_check import agrees
from agent.workers.runtime.session import ModelSession

ONLY_THREE = "s = Constant<value_ints = [3]>() y = Reshape(x, s)"


def session(body: str, kind: str = "float") -> ModelSession:
    text = f"""<ir_version: 8, opset_import: ["" : 13]>
        g (float[1, N] x) => ({kind}[] y) {{ {body} }}"""
    return ModelSession(parser.parse_model(text).SerializeToString(), "m", "1", ())


def times(factor: float) -> str:
    return f"k = Constant<value_float = {factor}>() y = Mul(x, k)"


@pytest.mark.parametrize(
    ("one", "reference", "expected"),
    [
        (times(1000.01), times(1000.0), True),
        (times(1001.0), times(1000.0), False),
        ("y = Sqrt(x)", "y = Sqrt(x)", True),
        ("a = Abs(x) y = Sqrt(a)", "y = Sqrt(x)", False),
        ("y = ReduceMax(x)", "y = ReduceMin(x)", False),  # the same for the smallest input
        ("y = Transpose(x)", "y = Identity(x)", False),
        (ONLY_THREE, "y = Identity(x)", False),
        ("y = Identity(x)", ONLY_THREE, None),
    ],
)
def test_numbers_may_differ_in_their_last_digits(one: str, reference: str, *, expected: bool) -> None:
    assert agrees(session(one), session(reference)) is expected


def test_indices_must_be_equal() -> None:
    first, last = (session(f"y = {name}<axis = 1>(x)", "int64") for name in ("ArgMin", "ArgMax"))
    assert (agrees(first, first), agrees(first, last)) == (True, False)
