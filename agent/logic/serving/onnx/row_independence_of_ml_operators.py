"""How the operators of ``ai.onnx.ml`` treat the rows of a batch; see ``row_independence_of_operators``.

Converters of scikit-learn, XGBoost and LightGBM use them. Most take a table with one row for each example. They
treat a one-dimensional input as a single example, so its elements must not be rows.

Source: onnx/onnx ``docs/Operators-ml.md``.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from agent.logic.serving.onnx.batch_dimension_tracking import ONE, Shape, Size, Unproven, total, with_shape
from agent.logic.serving.onnx.row_independence_of_operators import OperatorUse, Outcome, Rule, unary

DOMAIN: Final = "ai.onnx.ml"


def _table(use: OperatorUse, index: int = 0) -> Shape:
    """Return the shape of a table with one row for each example."""
    shape = use.shape(index)
    if len(shape) != 2 or use.tensor(index).axis not in (None, 0):  # noqa: PLR2004 - a table
        raise Unproven("its input is not a table with one row for each example")
    return shape


def convert(use: OperatorUse) -> Sequence[Outcome]:
    """Independent rows of unchanged length."""
    return [with_shape(_table(use))]


def regress(use: OperatorUse) -> Sequence[Outcome]:
    """Independent rows with an unknown number of outputs."""
    return [with_shape([_table(use)[0], use.unknown()])]


def classify(use: OperatorUse) -> Sequence[Outcome]:
    """Classifier: a label and scores for each row."""
    rows = _table(use)[0]
    return [with_shape([rows]), with_shape([rows, use.unknown()])]


def join_features(use: OperatorUse) -> Sequence[Outcome]:
    """``FeatureVectorizer``: concatenates tables by column."""
    rows = {_table(use, index)[0] for index in range(len(use.inputs))}
    if len(rows) != 1:
        raise Unproven("rows are combined with a tensor that has no batch dimension")
    return [with_shape([*rows, use.unknown()])]


def extract_features(use: OperatorUse) -> Sequence[Outcome]:
    """``ArrayFeatureExtractor``: selects columns; from a single list it selects one entry for each row."""
    value, shape, places = use.tensor(), use.shape(), use.shape(1)
    count = total(places)
    if len(shape) == 1:
        if not value.is_shared:
            raise Unproven("it looks up rows of the batch")
        return [with_shape([ONE, count])]
    use.require_shared(1)
    if value.axis == len(shape) - 1:
        raise Unproven("it looks up rows of the batch")
    return [with_shape([*shape[:-1], count])]


def one_hot(use: OperatorUse) -> Sequence[Outcome]:
    """``OneHotEncoder``: a new last dimension with one element for each category."""
    known = use.integers("cats_int64s")
    return [with_shape([*use.shape(), Size(len(known)) if known else use.unknown()])]


ML_RULES: Final[Mapping[str, Rule]] = {
    "ArrayFeatureExtractor": extract_features,
    "Binarizer": unary,
    "CategoryMapper": unary,
    "FeatureVectorizer": join_features,
    "Imputer": convert,
    "LabelEncoder": unary,
    "LinearClassifier": classify,
    "LinearRegressor": regress,
    "Normalizer": convert,
    "OneHotEncoder": one_hot,
    "SVMClassifier": classify,
    "SVMRegressor": regress,
    "Scaler": convert,
    "TreeEnsemble": regress,
    "TreeEnsembleClassifier": classify,
    "TreeEnsembleRegressor": regress,
}
