"""Draws a table and a pipeline for it from a seed. It also runs with older versions of the libraries."""

from dataclasses import dataclass
from importlib import import_module

import numpy as np
import pandas as pd
from scipy.sparse import csr_matrix
from sklearn import cluster, decomposition, ensemble, impute, linear_model, mixture, neighbors, svm, tree
from sklearn import preprocessing as pre
from sklearn.calibration import CalibratedClassifierCV
from sklearn.compose import TransformedTargetRegressor, make_column_transformer
from sklearn.discriminant_analysis import LinearDiscriminantAnalysis
from sklearn.feature_extraction.text import CountVectorizer, HashingVectorizer, TfidfVectorizer
from sklearn.feature_selection import SelectKBest, VarianceThreshold, f_regression
from sklearn.model_selection import GridSearchCV
from sklearn.multioutput import MultiOutputClassifier
from sklearn.naive_bayes import GaussianNB
from sklearn.neural_network import MLPClassifier, MLPRegressor
from sklearn.pipeline import make_pipeline

FITTED, SHOWN, UNSEEN = 240, 80, 200
"""Rows that the model is fitted with, those of them that the push gets, and new ones."""
NUMBERS = ["Body Mass", "age", "visits", "income"]
CITIES = ["New York", "Rome", "rome", "Köln", "007", "None"]
WORDS = ["good", "BAD", "très", "not", "late", "größe", "x", "again,"]
BOOSTERS = ("xgboost", "lightgbm", "catboost")


@dataclass
class Drawn:
    model: object
    shown: object
    unseen: object
    """As the model takes them."""
    requests: pd.DataFrame
    """The same rows with the names of their columns."""


class Dice:
    def __init__(self, seed):
        self.random = np.random.default_rng(seed)

    def pick(self, *choices):
        return choices[self.random.integers(len(choices))]

    def chance(self, share):
        return self.random.random() < share


def draw(seed, library=None):
    """Return the first draw that the library itself fits and answers."""
    for attempt in range(20):
        dice = Dice((seed, attempt))
        try:
            drawn = _draw(dice, library or dice.pick(*BOOSTERS, "xgboost", *["sklearn"] * 5))
            if not pd.isna(drawn.model.predict(drawn.unseen)).any():
                return drawn
        except Exception as error:  # noqa: BLE001 - such as a sparse matrix for a step that takes none
            refusal = error
    raise refusal


def _draw(dice, library):
    shape = dice.pick(
        "columns", "columns", "columns", "numbers", "numbers", "array", "sparse", "native", "native", "texts"
    )
    mark = dice.pick(None, np.nan, np.nan, -999)
    rows, amount = _draw_table(dice, mark, has_categories=shape == "native")
    task = dice.pick("classes", "classes", "classes", "value", "value", "other")
    last = _draw_last(dice, library, task, mark, is_native=shape == "native")
    steps = []
    if shape == "columns":
        steps = [_draw_columns(dice, mark)]
    elif shape == "native":
        rows = rows.drop(columns="review")
        if library == "catboost":
            rows["city"] = rows.city.astype(object).fillna("unknown")
    elif shape == "texts":
        rows = rows[["review"]].set_axis(["text"], axis=1)
        steps = [_draw_vectorizer(dice)]
    else:
        rows = rows[NUMBERS]
        if shape != "sparse" and (library == "sklearn" or dice.chance(0.6)):
            steps = _draw_numeric_steps(dice, mark)

    table = rows
    if shape in ("array", "sparse"):
        table = rows.to_numpy(dice.pick("float32", "float64"), na_value=np.nan)
        rows = pd.DataFrame(table).add_prefix("x")
        table = csr_matrix(table) if shape == "sparse" else table
    elif shape == "texts":
        table = rows.text.tolist()
    model = make_pipeline(*steps, last) if steps else last
    seeds = {name: 0 for name in model.get_params() if name.endswith("random_state")}
    model.set_params(**seeds).fit(table[:FITTED], _draw_target(dice, library, task, amount)[:FITTED])
    return Drawn(model, table[:SHOWN], table[FITTED:], rows[FITTED:])


def _draw_table(dice, mark, *, has_categories):
    random = dice.random
    count = FITTED + UNSEEN
    rows = pd.DataFrame(
        {
            "Body Mass": random.normal(27, 5, count).round(1),
            "age": random.integers(18, 90, count),
            "visits": random.poisson(1, count),
            "income": random.lognormal(10, 1, count),
            "city": pd.Series(random.choice(CITIES, count), dtype=object),
            "month": random.choice([3, 7, 12], count),
            "smokes": random.random(count) < 0.3,
            "review": [" ".join(random.choice(WORDS, random.integers(5))) for _ in range(count)],
        }
    )
    amount = rows["Body Mass"] / 5 + rows.age / 20 + rows.visits + rows.city.str.len() / 2 + rows.month % 4
    amount += rows.smokes + rows.review.str.count("good") + random.random(count)
    if mark is not None:
        rows.loc[random.random(count) < 0.1, "Body Mass"] = mark
        rows.loc[random.random(count) < 0.1, "city"] = dice.pick(np.nan, np.nan, None, "", "?")
    if dice.chance(0.6):
        rows.loc[FITTED::9, "city"] = "Oslo"
        rows.loc[FITTED::13, "month"] = 1
    types = dice.pick(
        {},
        {},
        {},
        dict.fromkeys(NUMBERS, "float32"),
        {"Body Mass": "float32", "age": "int8", "visits": "uint16"},
        {"Body Mass": "Float64", "age": "Int64", "smokes": "boolean"},
    )
    if has_categories or dice.chance(0.2):
        return rows.astype(types | {"city": "category", "month": dice.pick("category", "int64")}), amount.to_numpy()
    return rows.astype(types | {"city": dice.pick(object, object, str, "string")}), amount.to_numpy()


def _draw_target(dice, library, task, amount):
    if task == "value":
        return amount * dice.pick(1, 1, 1e6) + dice.pick(0, 0, 1.7e9)
    grade = np.digitize(amount, np.quantile(amount, dice.pick([0.6], [0.3, 0.7])))
    if task == "other" and library in ("sklearn", "xgboost"):
        return np.column_stack([grade > 0, amount % 2 > 1]).astype(int)
    if library == "xgboost":
        return grade
    return dice.pick(grade, grade * 2 - 1, grade > 0, grade + 1.0, np.array(["low", "mid", "high"])[grade])


def _draw_numeric_steps(dice, mark):
    missing = {"missing_values": np.nan if mark is None else mark}
    imputer = dice.pick(
        impute.SimpleImputer(**missing),
        impute.SimpleImputer(strategy="median", add_indicator=True, **missing),
        impute.SimpleImputer(strategy="constant", **missing),
        impute.KNNImputer(**missing),
    )
    scaler = dice.pick(
        pre.StandardScaler(), pre.StandardScaler(), pre.MinMaxScaler(), pre.RobustScaler(), pre.MaxAbsScaler()
    )
    further = dice.pick(
        pre.PowerTransformer(),
        pre.QuantileTransformer(n_quantiles=20),
        pre.KBinsDiscretizer(3, encode="ordinal"),
        pre.SplineTransformer(3),
        pre.PolynomialFeatures(),
        pre.Normalizer(),
        pre.Binarizer(),
        pre.FunctionTransformer(np.tanh),
        decomposition.PCA(3),
        decomposition.TruncatedSVD(2),
        SelectKBest(f_regression, k=3),
        VarianceThreshold(),
    )
    return [imputer] * (mark is not None) + [scaler] + [further] * int(dice.chance(0.5))


def _draw_vectorizer(dice):
    return dice.pick(
        TfidfVectorizer(ngram_range=(1, 2)),
        CountVectorizer(),
        CountVectorizer(token_pattern=r"\b[a-z]+\b"),
        HashingVectorizer(n_features=16),
    )


def _draw_columns(dice, mark):
    encoder = dice.pick(
        pre.OneHotEncoder(handle_unknown="ignore"),
        pre.OneHotEncoder(drop="first"),
        pre.OneHotEncoder(handle_unknown="infrequent_if_exist", max_categories=4),
        pre.OrdinalEncoder(handle_unknown="use_encoded_value", unknown_value=-1, encoded_missing_value=-2),
        pre.TargetEncoder(),
    )
    if dice.chance(0.5):
        encoder = make_pipeline(impute.SimpleImputer(strategy=dice.pick("most_frequent", "constant")), encoder)
    parts = [
        (make_pipeline(*_draw_numeric_steps(dice, mark)), NUMBERS),
        (encoder, dice.pick(["city"], ["city", "month"], ["city", "month", "smokes"])),
    ]
    if dice.chance(0.3):
        parts.append(("passthrough", ["smokes", "month"]))
    if dice.chance(0.2):
        parts.append((_draw_vectorizer(dice), "review"))
    return make_column_transformer(*parts, sparse_threshold=dice.pick(0, 0.3, 1))


def _draw_last(dice, library, task, mark, *, is_native):
    role = "Regressor" if task == "value" else "Classifier"
    if library == "xgboost":
        options = dice.pick(
            {}, {}, {}, {"booster": "dart"}, {"booster": "gblinear"}, {"multi_strategy": "multi_output_tree"}
        )
        options |= {"enable_categorical": is_native, "missing": np.nan if mark is None else mark}
        return getattr(import_module(library), f"XGB{role}")(n_estimators=6, n_jobs=1, **options)
    if library == "lightgbm":
        options = dice.pick({}, {}, {"linear_tree": True}, {"zero_as_missing": True}, {"boosting_type": "dart"})
        options |= {"verbose": -1, "min_data_per_group": 5}
        return getattr(import_module(library), f"LGBM{role}")(n_estimators=6, n_jobs=1, **options)
    if library == "catboost":
        options = {"verbose": 0, "allow_writing_files": False, "cat_features": ["city", "month"] * is_native}
        return getattr(import_module(library), f"CatBoost{role}")(iterations=6, depth=3, thread_count=1, **options)
    if is_native:
        return getattr(ensemble, f"HistGradientBoosting{role}")(max_iter=5, categorical_features=["city", "month"])
    if task == "other":
        return dice.pick(
            ensemble.IsolationForest(n_estimators=5),
            svm.OneClassSVM(),
            neighbors.LocalOutlierFactor(novelty=True),
            cluster.KMeans(3, n_init=1),
            mixture.GaussianMixture(2),
            ensemble.RandomForestClassifier(4),
            MultiOutputClassifier(linear_model.LogisticRegression()),
            linear_model.Ridge(),
        )
    return _draw_estimator(dice, role)


def _draw_estimator(dice, role):
    single = getattr(tree, f"DecisionTree{role}")(max_depth=4)
    kinds = ("RandomForest", "ExtraTrees", "GradientBoosting", "AdaBoost", "Bagging")
    common = [
        single,
        GridSearchCV(single, {"max_depth": [2, 3]}, cv=2),
        getattr(ensemble, f"HistGradientBoosting{role}")(max_iter=5),
        getattr(neighbors, f"KNeighbors{role}")(),
        *(getattr(ensemble, kind + role)(n_estimators=6) for kind in kinds),
    ]
    if role == "Regressor":
        linear = linear_model.Ridge()
        logarithmic = TransformedTargetRegressor(linear, func=np.log1p, inverse_func=np.expm1)
        stack = ensemble.StackingRegressor([("a", linear), ("b", single)], cv=2)
        network = MLPRegressor(hidden_layer_sizes=4, max_iter=5)
        return dice.pick(*common, linear, linear_model.Lasso(), svm.SVR(), logarithmic, stack, network)
    linear = linear_model.LogisticRegression()
    return dice.pick(
        *common,
        linear,
        linear,
        linear_model.SGDClassifier(loss="modified_huber"),
        linear_model.RidgeClassifier(),
        svm.SVC(),
        GaussianNB(),
        LinearDiscriminantAnalysis(),
        MLPClassifier(4, max_iter=5),
        CalibratedClassifierCV(linear, cv=2, method=dice.pick("sigmoid", "isotonic")),
        ensemble.VotingClassifier([("a", linear), ("b", single)], voting=dice.pick("soft", "hard")),
    )
