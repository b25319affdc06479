"""Which differences between the columns of two sites keep an update from counting."""

import pytest

from agent.logic.bundles.column_kinds import COLOUR, DATES, EMPTY, GREY, NUMBERS, TEXT
from agent.logic.training.column_differences import cause_of_failure, difference
from agent.wire.data_report import ColumnInfo

KINDS = {"": NUMBERS, "date": DATES, "text": TEXT, "empty": EMPTY, "grey": GREY, "rgb": COLOUR}


def columns(text: str) -> list[ColumnInfo]:
    """``!age`` is asked for by name, ``day:date`` has dates."""
    parts = (word.partition(":") for word in text.split())
    return [ColumnInfo(name.lstrip("!"), KINDS[kind], "", name[0] == "!") for name, _, kind in parts]


@pytest.mark.parametrize(
    ("own", "usual", "is_harmful", "text"),
    [
        ("bmi years", "age bmi", True, "reads column 'years' where other sites read column 'age'"),
        ("alter bmi", "age bmi", True, "'alter' where other sites read column 'age'"),
        ("!bmi !years", "!age !bmi", True, "'years' where"),
        ("!bmi !age", "!age !bmi", True, "reads column 'bmi' before 'age'"),
        (
            "!day",
            "!day:date",
            True,
            (
                "numbers in column 'day' where other sites have dates; correct the data, "
                'or set types = { day = "excel_date" }'
            ),
        ),
        ("!code", "!code:text", True, 'types = { code = "text" }'),
        ("!code:empty", "!code:text", True, "has empty cells"),
        ("a day ward", "a day:date", True, "numbers in column 'day'"),
        ("bmi note:text years", "age bmi", True, "reads column 'years' where"),
        ("!years !bmi", "!age !bmi", False, "'years' where other sites read column 'age'"),
        ("age bmi ward", "age bmi", False, "reads column 'ward', which other sites do not"),
        ("!age", "!age !bmi", False, "does not read column 'bmi'"),
        ("age patient:text", "age name:text", False, "'patient' where"),
        ("day:empty", "day:date", False, "has empty cells"),
        ("!image:grey", "!image:rgb", False, "has grey images in column 'image' where other sites have colour images"),
    ],
)
def test_a_difference_is_named(own: str, usual: str, text: str, *, is_harmful: bool) -> None:
    found = difference(columns(own), columns(usual))
    assert text in found.text
    assert found.is_harmful == is_harmful
    assert difference(columns(usual), columns(own)).is_harmful == is_harmful
    assert difference(columns(own), columns(own)) is None


def test_code_that_stopped_early_is_not_said_to_lack_the_other_columns() -> None:
    usual = columns("!age !bmi x y")
    assert cause_of_failure(columns("!age"), usual) == cause_of_failure([], usual) == ""
    assert "has text in column 'age'" in cause_of_failure(columns("!age:text"), usual)
    assert "does not read column 'y'" in cause_of_failure(columns("!age !bmi x"), usual)
