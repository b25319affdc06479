"""Reading and writing by column gives what reading and writing cell by cell gives."""

import math
from array import array
from random import Random

import orjson
import pytest

from agent.foundation.errors import UsageError
from agent.logic.serving.named.answer_columns import write_answers
from agent.logic.serving.named.answers import named_answers
from agent.logic.serving.named.columns import pack_numbers
from agent.logic.serving.named.model_names import Column, ModelNames, Prediction, Term
from agent.logic.serving.named.rows import RowReader

COLUMNS = (
    Column("a", "number"),
    Column("b", "number", may_be_missing=True),
    Column("c", "integer", may_be_missing=True),
    Column("d", "class", classes=("1", "1.0", "True", "*")),
)
TERMS = (Term("a"), Term("b"), Term("b", 2, 1, missing=7), Term("c"), Term("d", by_class=(5, 6, 7, 8)), Term(offset=3))
ODD_VALUES = (None, None, math.nan, math.inf, -1e39, 3e38, 10**400, True, 1.0, 1.5, "1", [1])


def draw_row(random, names):
    order = random.sample(names, len(names))
    row = {name: random.choice(ODD_VALUES if random.random() < 0.1 else range(3)) for name in order}
    if random.random() < 0.1:
        row[random.choice("ABe")] = row.pop("a")
    return row


def read_by_cell(reader, terms, rows):
    values = []
    for number, row in enumerate(rows, 1):
        try:
            cells = reader.read(row)
        except UsageError as error:
            return f"row {number}: {error}"
        values += [term.value(cells) for term in terms]
    return array("d", values).tobytes()


def read_by_column(reader, terms, rows):
    try:
        return pack_numbers(ModelNames(terms={"x": terms}), "x", reader.read_rows(rows), "d")
    except UsageError as error:
        return str(error)


@pytest.mark.parametrize(("names", "terms"), [("ab", TERMS[:2]), ("ab", TERMS[:3:2]), ("abcd", TERMS)])
def test_columns_give_the_same_tensor_or_error_as_cells(names, terms):
    random = Random(0)
    reader = RowReader(ModelNames(COLUMNS[: len(names)]))
    requests = [[draw_row(random, names) for _ in range(3)] for _ in range(1000)]
    expected = [read_by_cell(reader, terms, rows) for rows in requests]
    assert [read_by_column(reader, terms, rows) for rows in requests] == expected
    assert {*map(type, expected)} == {bytes, str}


def test_a_single_record_gives_the_same_tensor_or_error_as_its_cells():
    random = Random(0)
    names = ModelNames(COLUMNS[:2], terms={"x": TERMS[:2]})
    reader = RowReader(names)
    for _ in range(1000):
        row = draw_row(random, "ab")
        try:
            found = pack_numbers(names, "x", reader.read_single(row), "d")
        except UsageError as error:
            found = f"row 1: {error}"
        assert found == read_by_cell(reader, TERMS[:2], [row])


@pytest.mark.parametrize("second", ["yes", 'a, "b"', "100%b"])
def test_answers_are_written_with_any_name_of_a_class(second):
    answers = named_answers(Prediction(0, ("no", second)), [0.5, 2 / 3], 2)
    assert orjson.loads(write_answers(answers, 2)) == [
        {"class": "no", "probabilities": {"no": 0.5, second: 0.5}},
        {"class": second, "probabilities": {"no": 0.3333333, second: 0.6666667}},
    ]


@pytest.mark.parametrize(("code", "cell"), [("f", 1e38), ("b", 100)])
def test_a_scaled_cell_that_does_not_fit_the_input_is_refused(code, cell):
    with pytest.raises(UsageError, match="column 'a' does not fit"):
        pack_numbers(ModelNames(terms={"x": (Term("a", 10),)}), "x", {"a": [cell]}, code)


def test_long_integers_are_exact_or_refused():
    reader = RowReader(ModelNames(COLUMNS[2:3]))
    assert reader.read({"c": b"9007199254740993.0"}) == {"c": 2**53 + 1}
    assert reader.read({"c": -(2**63)}) == {"c": -(2**63)}
    with pytest.raises(UsageError, match="expected a whole number"):
        reader.read({"c": orjson.loads(str(-(2**63) - 1))})
