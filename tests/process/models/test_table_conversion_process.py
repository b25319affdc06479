"""Saved models of tables answer requests as their libraries answer the same rows."""

import lightgbm
import numpy as np
import pandas as pd
import pytest
import skops.io
import xgboost
from sklearn import ensemble, linear_model, svm
from sklearn import preprocessing as pre
from sklearn.calibration import CalibratedClassifierCV
from sklearn.compose import TransformedTargetRegressor, make_column_selector, make_column_transformer
from sklearn.datasets import load_breast_cancer
from sklearn.decomposition import PCA
from sklearn.discriminant_analysis import LinearDiscriminantAnalysis
from sklearn.feature_extraction.text import CountVectorizer, HashingVectorizer, TfidfTransformer, TfidfVectorizer
from sklearn.feature_selection import SelectKBest
from sklearn.impute import SimpleImputer
from sklearn.model_selection import FixedThresholdClassifier, GridSearchCV, TunedThresholdClassifierCV
from sklearn.naive_bayes import GaussianNB, MultinomialNB
from sklearn.neighbors import KNeighborsClassifier
from sklearn.neural_network import MLPClassifier
from sklearn.pipeline import make_pipeline, make_union
from threadpoolctl import threadpool_limits

from agent.features.tables.workers import boosters
from agent.features.tables.workers.columns import INPUT
from agent.features.tables.workers.comparison import outputs_of
from agent.features.tables.workers.conversion import convert
from agent.features.tables.workers.graph import session_of
from agent.features.tables.workers.saved_models import load
from agent.foundation.errors import UsageError
from agent.logic.serving.named.answers import named_answer, predicted_answer
from agent.logic.serving.named.model_names import NOTE, read_names
from agent.logic.serving.named.rows import RowReader

pytestmark = [pytest.mark.process, pytest.mark.filterwarnings("ignore")]

random = np.random.default_rng(0)
ROWS = pd.DataFrame(
    {
        "Body Mass": random.normal(1, 2, 400).round(1),
        "time": 1.7e9 + random.integers(0, 900, 400),  # float32 has steps of 128 here
        "city": random.choice(["New York", "Rome", "None", *(f"town {at}" for at in range(40))], 400),
        "month": random.choice([3, 7, 12], 400),
    }
)
AMOUNT = abs(ROWS["Body Mass"] + (ROWS.time - 1.7e9) / 200 + pd.factorize(ROWS.city)[0] % 3 * 2 + ROWS.month % 4) + 1
GRADE, IS_HIGH = np.digitize(AMOUNT, [7, 10]), (AMOUNT > 8).astype(int)
WORDS = np.array(["low", "medium", "high"])[GRADE]
ROWS.loc[::9, "Body Mass"] = ROWS.loc[::11, "city"] = np.nan
NEW = ROWS.assign(city=ROWS.city.replace("Rome", "Oslo"), month=ROWS.month.replace(3, 1), time=ROWS.time.shift(9))
CODED = {"city": "category", "month": "category"}
NUMBERS = ["Body Mass", "time"]
XGB = {"n_estimators": 8, "enable_categorical": True, "n_jobs": 1}
LGB = {"n_estimators": 8, "verbose": -1, "n_jobs": 1, "min_data_per_group": 2, "cat_smooth": 1}


@pytest.fixture(autouse=True, scope="module")
def one_thread():
    with threadpool_limits(1):
        yield


@pytest.fixture
def saved(tmp_path):
    def save_and_load(model, ending="json"):
        library, path = type(model).__module__.partition(".")[0], tmp_path / f"model.{ending}"
        if library == "sklearn":
            skops.io.dump(model, path)
            return load("skops", path.read_bytes())
        getattr(model, "booster_", model).save_model(path)
        return load(library, path.read_bytes())

    return save_and_load


def ask(converted, frame):
    session = session_of(converted.content)
    names = read_names(session.get_modelmeta().custom_metadata_map[NOTE])
    outputs = outputs_of(
        converted.content, names, [*map(RowReader(names).read, pd.DataFrame(frame).to_dict("records"))]
    )
    if names.entries:
        return [predicted_answer(names.entries, row) for row in zip(*(part.tolist() for part in outputs), strict=True)]
    return [named_answer(names.prediction, row) for row in outputs[0].tolist()]


def check(converted, model, frame):
    answers, expected = ask(converted, frame), model.predict(frame)
    if not hasattr(model, "classes_"):
        np.testing.assert_allclose(pd.DataFrame(answers).squeeze(), expected, 1e-5, 1e-5)
        return
    assert [answer["class"] for answer in answers] == [*map(str, expected)]
    if hasattr(model, "predict_proba"):
        found = [[*answer["probabilities"].values()] for answer in answers]
        np.testing.assert_allclose(found, model.predict_proba(frame), atol=1e-4)


def prepared(*steps, encoder=None, sparse_threshold=0):
    encoder = encoder or pre.OneHotEncoder(handle_unknown="ignore")
    columns = make_column_transformer(
        (make_pipeline(SimpleImputer(add_indicator=True), pre.StandardScaler()), NUMBERS),
        (make_pipeline(SimpleImputer(strategy="most_frequent"), encoder), ["city", "month"]),
        sparse_threshold=sparse_threshold,
    )
    return make_pipeline(columns, *steps)


@pytest.mark.parametrize(
    ("options", "target"),
    [
        ({"objective": "binary:logistic"}, IS_HIGH),
        ({"objective": "binary:hinge"}, IS_HIGH),
        ({"objective": "multi:softprob", "num_parallel_tree": 2}, GRADE),
        ({"objective": "multi:softmax"}, GRADE),
        ({"objective": "reg:logistic"}, AMOUNT / 30),
        ({"objective": "count:poisson"}, AMOUNT),
        ({"objective": "reg:tweedie", "booster": "dart", "rate_drop": 0.5}, AMOUNT),
        ({"objective": "reg:quantileerror", "quantile_alpha": [0.1, 0.9]}, AMOUNT),
    ],
)
def test_xgboost_with_native_categories(options, target, saved):
    kind = xgboost.XGBClassifier if target.dtype == int else xgboost.XGBRegressor
    model = kind(**XGB, **options).fit(ROWS.astype(CODED), target)
    converted = convert(saved(model, "ubj" if target is AMOUNT else "json"))
    check(converted, model, ROWS.astype(CODED).assign(time=NEW.time))
    with pytest.raises(UsageError, match="expected one of"):  # XGBoost refuses unseen categories too
        ask(converted, NEW)


@pytest.mark.parametrize(
    ("options", "target"),
    [
        ({"sigmoid": 0.5}, IS_HIGH),
        ({}, GRADE),
        ({"objective": "multiclassova"}, GRADE),
        ({"boosting_type": "rf", "subsample": 0.5, "subsample_freq": 1}, IS_HIGH),
        ({"objective": "gamma", "zero_as_missing": True}, AMOUNT),
        ({"reg_sqrt": True, "use_missing": False}, AMOUNT),
        ({"objective": "cross_entropy_lambda"}, AMOUNT / 30),
    ],
)
def test_lightgbm_with_native_and_unseen_categories(options, target, saved):
    kind = lightgbm.LGBMClassifier if target.dtype == int else lightgbm.LGBMRegressor
    model = kind(**LGB, **options).fit(ROWS.astype(CODED), target)
    check(convert(saved(model)), model, pd.concat([ROWS, NEW]).astype(CODED))


def test_lightgbm_with_integers_as_categories(saved):
    model = lightgbm.LGBMRegressor(**LGB).fit(ROWS.drop(columns="city"), AMOUNT, categorical_feature=["month"])
    check(convert(saved(model)), model, NEW.drop(columns="city"))


def test_early_stopping_ends_at_the_best_iteration(saved):
    rows, fast = ROWS[NUMBERS], {"n_estimators": 50, "learning_rate": 0.9}
    data = {"X": rows[:200], "y": GRADE[:200], "eval_set": [(rows[200:], GRADE[200:])]}
    first = xgboost.XGBClassifier(**XGB | fast, early_stopping_rounds=3).fit(**data)
    assert "best iteration" in convert(saved(first)).report[1]
    for model in first, lightgbm.LGBMClassifier(**LGB | fast, early_stopping_rounds=3).fit(**data):
        check(convert(saved(model)), model, rows)
        check(convert(model), model, rows)


@pytest.mark.parametrize("model", [xgboost.XGBRegressor(**XGB), lightgbm.LGBMRegressor(**LGB)])
def test_the_user_names_the_categories_that_a_file_leaves_open(model, saved):
    sizes = ["klein", "größer", "groß"]
    rows = ROWS.astype(CODED).assign(size=pd.Categorical.from_codes(GRADE, sizes, ordered=True))
    booster = saved(model.fit(rows, AMOUNT))
    with pytest.raises(UsageError, match="--categories"):
        convert(booster)
    check(convert(booster, categories={"Size": sizes}), model, rows)


@pytest.mark.parametrize(
    ("model", "target"),
    [
        (prepared(linear_model.LogisticRegression()), WORDS),
        (prepared(linear_model.LogisticRegression(), encoder=pre.TargetEncoder()), AMOUNT > 8),
        (prepared(ensemble.RandomForestClassifier(10, random_state=0)), WORDS),
        (prepared(ensemble.GradientBoostingClassifier(n_estimators=5, random_state=0)), IS_HIGH),
        (prepared(PCA(3), linear_model.PoissonRegressor()), AMOUNT),
        (prepared(SelectKBest(k=3), GaussianNB()), WORDS),
        (prepared(pre.MinMaxScaler(), MLPClassifier(4, max_iter=5, random_state=0)), WORDS),
        (prepared(PCA(3), KNeighborsClassifier()), WORDS),
        (prepared(svm.LinearSVC()), IS_HIGH),
        (prepared(svm.SVC()), WORDS),
        (prepared(svm.SVC(probability=True, random_state=0)), IS_HIGH),
        (prepared(xgboost.XGBClassifier(**XGB), sparse_threshold=1), GRADE),
        (prepared(lightgbm.LGBMClassifier(**LGB)), WORDS),
        (GridSearchCV(prepared(linear_model.Ridge()), {"ridge__alpha": [1]}, cv=2, scoring="r2"), AMOUNT),
        (TransformedTargetRegressor(prepared(linear_model.Ridge()), func=np.log1p, inverse_func=np.expm1), AMOUNT),
        (ensemble.HistGradientBoostingClassifier(max_iter=5, categorical_features=[*CODED]), WORDS),
        (
            make_pipeline(
                make_column_transformer(
                    (pre.OneHotEncoder(handle_unknown="infrequent_if_exist", min_frequency=9, drop="first"), ["city"]),
                    ("passthrough", make_column_selector(dtype_include=float)),
                    sparse_threshold=0,
                ),
                ensemble.RandomForestRegressor(3, random_state=0),
            ),
            AMOUNT,
        ),
    ],
)
def test_pipelines_with_missing_values_and_unseen_categories(model, target, saved):
    check(convert(saved(model.fit(ROWS, target))), model, pd.concat([ROWS, NEW]))


@pytest.mark.parametrize(
    ("model", "target"),
    [
        (FixedThresholdClassifier(prepared(linear_model.LogisticRegression()), threshold=0.2, pos_label=0), IS_HIGH),
        (TunedThresholdClassifierCV(prepared(lightgbm.LGBMClassifier(**LGB)), cv=2, thresholds=9), IS_HIGH),
        (CalibratedClassifierCV(prepared(xgboost.XGBClassifier(**XGB)), cv=2), IS_HIGH),
        (prepared(CalibratedClassifierCV(svm.LinearSVC(), cv=2, method="isotonic")), WORDS),
        (
            prepared(
                ensemble.VotingClassifier(
                    [("a", linear_model.LogisticRegression()), ("b", xgboost.XGBClassifier(**XGB))],
                    voting="soft",
                    weights=[1, 3],
                )
            ),
            GRADE,
        ),
    ],
)
def test_models_that_wrap_pipelines_and_boosters(model, target, saved):
    rows = ROWS.assign(city=ROWS.city.str[:4])  # each fold has all categories
    check(convert(saved(model.fit(rows, target))), model, pd.concat([rows, NEW]))


def test_another_spelling_of_a_category_is_another_category():
    rows = ROWS.assign(city=np.array(["Rome", "Rome ", "007"])[GRADE])
    model = prepared(linear_model.Ridge()).fit(rows, AMOUNT)
    check(convert(model), model, rows[:8].assign(city=["Rome", "Rome ", "Roma", "Oslo", "8", "?", "none", np.nan]))
    with pytest.raises(UsageError, match="did you mean 'Rome"):
        ask(convert(model), rows[:1].assign(city="rome"))
    with pytest.raises(UsageError, match="did you mean '007'"):
        ask(convert(model), rows[:1].assign(city="7"))


def test_a_wide_model_takes_columns_by_name():
    rows = pd.DataFrame(np.random.default_rng(0).random((20, 150))).add_prefix("measurement_" * 10)
    model = linear_model.Ridge().fit(rows, AMOUNT[:20])
    check(convert(model), model, rows)


PHRASES = ["Die GRÖSSE ist zu groß", "not at all good!!", "Très bon café 😀", "ΟΔΟΣ 東京 İyi", "it's a\n\tB_2", "x", ""]
TEXTS = pd.Series([" ".join(random.choice(PHRASES[grade:], at % 4)) for at, grade in enumerate(GRADE)], name="text")


@pytest.mark.parametrize(
    "steps",
    [
        (
            TfidfVectorizer(ngram_range=(1, 3), stop_words="english", sublinear_tf=True),
            linear_model.LogisticRegression(),
        ),
        (CountVectorizer(strip_accents="unicode", token_pattern=r"\w+"), TfidfTransformer(norm="l1"), MultinomialNB()),
        (
            CountVectorizer(analyzer="char", ngram_range=(2, 3), lowercase=False, binary=True),
            xgboost.XGBClassifier(**XGB),
        ),
        (
            make_union(TfidfVectorizer(strip_accents="ascii"), TfidfVectorizer(analyzer="char_wb", ngram_range=(3, 5))),
            svm.LinearSVC(),
        ),
    ],
)
def test_pipelines_of_texts(steps, saved):
    model = make_pipeline(*steps).fit(TEXTS[:99], GRADE[:99])
    check(convert(saved(model)), model, TEXTS)


def test_texts_beside_other_columns():
    columns = make_column_transformer((TfidfVectorizer(), "Review"), (pre.OneHotEncoder(), ["month"]))
    model = make_pipeline(columns, linear_model.Ridge()).fit(rows := ROWS.assign(Review=TEXTS), AMOUNT)
    check(convert(model), model, rows)


def test_a_column_may_be_both_a_category_and_a_number():
    encoder = pre.OneHotEncoder(handle_unknown="ignore")
    columns = make_column_transformer((encoder, ["month"]), ("passthrough", ["month"]))
    model = make_pipeline(columns, linear_model.Ridge()).fit(ROWS, AMOUNT)
    check(convert(model), model, NEW)


def test_cells_that_the_original_refuses_are_refused():
    columns = make_column_transformer((pre.OneHotEncoder(), ["month"]), (pre.RobustScaler(), ["time"]))
    model = make_pipeline(columns, linear_model.Ridge()).fit(ROWS, AMOUNT)
    converted = convert(model, target="price")
    assert [*ask(converted, ROWS[["month", "time"]].assign(price=1))[0]] == ["price"]
    for column in ("month", "time"):
        with pytest.raises(UsageError, match=f"column '{column}'"):
            ask(converted, ROWS.assign(**{column: NEW[column]}))
    (found,) = session_of(converted.content).run(None, {INPUT: ROWS.assign(city=0).to_numpy(float)})
    np.testing.assert_allclose(found[:, 0], model.predict(ROWS), 1e-5)  # a tensor has the month, and no code for it
    assert convert(model, target="price").content == converted.content


def test_given_names_must_fit_the_model():
    model = linear_model.LogisticRegression().fit(np.eye(2), ["no", "yes"])
    converted = convert(model, columns=["a", "b"], classes=["well", "ill"])
    assert ask(converted, pd.DataFrame({"b": [1], "a": [0]}))[0]["class"] == "ill"
    for wrong in ({"columns": ["a"]}, {"columns": ["a", "A"]}, {"classes": ["yes", "no"]}, {"categories": {"x0": "a"}}):
        with pytest.raises(UsageError, match=f"--{next(iter(wrong))}"):
            convert(model, **wrong)


def test_the_comparison_refuses_thresholds_that_are_off_by_a_rounding(monkeypatch):
    monkeypatch.setattr(boosters, "before_rounding", lambda value, **_: np.nextafter(float(np.float32(value)), -np.inf))
    with pytest.raises(UsageError, match="differently from the original"):
        convert(xgboost.XGBRegressor(**XGB).fit(ROWS[["Body Mass"]], AMOUNT))


def test_the_comparison_finds_wrong_probabilities_that_show_only_between_the_classes(monkeypatch):
    """The logits of the original and of its conversion differ by a factor of two, as with skl2onnx 1.20."""

    def predict_proba(model, rows):
        second = (1 + np.tanh(model.decision_function(rows) / 4)) / 2
        return np.c_[1 - second, second]

    monkeypatch.setattr(LinearDiscriminantAnalysis, "predict_proba", predict_proba)
    model = LinearDiscriminantAnalysis().fit(*load_breast_cancer(return_X_y=True))
    del model.means_  # without typical values, all made-up rows are clear cases
    with pytest.raises(UsageError, match="differently from the original"):
        convert(model)


def doubled(rows):
    return 2 * rows


@pytest.mark.parametrize(
    ("step", "column", "reason"),
    [
        (pre.FunctionTransformer(doubled), ["time"], "doubled.*could run code"),
        (pre.FunctionTransformer(np.sin), ["time"], "sin is not supported"),
        (HashingVectorizer(n_features=8), "city", "HashingVectorizer is not supported"),
        (TfidfVectorizer(token_pattern=r"\b[a-z]+\b"), "city", "token_pattern"),
    ],
)
def test_other_steps_are_refused_by_name(step, column, reason, saved):
    model = make_pipeline(make_column_transformer((step, column)), linear_model.Ridge()).fit(ROWS.bfill(), AMOUNT)
    with pytest.raises(UsageError, match=reason):
        convert(saved(model))
