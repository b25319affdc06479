"""Graphs that mix the rows of a batch, and common layers that keep them apart."""

import pytest

from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.model_signature import FREE, Signature, TensorSpec
from agent.logic.serving.onnx.row_independence import why_rows_depend
from tests.unit.logic.serving.onnx.row_graphs import why

KEEPS = ""


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        ("y = Softmax<axis = 0>(x)", "across the rows"),
        ("y = Softmax<axis = -2>(x)", "across the rows"),
        ("y = LogSoftmax<axis = 0>(x)", "across the rows"),
        ("y = Hardmax<axis = 0>(x)", "across the rows"),
        ("a = Constant<value_int = 0>()\ny = CumSum(x, a)", "across the rows"),
        ("k = Constant<value_ints = [1]>()\ny, i = TopK<axis = 0>(x, k)", "across the rows"),
        ("y = LpNormalization<axis = 0>(x)", "across the rows"),
        ("y = MeanVarianceNormalization<axes = [0]>(x)", "across the rows"),
        ("a = Constant<value_ints = [0]>()\nm = ReduceMean(x, a)\ny = Sub(x, m)", "across the rows"),
        ("m = ReduceMax(x)\ny = Div(x, m)", "across the rows"),
        ("a = Constant<value_ints = [-2]>()\nm = ReduceSum(x, a)\ny = Sub(x, m)", "across the rows"),
        ("q, s, z = DynamicQuantizeLinear(x)\ny = DequantizeLinear(q, s, z)", "not known"),
        ("t = Transpose(x)\nm = MatMul(x, t)\ny = MatMul(m, x)", "rows"),
        ('y = Einsum<equation = "ij,kj->ij">(x, x)', "adds up the rows"),
        (
            (
                "a = Constant<value_ints = [-1]>()\ns = Reshape(x, a)\nf = Constant<value_ints = [4, -1]>()\n"
                "r = Reshape(s, f)\ny = Transpose(r)"
            ),
            "rows",
        ),
        (
            (
                "f = Constant<value_ints = [1, -1, 4]>()\nr = Reshape(x, f)\nm = Softmax<axis = 1>(r)\n"
                "b = Constant<value_ints = [-1, 4]>()\ny = Reshape(m, b)"
            ),
            "across the rows",
        ),
        ("f = Constant<value_ints = [2, 4]>()\ny = Reshape(x, f)", "fixed shape"),
        (
            (
                "f = Constant<value_ints = [-1, 2]>()\nr = Reshape(x, f)\nk = Softmax<axis = 0>(r)\n"
                "b = Constant<value_ints = [-1, 4]>()\ny = Reshape(k, b)"
            ),
            "across the rows",
        ),
        ("r = RandomNormalLike(x)\ny = Add(x, r)", "random"),
        ("r = RandomUniform<shape = [1, 4]>()\ny = Add(x, r)", "random"),
        ("t = Constant<value = bool {1}>()\nr = Constant<value_float = 0.5>()\ny, m = Dropout(x, r, t)", "random"),
        ("s = Size(x)\nf = Cast<to = 1>(s)\ny = Div(x, f)", "number of rows"),
        (
            "s = Shape(x)\ng = Constant<value_int = 0>()\nn = Gather(s, g)\nf = Cast<to = 1>(n)\ny = Div(x, f)",
            "number of rows",
        ),
        ("y = Concat<axis = 0>(x, x)", "concatenates along the batch"),
        ("i = Constant<value_ints = [0]>()\nf = Gather<axis = 0>(x, i)\ny = Add(x, f)", "across the rows"),
        (
            "s = Constant<value_ints = [0]>()\ne = Constant<value_ints = [1]>()\nf = Slice(x, s, e, s)\ny = Add(x, f)",
            "across the rows",
        ),
        (
            (
                "s = Constant<value_ints = [-1]>()\ne = Constant<value_ints = [-9223372036854775807]>()\n"
                "a = Constant<value_ints = [0]>()\ny = Slice(x, s, e, a, s)"
            ),
            "across the rows",
        ),
        ("l = Constant<value_ints = [1]>()\ny = ReverseSequence<batch_axis = 1, time_axis = 0>(x, l)", "not known"),
        ("c = Constant<value = bool[4] {1, 0, 1, 0}>()\ny = Compress<axis = 1>(x, c)", "not known"),
        ("y = mine.Relu(x)", "not a standard ONNX operator"),
        ("y = com.microsoft.Gelu(x)", "not a standard ONNX operator"),
        ("y = Unheard(x)", "not known"),
        ("n = NonZero(x)\nf = Cast<to = 1>(n)\ny = Transpose(f)", "not known"),
        ("i = Constant<value_ints = [0, 1, 1, 2]>()\ny = ScatterElements(x, i, x)", "parameters depend on the rows"),
        ("w = Constant<value_floats = [1.0, 2.0]>()\nm = MatMul(x, x)\ny = Add(m, w)", "adds up the rows"),
        ("y = Sub(x, t)\nt = Relu(x)", "before it is computed"),
        ("s = ReduceSum(x)\ny = Relu(x)", "across the rows"),
        (
            "w = Constant<value = float[4,4] {1,2,3,4,5,6,7,8,9,1,2,3,4,5,6,7}>()\nm = MatMul(x, w)\ny = Floor(m)",
            "last bit",
        ),
    ],
)
def test_operators_in_which_rows_may_meet(body: str, reason: str) -> None:
    found = why(body)
    assert found
    assert reason in found


@pytest.mark.parametrize("axis", [0, 1])
def test_training_and_statistics_of_the_batch(axis: int) -> None:
    four = "float[4] {1,1,1,1}"
    weights = "\n".join(f"{name} = Constant<value = {four}>()" for name in "abcd")
    outputs = ("y, e, f", "training_mode = 1") if axis else ("y", "epsilon = 0.001")
    found = why(f"{weights}\n{outputs[0]} = BatchNormalization<{outputs[1]}>(x, a, b, c, d)")
    assert ("normalizes by the batch" in found) is bool(axis)


def test_graphs_inside_of_graphs() -> None:
    body = """c = Constant<value = bool {1}>()
    y = If(c) <then_branch = t () => (float[N,4] p) { p = Relu(x) }, else_branch = e () => (float[N,4] q) { q = Neg(x) }>"""  # noqa: E501 - embedded source keeps its own lines
    assert "graph of its own" in why(body)


def test_boxes_are_chosen_over_the_batch() -> None:
    found = why("s = Transpose<perm = [0, 2, 1]>(b)\ny = NonMaxSuppression(b, s)", "float[N,9,4] b", "int64[M,3] y")
    assert "NonMaxSuppression" in found


def test_texts_that_are_split_or_padded_to_the_longest() -> None:
    found = why('y, n = StringSplit<delimiter = " ">(x)', "string[N] x", "string[N,M] y", opset=20)
    assert "StringSplit" in found


@pytest.mark.parametrize(
    ("given", "made"),
    [("float[1,4] x", "float[1,4] y"), ("float x", "float y"), ("float[N,4] x, float[3] w", "float[N,4] y")],
)
def test_a_first_dimension_that_requests_do_not_choose_is_no_batch(given: str, made: str) -> None:
    assert "no common first dimension" in why("y = Relu(x)", given, made)


def test_an_output_without_one_row_for_each_is_no_batch() -> None:
    assert "output 'y' does not have one row" in why("y = Transpose(x)", made="float[4,N] y")
    assert "output 'z' does not have one row" in why(
        "y = Relu(x)\nz = Constant<value_floats = [1.0, 2.0]>()", made="float[N,4] y, float[2] z"
    )


@pytest.mark.parametrize(
    "body",
    [
        "y = Relu(x)",
        "y = Softmax<axis = 1>(x)",
        "y = Softmax(x)",
        "m = ReduceMean<keepdims = 1>(x, a)\na = Constant<value_ints = [-1]>()\ny = Sub(x, m)",
        "a = Constant<value_int = 1>()\ny = CumSum(x, a)",
        "k = Constant<value_ints = [4]>()\ny, i = TopK(x, k)",
        "b = Constant<value_floats = [1.0, 2.0, 3.0, 4.0]>()\ny = Add(x, b)",
        "r = Constant<value_float = 0.5>()\ny, m = Dropout(x, r)",
        "y = Concat<axis = 1>(l, r)\nl, r = Split<axis = 1, num_outputs = 2>(x)",
        (
            "f = Constant<value_ints = [0, 2, 2]>()\nr = Reshape(x, f)\nt = Transpose<perm = [0, 2, 1]>(r)\n"
            "b = Constant<value_ints = [0, 4]>()\ny = Reshape(t, b)"
        ),
        "s = Shape(x)\no = ConstantOfShape(s)\ny = Add(x, o)",
        (
            "w = Constant<value = float[4,4] {1,2,3,4,5,6,7,8,9,1,2,3,4,5,6,7}>()\n"
            "b = Constant<value_floats = [1.0]>()\n"
            "y = Gemm<transB = 1>(x, w, b)"
        ),
    ],
)
def test_usual_layers_keep_rows_apart(body: str) -> None:
    lines = sorted(body.split("\n"), key=lambda line: "Constant<" not in line and "Split<" not in line)
    assert why("\n".join(lines)) == KEEPS


def test_attention_keeps_rows_apart() -> None:
    """PyTorch exports it so: heads are split by sizes taken from the input, as texts have any length."""
    body = """
    s = Shape(x)
    zero = Constant<value_ints = [0]>()
    one = Constant<value_ints = [1]>()
    n = Gather(s, zero)
    t = Gather(s, one)
    heads = Constant<value_ints = [2]>()
    width = Constant<value_ints = [4]>()
    split = Concat<axis = 0>(n, t, heads, width)
    q = Reshape(x, split)
    h = Transpose<perm = [0, 2, 1, 3]>(q)
    k = Transpose<perm = [0, 2, 3, 1]>(q)
    scores = MatMul(h, k)
    p = Softmax<axis = -1>(scores)
    v = MatMul(p, h)
    back = Transpose<perm = [0, 2, 1, 3]>(v)
    eight = Constant<value_ints = [8]>()
    joined = Concat<axis = 0>(n, t, eight)
    y = Reshape(back, joined)
    """
    assert why(body, "float[N,T,8] x", "float[N,T,8] y") == KEEPS


def test_an_image_classifier_keeps_rows_apart() -> None:
    body = """
    w = Constant<value = float[2,1,2,2] {1,2,3,4,5,6,7,8}>()
    c = Conv(x, w)
    r = Relu(c)
    p = MaxPool<kernel_shape = [2, 2]>(r)
    g = GlobalAveragePool(p)
    f = Flatten(g)
    y = Softmax(f)
    z = ArgMax<axis = 1, keepdims = 0>(y)
    """
    assert why(body, "float[N,1,8,8] x", "float[N,2] y, int64[N] z") == KEEPS


def test_margins_that_are_computed_as_pytorch_does() -> None:
    """Pairs from the last dimension to the first become all beginnings, then all ends."""
    body = """
    pairs = Constant<value = int64[4,2] {0, 0, 0, 5, 0, 5, 0, 0}>()
    last = Constant<value_ints = [-1]>()
    end = Constant<value_ints = [-9223372036854775807]>()
    zero = Constant<value_ints = [0]>()
    turned = Slice(pairs, last, end, zero, last)
    columns = Transpose<perm = [1, 0]>(turned)
    margins = Reshape(columns, last)
    y = Pad(x, margins)
    """
    assert why(body, "float[N,16,16,3] x", "float[N,21,21,3] y") == KEEPS
    mixed = body.replace("0, 5, 0, 0}", "0, 5, 0, 1}")
    assert "across the rows" in why(mixed, "float[N,16,16,3] x", "float[N,21,21,3] y")


def test_the_places_that_a_pool_tells_count_over_the_batch() -> None:
    body = "y, z = MaxPool<kernel_shape = [2, 2]>(x)"
    assert "count from the start" in why(body, "float[N,1,8,8] x", "float[N,1,7,7] y, int64[N,1,7,7] z")


def test_versions_of_operators_that_nobody_looked_at() -> None:
    assert "version 6" in why("y = Relu(x)", opset=6)


def test_what_is_no_model_is_no_batch() -> None:
    spec = TensorSpec("x", DATATYPES["FP32"], (FREE, 4))
    assert why_rows_depend(b"nonsense", Signature("m", "1", (spec,), (spec,)))
