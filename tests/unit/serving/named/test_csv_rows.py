"""Rows in CSV mean the same as in JSON."""

import json

import pytest

from agent.foundation.errors import AtollError
from agent.learning.persons import keys_in
from agent.serving.named.questions import read_question
from tests.unit.serving.named.test_questions import CURL, ROW, TEXTS, model, numbers

TABLE = 'Ward,age,bmi,day\r\n"east",61,,1970-01-03\r\n1,2,3.5,1970-01-04\r\n\r\n'


@pytest.mark.parametrize("content_type", ["text/csv; charset=utf-8", CURL, ""])
@pytest.mark.parametrize(("separator", "encoding"), [(",", "utf-8"), (";", "utf-8-sig"), ("\t", "utf-16")])
def test_csv_gives_the_rows_and_persons_that_json_gives(content_type, separator, encoding):
    body = TABLE.replace(",", separator).encode(encoding)
    rows = [ROW | {"bmi": None, "day": "1970-01-03"}, {"ward": 1, "age": 2, "bmi": 3.5, "day": "1970-01-04"}]
    assert numbers(body, content_type) == numbers(json.dumps(rows).encode())
    assert keys_in(body, content_type, None, "ward") == ["east", "1"]


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (TABLE.replace("3.5", "3,5"), "line 3 of the CSV has 5 cells"),
        (TABLE.replace("3.5", "x"), "row 2: column 'bmi'"),
        (TABLE.replace("bmi", "age"), "twice"),
        (TABLE + '"', "cannot be read"),
        (TABLE.replace("\r\n", ""), "--data-binary"),
        pytest.param(TABLE * 6000, "too large", id="long"),
    ],
)
def test_a_wrong_table_is_refused_with_its_cause(text, reason):
    with pytest.raises(AtollError, match=reason):
        numbers(text.encode(), "text/csv")


def test_lines_stay_one_text_for_a_model_of_texts():
    assert read_question(b"text\nmore", CURL, model(TEXTS)).rows == [{"text": "text\nmore"}]
