"""Rows in CSV mean the same as in JSON."""

import json
from dataclasses import replace

import pytest
from urllib3 import encode_multipart_formdata

from agent.features.learning.logic.request_keys import keys_in
from agent.foundation.errors import AtollError
from agent.logic.serving.named.input_conversion import read_question
from agent.logic.serving.named.model_names import Column, ModelNames, Term
from agent.logic.serving.named.spelling import Spelling
from tests.unit.logic.serving.named.test_input_conversion import CURL, ROW, TEXTS, model, numbers
from tests.unit.logic.serving.named.test_input_conversion import TABLE as TABLE_NAMES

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


def test_an_uploaded_file_gives_its_rows_and_persons():
    body, content_type = encode_multipart_formdata({"file": ("rows.csv", TABLE)})
    assert numbers(body, content_type) == numbers(TABLE.encode())
    assert keys_in(body, content_type, None, "ward") == ["east", "1"]


@pytest.mark.parametrize(
    "text",
    [
        ",ward,age,bmi,day\n0,east,61,,1970-01-03\n1,1,2,3.5,1970-01-04",
        "ward;age;bmi;day\neast;61,000;;1970-01-03\n1,0;2;3,5;1970-01-04",
        '{"age": [61, 2], "ward": ["east", 1], "bmi": [null, 3.5], "day": ["1970-01-03", "1970-01-04"]}',
    ],
)
def test_tables_as_pandas_and_excel_write_them(text):
    assert numbers(text.encode()) == numbers(TABLE.encode())


@pytest.mark.parametrize("cell", [b"1,234", b"1.234"])
def test_an_open_mark_between_semicolons_is_refused(cell):
    start = b"ward;day;age;bmi\n1;1970-01-01;"
    assert numbers(start + b"1.234;5", "text/csv; decimal=point") == numbers(start + b"1.2340;5")
    with pytest.raises(AtollError, match=r"'age'.*two meanings.*decimal=comma"):
        numbers(start + cell + b";5")


@pytest.mark.parametrize("title", ["Visits\r\n\r\n", "sep=,\n", "\n"])
def test_a_table_below_a_title_needs_no_content_type(title):
    body = (title + TABLE).encode()
    assert numbers(body) == numbers(TABLE.encode())
    assert keys_in(body, CURL, None, "ward") == ["east", "1"]


def test_blanks_around_a_category_count_only_if_the_model_knows_them():
    column = Column("a", "class", classes=("x", " x", "y", "*"), is_exact=True)
    names = ModelNames((column,), terms={"x": (Term("a", by_class=(0, 1, 2, 3)),)})
    assert [row["a"] for row in read_question(b"a\nx\n x\n y \nz", CURL, model(names)).rows] == [0, 1, 2, 3]


@pytest.mark.parametrize("body", ["a\noslo", "a\nZurich", "a\nNew  York", '{"a": "Oslo "}', "a=Oslo."])
def test_a_near_miss_of_a_category_is_refused(body):
    column = Column("a", "class", classes=("Oslo", "Zürich", "New York", "*"), is_exact=True)
    names = ModelNames((column,), terms={"x": (Term("a", by_class=(0, 1, 2, 3)),)})
    with pytest.raises(AtollError, match=r"does not know the category.*did you mean '[OZN]"):
        read_question(body.encode(), CURL, model(names))


def read_code(classes, body):
    column = Column("a", "class", classes=(*classes, "*"), is_exact=True)
    names = ModelNames((column,), code="ab")
    return column.classes[read_question(body.encode(), CURL, model(names)).rows[0]["a"]]


@pytest.mark.parametrize(
    ("known", "sent"),
    [("0107", "107"), ("0107", "107.0"), ("0107", "00107"), ("107", "0107"), ("107", "107.0"), ("107.0", "107")],
)
def test_a_text_that_differs_from_a_code_only_in_zeros_is_a_near_miss(known, sent):
    with pytest.raises(AtollError, match=f"does not know the category.*did you mean '{known}'"):
        read_code([known, "x"], json.dumps({"a": sent}))
    assert read_code([known, "x"], '{"a": "1070"}') == "*"


@pytest.mark.parametrize("body", ['{"a": 107}', '{"a": 107.0}', "a\n107", "a\n107.0"])
def test_a_number_finds_its_only_code_whatever_the_other_categories_are(body):
    assert read_code(["0107", "0042", "00042"], body) == "0107"


@pytest.mark.parametrize("body", ['{"a": 42}', '{"a": 42.0}', "a\n42"])
def test_a_number_that_fits_two_codes_is_refused(body):
    with pytest.raises(AtollError, match="'042'"):
        read_code(["042", "0042"], body)


def test_an_extra_column_is_ignored_and_says_nothing_about_the_notation():
    start = b"ward;day;age;bmi;Remarks\n1;1970-01-01;"
    row = {"ward": 1, "day": "1970-01-01", "age": 61, "bmi": 5}
    wanted = numbers(json.dumps(row).encode())
    assert numbers(start + b"61;5;call back") == numbers(json.dumps(row | {"Remarks": [1]}).encode()) == wanted
    assert numbers(start.replace(b"Remarks", b"Remarks;Remarks") + b"61;5;a;b") == wanted
    with pytest.raises(AtollError, match="two meanings"):
        numbers(start + b"1.234;5;2.5")


@pytest.mark.parametrize(
    "template", ["ward,day,age,bmi,{}\n1,1970-01-01,61,5,{}", "ward=1&day=1970-01-01&age=61&bmi=5&{}={}"]
)
def test_a_misspelt_key_of_a_person_is_not_ignored(template):
    signature = model(TABLE_NAMES)
    assert read_question(template.format("Patient", 7).encode(), CURL, signature, ["patient"]).unread
    with pytest.raises(AtollError, match=r"unknown column 'patent'.*person's key"):
        read_question(template.format("patent", 7).encode(), CURL, signature, ["patient"])


def test_empty_rows_between_others_and_sums_by_chance_get_answers():
    names = ModelNames(tuple(Column(name, "number", may_be_missing=True) for name in "ab"), code="ab")
    assert len(read_question(b"a,b\n1,2\n,\n3,4\n,\n", CURL, model(names)).rows) == 3
    assert len(read_question(b"a,b\n1,10\n2,20\n3,30\n6,60", CURL, model(names)).rows) == 4
    with pytest.raises(AtollError, match="line 5 of the CSV has the sums"):
        read_question(b"a,b\n1,10\n2,20.5\n3,30\n6,60.5", CURL, model(names))


def test_long_whole_numbers_keep_their_digits():
    names = ModelNames((Column("a", "integer"),), code="ab")
    assert read_question(b"a\n%d" % (2**62 + 1), CURL, model(names)).rows == [{"a": 2**62 + 1}]


def test_exact_classes_are_missing_where_pandas_reads_them_so():
    column = Column("a", "class", classes=("NA", "", "*"), is_exact=True)
    names = ModelNames((column,), terms={"x": (Term("a", by_class=(0, 1, 2)),)})
    assert [row["a"] for row in read_question(b"a\nNA\nNULL\n?\nnone", CURL, model(names)).rows] == [0, 1, 2, 2]


def test_a_vectorizer_takes_a_column_of_texts_up_to_its_limits():
    words = model(replace(TEXTS, code="", terms={"x": (Term("text", text_steps=("word",)),)}, rows_max=2))
    for content_type, signature in (CURL, words), ("text/csv", model(TEXTS)):
        assert read_question(b"Text\na\nb", content_type, signature).rows == [{"text": "a"}, {"text": "b"}]
    for body, reason in (b"text\na\nb\nc", "too many"), (b"a" * 1_000_001, "too long"):
        with pytest.raises(AtollError, match=reason):
            read_question(body, "", words)


def test_lines_stay_one_text_for_a_model_of_texts():
    assert read_question(b"text\nmore", CURL, model(TEXTS)).rows == [{"text": "text\nmore"}]


@pytest.mark.parametrize("rows", [1, 3])
def test_an_unquoted_decimal_comma_is_refused_even_if_the_last_column_is_empty(rows):
    with pytest.raises(AtollError, match="line 2 of the CSV has 5 cells"):
        numbers(b"ward,day,age,bmi" + b"\neast,1970-01-03,61,5," * rows)


@pytest.mark.parametrize(
    "text", ["ward;day;age;bmi\neast;1970-01-03;61;5;", "ward,day,age,bmi,\neast,1970-01-03,61,5,"]
)
def test_a_separator_at_the_end_is_left_out_if_no_number_can_have_been_split(text):
    assert numbers(text.encode()) == numbers(b"ward,day,age,bmi\neast,1970-01-03,61,5")


SIM_CARDS = ("89430100000000017", "89430100000000018", "123456789012", "*")
CODE_COLUMNS = {
    "trained": Column("a", "class", classes=SIM_CARDS),
    "pushed": Column("a", "class", classes=SIM_CARDS, is_exact=True),
    "numbers": Column("a", "class", classes=SIM_CARDS, spelling=Spelling(has_number_classes=True)),
    "texts": Column("a", "text", "file", is_exact=True),
    "integers": Column("a", "integer"),
}


@pytest.mark.parametrize("kind", CODE_COLUMNS)
@pytest.mark.parametrize("body", ["a;b\n8,94301E+16;1", "a,b\n8.94301E+16,1", "a,b\n1.23457E+11,1", "a=8.94301E%2B16"])
def test_a_code_that_a_spreadsheet_has_shortened_is_refused(kind, body):
    content_type = CURL if "=" in body else "text/csv"
    with pytest.raises(AtollError, match="has lost digits"):
        read_question(body.encode(), content_type, model(ModelNames((CODE_COLUMNS[kind],), code="ab")))


@pytest.mark.parametrize("kind", ["trained", "pushed", "numbers", "texts"])
@pytest.mark.parametrize("body", ['{"a": "8,94301E+16"}', '{"a": 8.94301E+16}'])
def test_a_shortened_code_is_refused_in_json_too(kind, body):
    with pytest.raises(AtollError, match="has lost digits"):
        read_question(body.encode(), CURL, model(ModelNames((CODE_COLUMNS[kind],), code="ab")))


def test_a_known_category_or_an_amount_may_have_an_exponent():
    assert read_code(["1E+12", "x"], "a\n1E+12") == "1E+12"
    assert read_code(["89430100000000017"], '{"a": 89430100000000019}') == "*"
    amounts = model(ModelNames((Column("a", "number"),), code="ab"))
    assert read_question(b"a\n8.94301E+16", CURL, amounts).rows == [{"a": 8.94301e16}]
