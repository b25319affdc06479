"""Which requests are rows, which stay tensors, and what a client is told about a wrong row."""

import json
import struct
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from urllib3 import encode_multipart_formdata

from agent.foundation.errors import AtollError, UsageError
from agent.gateway.rest.model_openapi import model_document
from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.error_responses import TooLarge
from agent.logic.serving.model_signature import Signature, TensorSpec
from agent.logic.serving.named.input_conversion import read_question
from agent.logic.serving.named.model_names import NOTE, Column, ModelNames, Prediction, Term, read_names
from agent.logic.serving.named.spelling import Spelling

JSON, CURL = "application/json", "application/x-www-form-urlencoded"
TABLE = ModelNames(
    (
        Column("age", "number"),
        Column("bmi", "number", may_be_missing=True),
        Column("ward", "class", classes=("1", "east")),
        Column("day", "date", spelling=Spelling(zone="utc")),
    ),
    Prediction(0, ("no", "yes"), is_logits=True),
    {"x": (Term("bmi", 0.5, 1, missing=7), Term("age"), Term("ward", by_class=(10, 20)), Term("day"))},
    unused=((Column("ill", "integer"), 0),),
)
TEXTS = ModelNames((Column("text", "text"),), code="ab")
ROW = {"age": 61, "bmi": 27.5, "ward": "east", "day": "1970-01-03T14:00+02:00"}


def model(names: ModelNames, name: str = "x") -> Signature:
    inputs, outputs = ((TensorSpec(tensor, DATATYPES["FP32"], (-1, size)),) for tensor, size in ((name, 4), ("y", 1)))
    return Signature("m", "1", inputs, outputs, notes=((NOTE, names.written()),))


def numbers(body: bytes, content_type: str = CURL) -> tuple[float, ...]:
    request, at = read_question(body, content_type, model(TABLE)).request()
    return struct.unpack(f"<{(len(request) - at) // 4}f", request[at:])


def test_a_row_may_be_json_a_list_or_a_form() -> None:
    right = (14.75, 61, 20, 2.5)
    assert numbers(json.dumps(ROW).encode()) == right
    assert numbers(json.dumps([ROW, ROW]).encode(), JSON) == right * 2
    assert numbers(*encode_multipart_formdata({key: str(cell) for key, cell in ROW.items()})) == right
    assert numbers(b"Age=true&BMI=&ward=1.0&day=1970-01-02&ill=what") == (7, 1, 10, 1)


@pytest.mark.parametrize(
    ("change", "told"),
    [
        ({"age": ...}, "missing column 'age'"),
        ({"age": ..., "aeg": 61}, "unknown column 'aeg'.*did you mean 'age'"),
        ({"AGE": 3}, "'age' is given twice"),
        ({"age": "61"}, "'age': expected a number, given the text '61'"),
        ({"age": [61]}, "'age': expected a number, given a list"),
        ({"age": None}, "'age': expected a number, given null"),
        ({"age": 1e39}, "'age': expected a number"),
        ({"ward": "west"}, "'ward': expected one of '1', 'east', given the text 'west'"),
        ({"day": 19000}, "'day': expected a date"),
        ({"day": "01/02/2024"}, "'day': expected a date"),
    ],
)
def test_a_wrong_row_is_refused_with_its_number_and_column(change, told) -> None:
    row = {key: cell for key, cell in (ROW | change).items() if cell is not ...}
    with pytest.raises(UsageError, match=f"^row 2: .*{told}"):
        numbers(json.dumps([ROW, row]).encode())


@pytest.mark.parametrize("body", [b'{"age": 61}', b"age=61"])
def test_a_number_named_like_an_input_is_standardized_as_in_training(body: bytes) -> None:
    def question(term: Term) -> object:
        names = ModelNames((Column("age", "number"),), terms={"age": (term,)})
        return read_question(body, CURL, model(names, "age"))

    assert question(Term("age", 0.1, -5)).rows == [{"age": 61}]
    assert question(Term("age")) is None


@pytest.mark.parametrize("names", [TABLE, TEXTS, ModelNames(tensors_only="why")])
@pytest.mark.parametrize("name", ["x", "text", "age"])
def test_tensors_stay_tensors(names, name) -> None:
    bodies = [
        (body.encode(), kind)
        for body in ("[1, 2, 3, 4]", " [[-1, 2, 3, 4]]", "[[NaN, 1, 1, 1]]", "[true]", f'{{"{name}": [[1, 2, 3, 4]]}}')
        for kind in (JSON, CURL, "")
    ]
    bodies += [(f"{name}=[1,2,3,4]".encode(), CURL), encode_multipart_formdata({name: "[1, 2, 3, 4]"})]
    for body, kind in bodies:
        assert read_question(body, kind, model(names, name)) is None, body


@pytest.mark.parametrize(
    ("body", "kind", "texts"),
    [
        (b"a=b & c", CURL, ["a=b & c"]),
        (b"42", CURL, ["42"]),
        (b"[1] is cited", "", ["[1] is cited"]),
        (b'"hi"', JSON, ["hi"]),
        (b'["a", "b"]', CURL, ["a", "b"]),
        (b'{"text": " 42 "}', CURL, ["42"]),
        (b"text=42", CURL, ["42"]),
    ],
)
def test_a_text_may_be_the_body(body, kind, texts) -> None:
    assert [row["text"] for row in read_question(body, kind, model(TEXTS, "text")).rows] == texts


def test_half_of_a_character_is_replaced() -> None:
    assert read_question(b'{"text": "\\ud800 NaN"}', JSON, model(TEXTS)).rows == [{"text": "\ufffd NaN"}]


def test_a_request_has_some_rows_but_not_too_many() -> None:
    with pytest.raises(UsageError, match="no rows"):
        numbers(b"[]")
    with pytest.raises(TooLarge):
        numbers(json.dumps([ROW] * 10_001).encode())


def test_one_score_is_that_of_the_second_class() -> None:
    question = read_question(json.dumps(ROW).encode(), JSON, model(TABLE))

    def answer(score: float):
        body = json.dumps({"outputs": [{"name": "y", "shape": [1, 1], "data": [score]}]})
        return json.loads(question.response(body.encode(), None).body)

    assert answer(-1.0986123) == {"class": "no", "probabilities": {"no": 0.75, "yes": 0.25}}
    with pytest.raises(UsageError, match="not a number"):
        answer(float("nan"))


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.sampled_from([*ROW, "x", "text"]), inner),
    max_leaves=6,
)


@given(VALUES | st.fixed_dictionaries({key: st.just(ROW[key]) | VALUES for key in ROW}), st.sampled_from([JSON, CURL]))
def test_any_body_is_converted_or_refused(value, kind) -> None:
    for names in (TABLE, TEXTS):
        try:
            question = read_question(json.dumps(value).encode(), kind, model(names))
        except AtollError:
            continue
        assert question is None or (question.request() and question.for_code())


def test_a_note_of_a_pushed_file_is_read_only_if_it_fits_together() -> None:
    assert read_names(TABLE.written()) == TABLE
    wrong = replace(TABLE, terms={"x": (Term("ward", by_class=(1,)),)})
    for note in ("", "[]", '{"columns": [3]}', wrong.written(), replace(TABLE, terms={}).written()):
        assert read_names(note) is None


def test_the_openapi_document_has_the_columns_and_classes() -> None:
    post = model_document(model(TABLE), is_token_required=False)["paths"]["/v2/models/m/ask"]["post"]
    row, rows, tensors = post["requestBody"]["content"][JSON]["schema"]["anyOf"]
    assert (row["required"], rows["items"], tensors["required"]) == ([*ROW], row, ["x"])
    answer = post["responses"]["200"]["content"][JSON]["schema"]["anyOf"][0]
    assert answer["properties"]["class"]["enum"] == ("no", "yes")


@pytest.mark.parametrize(
    "body",
    [
        '{"age": 1, "bmi": 2, "ward": 1, "day": "1970-01-03", "age": 3}',
        '{"age": 1, "bmi": NaN, "ward": 1, "day": "1970-01-03T10:00", "\\u0061ge" : 3}',
        '{"age": 1, "bmi": 2, "ward": 1, "day": "1970-01-03T10\\u003A00", "age": 3}',
        '[{"age": 1, "bmi": 2, "ward": 1, "day": "1970-01-03", "age": 3}]',
        '{"age": [1], "bmi": [2], "ward": [1], "day": ["1970-01-03"], "age": [3]}',
    ],
)
def test_a_repeated_key_is_refused(body: str) -> None:
    with pytest.raises(UsageError, match="the key 'age' twice"):
        numbers(body.encode(), JSON)
    assert numbers(body.replace('"age"', '"other"', 1).encode(), JSON)[1] == 3
