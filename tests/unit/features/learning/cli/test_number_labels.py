"""Which other cells may decide what a number or a date means."""

import pytest

from agent.features.learning.cli.number_labels import make_label_reader
from agent.logic.bundles.column_values import AmbiguousCell, ValueReader
from agent.logic.bundles.notation import Notation
from agent.logic.bundles.text_table import TextTable


def read_label(label, other, separator):
    table = TextTable(["label", "other"], [[label], [other]], [2], separator)
    return make_label_reader(table, "").read_numbers([label])[0]


@pytest.mark.parametrize("separator", [",", "\t"])
def test_a_list_in_another_column_does_not_change_a_label(separator):
    assert read_label("5.125", "1,2", separator) == 5.125


def test_a_version_in_another_column_does_not_make_thousands_of_a_label():
    assert read_label("5,125", "2,1", ";") == 5.125
    with pytest.raises(AmbiguousCell):
        read_label("5,125", "2.1", ";")


def test_the_trained_order_of_day_and_month_holds_only_for_a_file_with_the_same_decimal_mark():
    trained = Notation.COMMA | Notation.DAY_FIRST
    assert ValueReader([["0,5"]], ";", trained=trained).read_times(["9/2/2026"], trained)[0].month == 2
    with pytest.raises(AmbiguousCell):
        ValueReader([["0.5"]], ",", trained=trained).read_times(["9/2/2026"], trained)
