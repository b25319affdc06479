"""Values and labels are the library's own, also after a push without rows."""

import catboost
import lightgbm
import numpy as np
import pandas as pd
import pytest
import xgboost
from sklearn import ensemble, linear_model, tree
from sklearn.compose import TransformedTargetRegressor
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import MaxAbsScaler, PolynomialFeatures, StandardScaler
from tritonclient.http import InferenceServerClient, InferInput, InferRequestedOutput

from agent.client import frames
from agent.client.fitted_models import save_fitted
from agent.features.tables.workers.decision import decide
from agent.features.tables.workers.graph import session_of
from agent.features.tables.workers.options import TableOptions
from agent.features.tables.workers.saved_models import load
from agent.foundation.errors import UsageError
from agent.logic.serving.named.input_conversion import Message
from agent.logic.serving.named.model_names import names_of
from agent.logic.serving.tensor_meaning import read_meaning
from tests.served_tables import Served, ask_library, check_answers, push
from tests.unit.features.tables.workers.example_rows import AMOUNT, CAT, GRADE, LGB, NUMBERS, ROWS, encode

pytestmark = pytest.mark.filterwarnings("ignore")

NOW = 1.76e9
YEAR_S = 365 * 86400


def serve_as_stored(model):
    """Releases up to 0.6 gave a regressor without rows an output of float32."""
    return Served(model, decide(model, None, TableOptions(is_as_of_0_5=True)))


def infer_values(served, features, *, is_binary):
    tensor = InferInput("features", [*features.shape], "FP64").set_data_from_numpy(features)
    request = InferenceServerClient.generate_request_body([tensor], [InferRequestedOutput("value", is_binary)])
    body, json_bytes = served.infer(Message(*request))
    return InferenceServerClient.parse_response_body(body, header_length=json_bytes).as_numpy("value")


TRIPS = NUMBERS.assign(left_at=NOW + 4e4 * np.arange(len(NUMBERS)))
ARRIVALS = TRIPS.left_at + 90 * TRIPS.age


@pytest.mark.parametrize(
    "model",
    [
        linear_model.LinearRegression(),
        make_pipeline(PolynomialFeatures(interaction_only=True), linear_model.LinearRegression()),
        make_pipeline(MaxAbsScaler(), linear_model.LinearRegression()),
        make_pipeline(StandardScaler(), linear_model.Ridge()),
        make_pipeline(StandardScaler(), linear_model.GammaRegressor(alpha=0)),
        make_pipeline(StandardScaler(), PolynomialFeatures(), linear_model.LinearRegression()),
        TransformedTargetRegressor(linear_model.LinearRegression(), func=np.log, inverse_func=np.exp),
        ensemble.BaggingRegressor(linear_model.Ridge(), 3),
    ],
)
def test_a_predicted_time_keeps_its_seconds_without_rows(model):
    model.fit(TRIPS, ARRIVALS)
    served = push(model)
    wanted = pytest.approx(model.predict(TRIPS), abs=1e-3, rel=0)
    assert [answer["value"] for answer in served.ask(TRIPS)] == wanted
    assert infer_values(served, np.ascontiguousarray(TRIPS), is_binary=True).ravel().tolist() == wanted


@pytest.mark.parametrize("is_binary", [True, False])
def test_a_client_of_float32_gets_the_tensor_that_the_file_gives(is_binary):
    served = serve_as_stored(linear_model.LinearRegression().fit(TRIPS, ARRIVALS))
    features = TRIPS.to_numpy() * np.resize([1, 1e-5 / 3, -1, 1e30], (len(TRIPS), 1))
    found = infer_values(served, features, is_binary=is_binary)
    (wanted,) = session_of(served.decision.content).run(None, {"features": features})
    np.testing.assert_array_equal(found, wanted, strict=True)


def test_a_small_value_keeps_seven_digits_beside_a_time():
    model = linear_model.Ridge().fit(TRIPS, ARRIVALS)
    served = serve_as_stored(model)
    rows = TRIPS[:2].assign(left_at=[1 / 3, NOW + 0.25], age=0)
    small, time = (answer["value"] for answer in served.ask(rows))
    assert small == served.ask(rows[:1])[0]["value"] == float(f"{small:.7g}")
    assert time == pytest.approx(model.predict(rows)[1], abs=1e-3, rel=0)


@pytest.mark.parametrize("has_rows", [True, False])
def test_a_linear_model_keeps_all_digits_with_rows_or_with_its_library(has_rows):
    rows = NUMBERS.assign(left_at=NOW + 400 * np.arange(len(NUMBERS)))
    model = linear_model.LinearRegression().fit(rows, rows.left_at + 90 * rows.age)
    served = push(model, rows=rows) if has_rows else push(model, runtime="library")
    assert [answer["value"] for answer in served.ask(rows)] == pytest.approx(model.predict(rows), abs=1e-3, rel=0)


@pytest.mark.parametrize("model", [tree.DecisionTreeRegressor(), xgboost.XGBRegressor(n_estimators=9, n_jobs=1)])
def test_trees_that_predict_the_times_of_a_whole_year_keep_their_seconds(model):
    model.fit(NUMBERS, NOW + YEAR_S * AMOUNT / np.ptp(AMOUNT))
    values = np.array([answer["value"] for answer in push(model).ask(NUMBERS)])
    wanted = model.predict(NUMBERS)
    np.testing.assert_array_equal(values.astype(wanted.dtype), wanted)


@pytest.mark.parametrize(("base", "scale"), [(0, 1), (0, 1e7), (5e7, 1e6)])
def test_trees_that_predict_amounts_are_converted(base, scale):
    served = push(ensemble.GradientBoostingRegressor(n_estimators=30).fit(NUMBERS, base + scale * AMOUNT))
    assert (served.decision.runtime, served.signature.outputs[0].datatype.name) == ("onnx", "FP64")


def test_trees_whose_float32_would_blur_their_values_are_not_converted():
    model = ensemble.GradientBoostingRegressor(n_estimators=30).fit(NUMBERS, 5e7 + AMOUNT)
    assert push(model).decision.runtime == "library"


@pytest.mark.parametrize("stars", [[1, 2, 3, 4, 5], [*"12345"], [1, 2, 3, 4, 5, 6]])
def test_lightgbm_is_refused_if_its_categories_fit_another_column(stars):
    codes = np.arange(len(GRADE)) % 5
    rows = pd.DataFrame({"stars": pd.Categorical.from_codes(codes, stars, ordered=True), "channel": GRADE})
    model = lightgbm.LGBMRegressor(**LGB).fit(rows, codes + GRADE, categorical_feature=["channel"])
    with pytest.raises(UsageError, match="which columns have its categories"):
        push(model)
    for options in {"rows": rows}, {"categories": {"stars": stars}}:
        values = [answer["value"] for answer in push(model, **options).ask(rows)]
        assert values == pytest.approx(model.predict(rows), rel=1e-5)


def test_an_unused_category_of_lightgbm_needs_no_rows_beside_a_column_with_fractions():
    share = np.linspace(0, 3, len(GRADE))
    rows = pd.DataFrame({"share": share, "size": pd.Categorical.from_codes(GRADE, [10, 20, 30, 40])})
    model = lightgbm.LGBMRegressor(**LGB).fit(rows, share + GRADE)
    assert [answer["value"] for answer in push(model).ask(rows)] == pytest.approx(model.predict(rows), rel=1e-5)


@pytest.mark.parametrize("options", [{}, {"rows": NUMBERS}, {"runtime": "library"}])
@pytest.mark.parametrize("labels", [[" <=50K", "cafe\u0301", "a\xa0b\n"], ["a", "a ", "A"], ["1", "2", "3"]])
def test_a_label_is_the_text_that_the_library_has(labels, options):
    model = tree.DecisionTreeClassifier().fit(NUMBERS, np.array(labels)[GRADE])
    served = push(model, **options)
    answers = served.ask(NUMBERS)
    check_answers(answers, ask_library(model, NUMBERS))
    assert [*answers[0]["probabilities"]] == model.classes_.tolist()
    has_text_labels = names_of(served.signature).has_text_labels
    frame = frames.answers([frames.of_answers(answers)], NUMBERS.index, has_text_labels=has_text_labels)
    assert frame["class"].tolist() == model.predict(NUMBERS).tolist()


@pytest.mark.parametrize("runtime", ["onnx", "library"])
def test_ordinary_labels_give_the_file_of_release_0_5(runtime):
    def make_file(labels, **options):
        model = linear_model.LogisticRegression().fit(NUMBERS, np.array(labels)[GRADE])
        return decide(model, None, TableOptions(runtime=runtime, **options)).content

    assert make_file(["a", "b", "c"]) == make_file(["a", "b", "c"], is_as_of_0_5=True)
    assert b'["a","b","c"]' in make_file([" a", " b", " c"], is_as_of_0_5=True).replace(b", ", b",")


def test_tensors_mean_the_same_as_when_labels_lost_their_spaces():
    before, now = (
        read_meaning(push(tree.DecisionTreeClassifier().fit(NUMBERS, np.array(labels)[GRADE])).signature)
        for labels in (["a", "b", "c"], [" a", " b", " c"])
    )
    assert not now.find_change(before.fingerprint())


def test_the_type_str_keeps_the_spaces_of_a_category():
    rows = ROWS.assign(city=np.array(["Rome", "Rome ", "cafe\u0301"])[GRADE])
    model = encode(linear_model.Ridge()).fit(rows, AMOUNT)
    served = push(model, rows=rows, answers=model.predict(rows), types="city=str")
    check_answers(served.ask(rows), ask_library(model, rows))


def test_a_category_with_a_windows_line_end_is_found_in_csv():
    rows = ROWS.assign(city=np.array(["Rome", "Oslo\r\nNorth", "Bern\0"], object)[GRADE])
    model = encode(linear_model.Ridge()).fit(rows, AMOUNT)
    check_answers(push(model, rows=rows).ask(rows.to_csv(index=False).encode()), ask_library(model, rows))


@pytest.mark.parametrize("line_end", ["\r\n", "\n"])
def test_catboost_gets_the_line_ends_of_its_rows_from_csv(line_end):
    rows = ROWS.assign(city=np.array(["Rome", f"Oslo{line_end}North", "Bern"], object)[GRADE])
    model = catboost.CatBoostRegressor(**CAT, cat_features=["city"]).fit(rows, 1.0 * (GRADE == 1))
    check_answers(push(model, rows=rows).ask(rows.to_csv(index=False).encode()), ask_library(model, rows))


TIMES = pd.Series(pd.date_range("2025-03-29", periods=4, tz="Europe/Berlin"))
MIXED = ROWS[:4].assign(
    at=TIMES,
    day=TIMES.dt.tz_localize(None),
    wait=TIMES.diff(),
    month=TIMES.dt.tz_localize(None).dt.to_period("M"),
    size=pd.Categorical(["S", None, "L", "S"], ["S", "M", "L"], ordered=True),
    count=pd.array([1, None, 2**60 + 1, 4], "Int64"),
    name=pd.array(["01", None, "", "x"], "string"),
    anything=[pd.NA, pd.NaT, None, (1, "a")],
)


@pytest.mark.parametrize(
    "kept",
    [
        NUMBERS.median(),
        ROWS.columns,
        MIXED,
        MIXED.set_axis([1, 1, 2, 2]),
        MIXED[:0],
        MIXED.dtypes,
        MIXED.iloc[1],
        ROWS.groupby(["city", "visits"]).agg({"age": ["min", "mean"]}),
        ROWS.groupby(pd.cut(ROWS.age, 3), observed=False).visits.mean(),
        pd.crosstab(ROWS.city, ROWS.visits > 0),
    ],
)
def test_a_step_may_keep_pandas_objects(kept, tmp_path):
    model = linear_model.Ridge().fit(NUMBERS, AMOUNT)
    model.kept_ = {"nested": [kept]}
    options = {"runtime": "library"}
    path, _ = save_fitted(model, tmp_path, options)
    (loaded,) = load("skops", path.read_bytes(), options["trust"]).kept_["nested"]
    assert model.kept_["nested"][0] is kept
    assert type(loaded) is type(kept)
    pd.testing.assert_frame_equal(pd.DataFrame(loaded), pd.DataFrame(kept), check_exact=True)
    assert repr(loaded) == repr(kept)
