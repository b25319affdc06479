"""Row independence of classifiers, regressors and the preprocessing of scikit-learn."""

import pytest

from tests.unit.logic.serving.onnx.row_graphs import why

BY_TREE = (
    "nodes_nodeids = [0, 1, 2], nodes_treeids = [0, 0, 0], nodes_featureids = [0, 0, 0], nodes_values = [0.5, "
    "0.0, 0.0],"
    ' nodes_modes = ["BRANCH_LEQ", "LEAF", "LEAF"], nodes_truenodeids = [1, 0, 0], nodes_falsenodeids = [2, 0, 0]'
)


@pytest.mark.parametrize(
    "body",
    [
        (
            "y, z = ai.onnx.ml.LinearClassifier<coefficients = [1.0, -1.0], intercepts = [0.0, 0.0], "
            "classlabels_ints = [0, 1],"
            ' post_transform = "SOFTMAX">(x)'
        ),
        (
            "s = ai.onnx.ml.Scaler<offset = [1.0], scale = [2.0]>(x)\n"
            "y, p = ai.onnx.ml.SVMClassifier<classlabels_ints = [0, 1]>(s)\nz = ai.onnx.ml.Normalizer(p)"
        ),
        (
            f"y, z = ai.onnx.ml.TreeEnsembleClassifier<{BY_TREE}, class_ids = [0, 1], class_nodeids = [1, 2],"
            " class_treeids = [0, 0], class_weights = [1.0, 1.0], classlabels_int64s = [0, 1]>(x)"
        ),
    ],
)
def test_classifiers_whose_label_has_no_shape(body: str) -> None:
    assert why(body, "float[N,4] x", "int64 y, float[N,2] z") == ""


def test_a_label_is_looked_up_for_each_row() -> None:
    body = """
    w = Constant<value = float[4,2] {1,2,3,4,5,6,7,8}>()
    z = MatMul(x, w)
    best = ArgMax<axis = 1>(z)
    labels = Constant<value_ints = [7, 9]>()
    found = ai.onnx.ml.ArrayFeatureExtractor(labels, best)
    flat = Constant<value_ints = [-1]>()
    shaped = Reshape(found, flat)
    y = Cast<to = 7>(shaped)
    """
    assert why(body, "float[N,4] x", "int64 y, float[N,2] z") == ""


def test_categories_and_numbers_stand_side_by_side() -> None:
    body = """
    known = ai.onnx.ml.OneHotEncoder<cats_int64s = [1, 2, 3]>(c)
    shape = Constant<value_ints = [-1, 3]>()
    table = Reshape(known, shape)
    all = ai.onnx.ml.FeatureVectorizer<inputdimensions = [3, 4]>(table, x)
    y = ai.onnx.ml.LinearRegressor<coefficients = [1.0], intercepts = [0.0]>(all)
    """
    assert why(body, "int64[N,1] c, float[N,4] x", "float[N,1] y") == ""


@pytest.mark.parametrize(
    ("body", "given"),
    [
        ("y = ai.onnx.ml.Normalizer(x)", "float[N] x"),
        ("y = ai.onnx.ml.Scaler<offset = [1.0, 2.0], scale = [2.0, 3.0]>(x)", "float[N] x"),
        ("y = ai.onnx.ml.LinearRegressor<coefficients = [1.0], intercepts = [0.0]>(x)", "float[N] x"),
        ("t = Transpose(x)\nn = ai.onnx.ml.Normalizer(t)\ny = Transpose(n)", "float[N,4] x"),
        ("i = Constant<value_ints = [0]>()\ny = ai.onnx.ml.ArrayFeatureExtractor(x, i)", "float[N] x"),
        (
            "t = Transpose(x)\ni = Constant<value_ints = [0]>()\ny = ai.onnx.ml.ArrayFeatureExtractor(t, i)",
            "float[N,4] x",
        ),
        ("y = ai.onnx.ml.Unheard(x)", "float[N,4] x"),
    ],
)
def test_a_list_is_one_example_and_no_batch(body: str, given: str) -> None:
    assert "ai.onnx.ml" in why(body, given)
