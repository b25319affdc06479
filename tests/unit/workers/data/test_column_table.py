"""The table as the author of a job's code uses it."""

import numpy as np
import pytest
import torch

from agent.workers.data.column_table import ColumnTable


def table() -> ColumnTable:
    return ColumnTable({"Rebsorte": ["a", "b"], "Alkohol": torch.zeros(2), "STRASSE": torch.ones(2)}, 2)


def test_names_compare_without_regard_to_letter_case() -> None:
    assert [name for name in table() if name != "Rebsorte"] == ["alkohol", "strasse"]
    assert [name for name in table() if name not in ("Rebsorte", "Straße")] == ["alkohol"]
    assert [name for name, _ in table().items() if name == "REBSORTE"] == ["rebsorte"]
    assert dict.fromkeys(table(), 1)["alkohol"] == 1


def test_a_missing_column_is_an_error_that_lists_those_there_are() -> None:
    with pytest.raises(KeyError, match="'Sorte'") as raised:
        table()["Sorte"]
    assert raised.value.__notes__ == ["the columns are: alkohol, rebsorte, strasse"]


def test_the_table_is_not_taken_for_the_list_of_its_names() -> None:
    """``pd.DataFrame`` converts a mapping that is no dict in this way."""
    with pytest.raises(TypeError, match=r"write pd.DataFrame\(dict\(table\)\)"):
        np.asarray(table())
