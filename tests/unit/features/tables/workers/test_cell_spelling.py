"""A request's cell reaches the library as the pushed rows had it, or is refused."""

import catboost
import lightgbm
import numpy as np
import pandas as pd
import pytest
from sklearn import linear_model
from sklearn import preprocessing as pre
from sklearn.compose import make_column_transformer
from sklearn.pipeline import make_pipeline

from agent.foundation.errors import UsageError
from agent.logic.serving.named.input_conversion import read_question
from tests.served_tables import ask_library, check_answers, push
from tests.unit.features.tables.workers.example_rows import AMOUNT, CAT, GRADE, LGB, NUMBERS, ROWS, encode, random

pytestmark = pytest.mark.filterwarnings("ignore")

POLICIES = NUMBERS.assign(
    zip=np.array(["01067", "10115", "80331"])[GRADE],
    cover=np.array(["None", "Partial", "Total"])[ROWS.visits % 3],
    km=random.integers(1, 60, 200) * 500,
)[["zip", "cover", "km", "age"]]
HEAD = b"zip,cover,km,age\n"
TWO_POLICIES = pd.DataFrame([["01067", "None", 9000, 40], ["10115", "Total", 500, 60]], columns=POLICIES.columns)


@pytest.fixture(scope="module", params=["onnx", "library"])
def premiums(request):
    encoder = pre.OneHotEncoder(handle_unknown="ignore")
    columns = make_column_transformer((encoder, ["zip", "cover"]), remainder="passthrough")
    model = make_pipeline(columns, lightgbm.LGBMRegressor(**LGB)).fit(POLICIES, AMOUNT)
    return push(model, rows=POLICIES, runtime=request.param)


@pytest.mark.parametrize("end", [b"", b"Total,,9500,\n", b",,,\nExported 2027-01-01,,,\n,,,\n"])
def test_a_spreadsheets_postcodes_total_and_footer_change_no_answer(premiums, end):
    assert premiums.ask(HEAD + b"1067,None,9000,40\n10115.0,Total,500,60\n" + end) == premiums.ask(TWO_POLICIES)


def test_a_point_in_a_column_of_large_integers_is_not_taken_for_a_decimal_point(premiums):
    with pytest.raises(UsageError, match="two meanings"):
        premiums.ask(HEAD + b"01067,None,12.500,40\n")


def test_rows_show_how_the_categories_of_catboost_are_written():
    model = catboost.CatBoostRegressor(**CAT, cat_features=["zip", "cover"]).fit(POLICIES, AMOUNT)
    served = push(model, rows=POLICIES)
    answers = served.ask(HEAD + b"01067 , None,9000,40\n10115.0,Total ,500,60\n")
    check_answers(answers, ask_library(model, TWO_POLICIES))
    for request in (HEAD + b"1067,None,9000,40\n", TWO_POLICIES.assign(zip=1067)):
        with pytest.raises(UsageError, match="leading zeros"):
            served.ask(request)
    empty = TWO_POLICIES.assign(cover="")
    check_answers(served.ask(empty), ask_library(model, empty))
    with pytest.raises(UsageError, match="given null"):
        served.ask(TWO_POLICIES.assign(cover=None))
    with pytest.raises(UsageError, match="column 'cover': expected a text"):
        served.ask(TWO_POLICIES.assign(cover=[0, 2]))
    padded = POLICIES.assign(cover=" " + POLICIES.cover)
    served = push(model.fit(padded, AMOUNT), rows=padded)
    check_answers(served.ask(padded.to_csv(index=False).encode()), ask_library(model, padded))


def test_a_request_can_name_its_code_page():
    rows = ROWS.replace({"Rome": "Łódź"})
    signature = push(encode(linear_model.Ridge()).fit(rows, AMOUNT), rows=rows).signature
    for encoding in ("iso-8859-2", "utf-8"):
        body = "age,visits,city\n40,1,Łódź\n".encode(encoding)
        (row,) = read_question(body, "text/csv; charset=ISO-8859-2", signature).given
        assert row["city"] == "Łódź"


def cross(rows):
    return pd.DataFrame({"kind": rows.cover + rows.visits.astype(str), "hour": rows.when.dt.hour})


@pytest.mark.parametrize(
    ("zone", "other_time"),
    [(None, "2025-06-01T03:00+02:00"), (None, "2025-06-01T03:00Z"), ("Europe/Berlin", "2025-06-01")],
)
def test_an_own_function_gets_its_cells_as_the_rows_had_them_or_none(zone, other_time):
    rows = NUMBERS.assign(cover=POLICIES.cover, when=pd.date_range("2025-06-01", periods=200, freq="h", tz=zone))
    encoder = pre.OneHotEncoder(handle_unknown="ignore")
    model = make_pipeline(pre.FunctionTransformer(cross), encoder, linear_model.Ridge()).fit(rows, AMOUNT)
    served = push(model, rows=rows)
    check_answers(served.ask(rows.to_csv(index=False).encode()), ask_library(model, rows))
    with pytest.raises(UsageError, match="row 2: column 'visits'"):
        served.ask(rows[:2].assign(visits=[1, None]))
    with pytest.raises(UsageError, match="a zone"):
        served.ask(rows.assign(when=other_time))


def test_a_model_of_rows_in_utc_converts_any_offset():
    rows = NUMBERS.assign(cover=POLICIES.cover, when=pd.date_range("2025-06-01", periods=200, freq="h", tz="UTC"))
    model = make_pipeline(pre.FunctionTransformer(cross), pre.OneHotEncoder(), linear_model.Ridge()).fit(rows, AMOUNT)
    in_berlin = rows.assign(when=rows.when.dt.tz_convert("Europe/Berlin"))
    check_answers(push(model, rows=rows).ask(in_berlin.to_csv(index=False).encode()), ask_library(model, rows))


@pytest.mark.parametrize("dtype", [bool, str, "category"])
def test_true_and_false_as_categories_of_catboost_need_rows(dtype):
    rows = NUMBERS.assign(roman=(ROWS.city == "Rome").astype(dtype))
    model = catboost.CatBoostRegressor(**CAT, cat_features=["roman"]).fit(rows, AMOUNT)
    served = push(model, rows=rows)
    for request in rows, rows.to_csv(index=False).encode():
        check_answers(served.ask(request), ask_library(model, rows))
    with pytest.raises(UsageError, match="true or false"):
        push(model).ask(rows)


@pytest.mark.parametrize("runtime", ["onnx", "library"])
def test_categories_that_are_numbers_are_read_as_numbers(runtime):
    rows = pd.DataFrame({"excess": GRADE * 500, "garage": ROWS.visits > 0})
    model = make_pipeline(pre.OneHotEncoder(handle_unknown="ignore"), linear_model.Ridge()).fit(rows, AMOUNT)
    served = push(model, rows=rows, runtime=runtime)
    meant = pd.DataFrame({"excess": [1000, 7], "garage": [True, False]})
    assert served.ask("excess;garage\n1000,00 €;WAHR\n7;False\n".encode()) == served.ask(meant)
    for line in b"500;yes", b"#REF!;True":
        with pytest.raises(UsageError, match="expected one of"):
            served.ask(b"excess;garage\n" + line)


def test_codes_beside_a_word_and_floats_as_texts_keep_their_category():
    rows = pd.DataFrame({"zip": np.array(["0101", "5001", "unknown"])[GRADE], "size": (ROWS.visits * 1.5).astype(str)})
    model = catboost.CatBoostRegressor(**CAT, cat_features=[*rows], one_hot_max_size=20).fit(rows, AMOUNT)
    served = push(model, rows=rows)
    meant = pd.DataFrame({"zip": ["5001", "0101"], "size": ["0.0", "1.5"]})
    for request in b"zip;size\n5001.0;0\n0101;1,5\n", meant.astype({"size": float}):
        check_answers(served.ask(request), ask_library(model, meant))
    with pytest.raises(UsageError, match="leading zeros"):
        served.ask(b"zip;size\n101;0\n")


@pytest.mark.parametrize(
    ("categories", "cells"),
    [
        (["0042", "0107", "1200"], ["107", "1200.0"]),
        (["42", "107", "1200"], ["0107", "107.0"]),
        (["4.5", "107.0", "12.0"], ["107"]),
    ],
)
def test_a_text_with_other_zeros_than_the_rows_had_does_not_reach_catboost(categories, cells):
    rows = pd.DataFrame({"zone": np.array(categories)[GRADE]})
    model = catboost.CatBoostRegressor(**CAT, cat_features=["zone"], one_hot_max_size=9).fit(rows, AMOUNT)
    served = push(model, rows=rows)
    check_answers(served.ask(rows), ask_library(model, rows))
    for cell in cells:
        with pytest.raises(UsageError, match="in another spelling"):
            served.ask(rows[:1].assign(zone=cell))


def test_a_number_gets_zeros_only_up_to_the_shortest_code():
    rows = ROWS.replace({"Rome": "10"})
    model = encode(linear_model.Ridge()).fit(rows, AMOUNT)
    served, unseen = push(model, rows=rows), rows.assign(city="8")
    check_answers(served.ask(unseen.to_csv(index=False).encode()), ask_library(model, unseen))
    with pytest.raises(UsageError, match="did you mean '007'"):
        served.ask(rows.assign(city="7").to_csv(index=False).encode())


def read_month(rows):
    return pd.DataFrame({"month": [day.month for day in rows.day], "is_rome": rows.city == "Rome"})


def test_an_own_function_gets_dates_as_dates_and_no_guess_for_na():
    rows = ROWS[["city"]].assign(day=pd.date_range("2025-09-02", periods=200).date)
    model = make_pipeline(pre.FunctionTransformer(read_month), linear_model.Ridge()).fit(rows, AMOUNT)
    served = push(model, rows=rows)
    check_answers(served.ask(rows), ask_library(model, rows))
    check_answers(served.ask(b"city;day\nRome;02.09.2025\n"), ask_library(model, rows[:1].assign(city="Rome")))
    with pytest.raises(UsageError, match="a category or a missing value"):
        served.ask(b"city;day\nNA;2025-09-02\n")


@pytest.mark.parametrize(
    "model",
    [encode(linear_model.Ridge()), catboost.CatBoostRegressor(**CAT, cat_features=["city"], one_hot_max_size=9)],
)
def test_codes_with_and_without_a_point_are_never_respelt(model):
    rows = ROWS.replace({"Rome": "428.0", "Oslo": "486"})
    served = push(model.fit(rows, AMOUNT), rows=rows)
    asked = rows[:4].assign(city=["428.0", "428", "486", "486.0"])
    check_answers(served.ask(asked.to_csv(index=False).encode()), ask_library(model, asked))


@pytest.mark.parametrize(
    ("categories", "cells"),
    [
        (["01", "2A", "974"], ["1", "2A", "974"]),
        (["1000", "2100", "28000"], ["01000", "2100", "28\u202f000"]),
        (["False", "True", "True"], ["FAUX", "VRAI", "TRUE"]),
    ],
)
def test_a_category_that_a_spreadsheet_has_rewritten_is_found(categories, cells):
    rows = ROWS.assign(city=np.array(categories)[GRADE])
    model = encode(linear_model.Ridge()).fit(rows, AMOUNT)
    answers = push(model, rows=rows).ask(rows[:3].assign(city=cells).to_csv(index=False).encode())
    check_answers(answers, ask_library(model, rows[:3].assign(city=categories)))


def test_a_french_spreadsheet_reaches_catboost_like_the_rows_or_is_refused():
    rows = pd.DataFrame(
        {
            "société": np.array(["Grégoire", "Claas", "Fendt"])[GRADE],
            "sold": np.array(["2024-12-05", "2024-05-12", "2024-01-13"])[GRADE],
            "zip": np.array(["28000", "1000", "2100"])[GRADE],
            "cab": (GRADE == 0).astype(str),
            "tonnes": AMOUNT,
        }
    )
    served = push(catboost.CatBoostRegressor(**CAT, cat_features=[*rows][:4]).fit(rows, AMOUNT), rows=rows)
    text = "société;sold;zip;cab;tonnes\nGrégoire;05/12/2024;28 000;VRAI;10,891\n"

    def read(text, content_type="text/csv; dates=dmy"):
        return [*read_question(text.encode("cp1252"), content_type, served.signature).rows[0].values()]

    assert read(text) == ["Grégoire", "2024-12-05", "28000", "True", 10.891]
    with pytest.raises(UsageError, match="the day or the month"):
        read(text, "text/csv")
    for cell, other, cause in (
        ("28 000", "01000", "leading zeros"),
        ("10,891", "35 %", "percent"),
        ("goi", "è", "letters"),
    ):
        with pytest.raises(UsageError, match=cause):
            read(text.replace(cell, other))
    for orient in "columns", "split":
        with pytest.raises(UsageError, match='orient="records"'):
            read(rows.to_json(orient=orient), "application/json")


def test_the_code_of_a_word_is_no_unseen_category(premiums):
    with pytest.raises(UsageError, match="column 'cover'"):
        premiums.ask(TWO_POLICIES.assign(cover=[0, 2]))


def test_the_error_of_a_formula_is_no_unseen_category(premiums):
    with pytest.raises(UsageError, match="a spreadsheet's error"):
        premiums.ask(HEAD + b"01067,#REF!,9000,40\n")


def test_a_refusal_names_the_codes_that_pandas_has_made_numbers(tmp_path):
    files = {"rows": tmp_path / "rows.csv", "answers": tmp_path / "answers.csv"}
    POLICIES[["zip", "age"]].to_csv(files["rows"], index=False)
    rows = pd.read_csv(files["rows"])
    model = catboost.CatBoostRegressor(**CAT, cat_features=["zip"], one_hot_max_size=9).fit(rows, AMOUNT)
    pd.Series(model.predict(rows)).to_csv(files["answers"], index=False)
    with pytest.raises(UsageError, match="--types zip=int64"):
        push(model, **files)
    check_answers(push(model, **files, types="zip=int64").ask(rows), ask_library(model, rows))
