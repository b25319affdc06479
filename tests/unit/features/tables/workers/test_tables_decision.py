"""Which way a model of tables takes, and that either way gives the library's answers."""

import json
from decimal import Decimal

import catboost
import lightgbm
import numpy as np
import pandas as pd
import pytest
import xgboost
from scipy.sparse import csr_matrix
from sklearn import cluster, config_context, covariance, ensemble, impute, linear_model, svm
from sklearn import preprocessing as pre
from sklearn.calibration import CalibratedClassifierCV
from sklearn.compose import make_column_transformer
from sklearn.feature_extraction import DictVectorizer
from sklearn.feature_extraction.text import HashingVectorizer
from sklearn.pipeline import make_pipeline

from agent.client import frames
from agent.client.fitted_models import save_fitted
from agent.features.tables.workers.saved_models import load
from agent.foundation.errors import UsageError
from agent.logic.serving.model_answers import class_names
from agent.logic.serving.named.answers import inherited_answer
from agent.logic.serving.named.model_names import NOTE, ModelNames, names_of
from agent.logic.serving.predictions import read_prediction
from tests.served_tables import ask_library, check_answers, push
from tests.unit.features.tables.workers.example_rows import AMOUNT, CAT, GRADE, LGB, NUMBERS, ROWS, encode

pytestmark = pytest.mark.filterwarnings("ignore")


def test_both_ways_have_the_same_tensors_and_answers():
    model = encode(ensemble.RandomForestClassifier(3, random_state=0)).fit(ROWS, GRADE)
    converted = push(model, rows=ROWS)
    library = push(model, rows=ROWS, runtime="library")
    assert converted.decision.runtime == "onnx"
    assert converted.signature.description() | {"platform": "library"} == library.signature.description()
    tensors = {"features": np.array([[50, 1, code] for code in (0, 1, 2, 3, 4, 9, np.nan)])}
    np.testing.assert_allclose(converted.run(tensors)["probabilities"], library.run(tensors)["probabilities"], 0, 1e-12)
    for served in converted, library:
        check_answers(served.ask(ROWS.to_csv(index=False).encode()), ask_library(model, ROWS))


@pytest.mark.parametrize("model", [linear_model.LogisticRegression(), svm.SVC()])
@pytest.mark.parametrize("labels", [GRADE + 1, GRADE > 0, GRADE + 1.0])
def test_rows_give_the_class_its_type_for_applications_streams_and_older_sites(model, labels):
    wanted = model.fit(NUMBERS, labels).predict(NUMBERS[:1]).item()
    (plain,) = push(model).ask(NUMBERS[:1])
    served = push(model, rows=NUMBERS)
    (typed,) = served.ask(NUMBERS[:1])
    assert plain["class"] == str(wanted).removesuffix(".0")
    assert repr(typed["class"]) == repr(wanted)
    assert read_prediction(typed, class_names(served.signature.notes)).label == plain["class"]
    template = json.loads(dict(served.signature.notes)[NOTE])["inherited"]["template"]
    assert inherited_answer(ModelNames(template=template), plain) == plain | {"class": wanted}


@pytest.mark.parametrize(
    ("model", "rows", "target"),
    [
        (cluster.BisectingKMeans(3), NUMBERS, None),
        (encode(cluster.KMeans(3)), ROWS, None),
        (covariance.EllipticEnvelope(), NUMBERS, None),
        (ensemble.RandomForestClassifier(3), NUMBERS, np.c_[GRADE, GRADE > 0]),
        (catboost.CatBoostRegressor(**CAT, cat_features=["city", "visits"], loss_function="Poisson"), ROWS, AMOUNT),
        (lightgbm.LGBMRegressor(**LGB), NUMBERS.assign(ratio=ROWS.age / ROWS.visits), AMOUNT),
        (ensemble.HistGradientBoostingRegressor(max_iter=3), NUMBERS.assign(ratio=ROWS.age / ROWS.visits), AMOUNT),
        (ensemble.GradientBoostingRegressor(n_estimators=3), NUMBERS, AMOUNT + 1.7e9),
        (make_pipeline(DictVectorizer(), linear_model.Ridge()), ROWS.to_dict("records"), AMOUNT),
        (make_pipeline(HashingVectorizer(n_features=8), linear_model.Ridge()), ROWS.city.rename("text"), AMOUNT),
        (
            CalibratedClassifierCV(encode(linear_model.LogisticRegression()), cv=2),
            ROWS.assign(city=ROWS.city.mask(ROWS.index == 0, "Bern")),
            GRADE.astype(str),
        ),
    ],
)
def test_the_library_serves_what_is_not_converted_even_without_rows(model, rows, target):
    served = push(model.fit(rows, target))
    assert (served.decision.runtime, served.trusted) == ("library", None)
    check_answers(served.ask(pd.DataFrame(rows)), ask_library(model, rows))


def test_products_of_columns_before_trees_are_served_rightly():
    """Whether their conversion is exact, and so what serves them, depends on the versions of the libraries."""
    model = make_pipeline(pre.PolynomialFeatures(), ensemble.RandomForestRegressor(2, random_state=0))
    values = [answer["value"] for answer in push(model.fit(NUMBERS, AMOUNT), types="float64").ask(NUMBERS)]
    assert values == pytest.approx(model.predict(NUMBERS), rel=1e-6)


def test_categories_that_do_not_fit_into_the_metadata_are_passed_on_as_texts():
    rows = ROWS.assign(city=[np.random.default_rng(seed).bytes(250).hex() for seed in range(200)])
    model = encode(linear_model.Ridge()).fit(rows, AMOUNT)
    check_answers(push(model).ask(rows), ask_library(model, rows))


def test_rows_tell_which_column_of_lightgbm_has_the_categories():
    rows = NUMBERS.assign(
        visits=ROWS.visits.clip(0, 2), size=pd.Categorical.from_codes(GRADE, [10, 20, 30], ordered=True)
    )
    booster = lightgbm.LGBMRegressor(**LGB).fit(rows, AMOUNT, categorical_feature=["visits"]).booster_
    check_answers(push(booster, rows=rows).ask(rows), ask_library(booster, rows))


@pytest.mark.parametrize(
    "model",
    [
        encode(ensemble.RandomForestClassifier(3)),
        encode(lightgbm.LGBMClassifier(**LGB)),
        encode(xgboost.XGBClassifier(n_estimators=3, n_jobs=1)),
        ensemble.HistGradientBoostingClassifier(max_iter=3, categorical_features=["city"]),
    ],
)
def test_trees_need_no_rows_if_no_step_computes_before_them(model):
    answers = push(model.fit(ROWS, GRADE)).ask(ROWS)
    assert [int(answer["class"]) for answer in answers] == model.predict(ROWS).tolist()


@pytest.mark.parametrize("mark", [-999, 0])
def test_a_booster_of_xgboost_is_refused_until_its_missing_value_is_known(mark):
    rows = NUMBERS.assign(age=NUMBERS.age.mask(GRADE == 0, mark))
    matrix = xgboost.DMatrix(rows, AMOUNT, missing=mark)
    booster = xgboost.train({"nthread": 1}, matrix, 9)
    for options in {}, {"rows": rows}:
        with pytest.raises(UsageError, match=r"number for missing values.*--missing=nan"):
            push(booster, **options)
    assert [answer["value"] for answer in push(booster, missing=mark).ask(rows)] == pytest.approx(
        booster.predict(matrix)
    )
    assert push(booster, missing="nan").decision.runtime == "onnx"


@pytest.mark.parametrize(
    ("steps", "rows", "option"),
    [([pre.StandardScaler()], NUMBERS.astype("float32"), "float32"), ([], csr_matrix(NUMBERS), "sparse")],
)
def test_a_refusal_names_the_type_that_a_csv_file_has_lost(steps, rows, option, tmp_path):
    model = make_pipeline(*steps, xgboost.XGBRegressor(n_estimators=9, n_jobs=1)).fit(rows, AMOUNT)
    files = {"rows": tmp_path / "rows.csv", "answers": tmp_path / "answers.csv"}
    NUMBERS.to_csv(files["rows"], index=False, sep=";", decimal=",")
    pd.Series(model.predict(rows)).round(4).to_csv(files["answers"], index=False)
    for lacking in {}, {"rows": files["rows"]}:
        with pytest.raises(UsageError, match=rf"nothing shows.*--types float64 \(or {option}\)"):
            push(model, **lacking)
    with pytest.raises(UsageError, match=f"not yours.*--types {option}"):
        push(model, **files)
    check_answers(push(model, **files, types=option).ask(NUMBERS), ask_library(model, rows))


def test_cells_of_the_rows_are_not_published():
    rows = ROWS.assign(patient=pd.Categorical(["Kowalczyk"] * 200), city=pd.Categorical(["Kowalczyk", "Rome"] * 100))
    columns = make_column_transformer((pre.OneHotEncoder(handle_unknown="ignore"), ["city"]))
    model = make_pipeline(columns, linear_model.Ridge()).fit(ROWS.assign(patient="x"), AMOUNT)
    for runtime in "onnx", "library":
        assert b"Kowalczyk" not in push(model, rows=rows, runtime=runtime).decision.content


@pytest.mark.parametrize(
    ("model", "options", "reason"),
    [
        (cluster.Birch(), {}, "skops cannot save"),
        (cluster.DBSCAN(), {}, "no method predict"),
        (cluster.KMeans(2), {"runtime": "onnx"}, "leave out --runtime"),
        (linear_model.Ridge(), {"rows": NUMBERS[["age"]]}, "rows lack"),
        (linear_model.Ridge(), {"rows": NUMBERS[:0]}, "rows are empty"),
        (linear_model.Ridge(), {"rows": NUMBERS, "answers": [1]}, "200 rows, but 1 predictions"),
        (linear_model.Ridge(), {"rows": NUMBERS, "answers": GRADE}, "not yours"),
        (linear_model.Ridge(), {"missing": 0}, "--missing does nothing"),
    ],
)
def test_a_refusal_names_its_cause(model, options, reason):
    with pytest.raises(UsageError, match=reason):
        push(model.fit(NUMBERS, GRADE), **options)


def test_decimals_of_a_database_are_numbers():
    rows = NUMBERS.assign(age=NUMBERS.age.map(Decimal))
    model = linear_model.Ridge().fit(rows, AMOUNT)
    check_answers(push(model, rows=rows).ask(rows), ask_library(model, rows))


def test_labels_that_are_texts_of_digits_stay_texts_in_the_clients_data_frame():
    model = linear_model.LogisticRegression().fit(NUMBERS, GRADE.astype(str))
    served = push(model, rows=NUMBERS)
    batch = frames.of_answers(served.ask(NUMBERS))
    answers = frames.answers([batch], NUMBERS.index, has_text_labels=names_of(served.signature).has_text_labels)
    assert answers["class"].tolist() == model.predict(NUMBERS).tolist()


def test_rows_that_lack_a_category_whose_name_xgboost_has_lost_are_refused():
    rows = ROWS.replace({"Rome": "Łódź"})
    model = xgboost.XGBRegressor(n_estimators=2, enable_categorical=True).fit(rows.astype({"city": "category"}), AMOUNT)
    with pytest.raises(UsageError, match="3 categories of 'city', and the rows only 2"):
        push(model, rows=rows[rows.city != "Łódź"].astype({"city": "category"}))


def test_classes_that_fit_dense_and_sparse_rows_do_not_count_as_a_check(tmp_path):
    rows = csr_matrix(NUMBERS)
    model = xgboost.XGBClassifier(n_estimators=3, learning_rate=0.05, n_jobs=1)
    model.fit(rows, (ROWS.visits == 0) & (ROWS.age > 55) | (ROWS.visits > 2))
    files = {"rows": tmp_path / "rows.csv", "answers": tmp_path / "answers.csv"}
    NUMBERS.to_csv(files["rows"], index=False)
    pd.Series(model.predict(rows)).to_csv(files["answers"], index=False)
    with pytest.raises(UsageError, match="nothing shows whether your rows are a sparse matrix"):
        push(model, **files)
    without_zeros = NUMBERS[NUMBERS.visits > 0]
    without_zeros.to_csv(files["rows"], index=False)
    pd.DataFrame(model.predict_proba(csr_matrix(without_zeros))).to_csv(files["answers"], index=False)
    with pytest.raises(UsageError, match="nothing shows whether your rows are a sparse matrix"):
        push(model, **files)
    check_answers(push(model, **files, types="sparse").ask(NUMBERS), ask_library(model, rows))


def test_the_user_chooses_the_rounds_of_a_booster_that_has_stopped_early():
    matrix = xgboost.DMatrix(NUMBERS, AMOUNT)
    held_out = [(xgboost.DMatrix(NUMBERS, -AMOUNT), "test")]
    booster = xgboost.train({"nthread": 1}, matrix, 9, evals=held_out, early_stopping_rounds=2, verbose_eval=False)
    with pytest.raises(UsageError, match="stopped early"):
        push(booster, rows=NUMBERS)
    for chosen in booster[:], booster[: booster.best_iteration + 1]:
        values = [answer["value"] for answer in push(chosen, rows=NUMBERS).ask(NUMBERS)]
        assert values == pytest.approx(chosen.predict(matrix), rel=1e-5)


def test_a_gap_among_small_integers_does_not_change_the_other_rows():
    rows = NUMBERS.astype({"age": "float32", "visits": "int16"})
    model = make_pipeline(pre.StandardScaler(), xgboost.XGBRegressor(n_estimators=9, n_jobs=1)).fit(rows, AMOUNT)
    answers = push(model, rows=rows).ask(rows.assign(visits=rows.visits.mask(rows.index == 0)))
    check_answers(answers[1:], ask_library(model, rows[1:]))


def test_a_saved_pipeline_remembers_that_its_steps_return_data_frames(tmp_path):
    by_name = make_column_transformer((pre.StandardScaler(), ["age"]))
    with config_context(transform_output="pandas"):
        model = make_pipeline(impute.KNNImputer(), by_name, linear_model.Ridge()).fit(NUMBERS, AMOUNT)
        wanted = model.predict(NUMBERS)
        path, _ = save_fitted(model, tmp_path, {"rows": NUMBERS})
    assert load("skops", path.read_bytes(), ()).predict(NUMBERS) == pytest.approx(wanted)


def test_the_order_of_names_that_xgboost_has_cut_off_comes_from_its_file(tmp_path):
    rows = ROWS.replace({"007": "Besançon"}).astype({"city": "category"})
    model = xgboost.XGBRegressor(n_estimators=5, enable_categorical=True).fit(rows, AMOUNT)
    rows.to_csv(tmp_path / "rows.csv", index=False)
    for options in {"rows": tmp_path / "rows.csv"}, {"categories": {"city": ["Rome", "Oslo", "Besançon"]}}:
        values = [answer["value"] for answer in push(model, **options).ask(rows)]
        assert values == pytest.approx(model.predict(rows), rel=1e-5)


def fill_gaps(rows):
    return rows.fillna(rows.median())


def test_a_step_that_fills_gaps_from_the_other_rows_is_noticed():
    rows = NUMBERS.assign(age=NUMBERS.age.mask(NUMBERS.index == 50))
    served = push(make_pipeline(pre.FunctionTransformer(fill_gaps), linear_model.Ridge()).fit(rows, AMOUNT), rows=rows)
    assert "WARNING: its prediction for a row depends" in "\n".join(served.decision.report)
    assert names_of(served.signature).mixes_rows


def test_classes_must_have_the_order_of_the_answers_columns():
    model = lightgbm.LGBMClassifier(**LGB).fit(NUMBERS, np.where(GRADE, "élevé", "faible"))
    given = {"rows": NUMBERS, "answers": pd.DataFrame(model.predict_proba(NUMBERS), columns=model.classes_)}
    check_answers(push(model.booster_, classes="faible,élevé", **given).ask(NUMBERS), ask_library(model, NUMBERS))
    with pytest.raises(UsageError, match="another order"):
        push(model.booster_, classes="élevé,faible", **given)


def test_the_push_says_which_name_the_outliers_get():
    served = push(ensemble.IsolationForest(n_estimators=3).fit(NUMBERS), classes=["odd", "usual"])
    assert "of its classes, -1 is called 'odd', 1 is called 'usual'" in served.decision.report
