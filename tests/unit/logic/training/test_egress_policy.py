"""Which names of columns and which texts of errors may leave a site."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from agent.logic.training.egress_policy import GUARDED, PLAIN, EgressPolicy, full_text, withhold
from agent.logic.training.export_verdict import Verdict
from agent.logic.training.trainer_messages import AttemptFailed, LocalData
from agent.wire.catalog_documents import NO_PRIVACY, Job
from agent.wire.training_work import Work
from agent.workers.data.local_data import read_local_data


def columns(folder: Path, first: str, row: str, form: str = "csv", **classes: list[str]) -> tuple:
    """Those of a file with this first line, or of what a converter makes of it."""
    path = folder / f"rows.{form}"
    converted = json.dumps(dict(zip(first.split(","), row.split(","), strict=True)))
    path.write_text("\n".join([first, *[row] * 20] if form == "csv" else [converted] * 20))
    return read_local_data(LocalData(str(path)), classes)[0].infos


@pytest.mark.parametrize("policy", [PLAIN, GUARDED])
@pytest.mark.parametrize("form", ["csv", "jsonl"])
@pytest.mark.parametrize(
    ("first", "row"),
    [
        ("Jane Doe,male,C50.9", "John Roe,male,J45.0"),
        ("Jane Doe,male,1961-03-02", "John Roe,male,1970-01-01"),
        ("Jane Doe,male,2 Mar 1961", "John Roe,male,1 Jan 1970"),
        ("Jane Doe,male,n/a", "John Roe,male,54"),
        ("Jane Doe,male,TRUE", "John Roe,male,FALSE"),
        ("Jane Doe,male,refused,61", "John Roe,male,80.5,54"),
    ],
)
def test_a_first_row_gives_no_name_that_the_code_does_not_have(
    tmp_path: Path, policy, form: str, first: str, row: str
) -> None:
    assert policy.told_names(columns(tmp_path, first, row, form), {"male", "age"}) == {"male"}


def test_under_a_floor_a_first_row_with_words_among_numbers_stays_too(tmp_path: Path) -> None:
    found = columns(tmp_path, "Jane Doe,male,refused", "John Roe,male,54")
    assert GUARDED.told_names(found, {"age"}) == set()
    assert "jane doe" not in GUARDED.told_names(found, {"male"}, are_all_allowed=True)


def test_under_a_floor_a_class_that_guesses_a_cell_gives_no_other_cell(tmp_path: Path) -> None:
    found = columns(tmp_path, "Jane Doe,male,1961-03-02", "John Roe,male,1970-01-01", male=["*"])
    assert GUARDED.told_names(found, set()) == {"male"}


def test_a_header_gives_all_names_and_under_a_floor_those_that_are_no_cells(tmp_path: Path) -> None:
    found = columns(tmp_path, "note,age,born,2019,ill", "fine,54,1970-01-01,3,1")
    assert PLAIN.told_names(found, {"ill"}) == {"note", "age", "born", "2019", "ill"}
    assert GUARDED.told_names(found, {"ill"}) == {"age", "born", "ill"}


def test_columns_that_are_only_numbered_keep_their_numbers(tmp_path: Path) -> None:
    assert GUARDED.told_names(columns(tmp_path, "0,1,2", "5,6,7"), set()) == {"0", "1", "2"}


def test_a_withheld_error_has_its_cells_only_in_the_full_text() -> None:
    error = AttemptFailed("line 7 has 'Jane'", why="or 'John'", mend="correct it", summary="a cell is wrong")
    for _ in range(2):
        withhold(error)
        assert str(error).startswith("a cell is wrong; correct it; ")
        assert "J" not in f"{error}{error!r}{error.what}{error.why}"
        assert full_text(error) == "line 7 has 'Jane'; or 'John'; correct it"


def test_the_verdict_on_an_export_has_no_metric_under_secure_sums() -> None:
    verdict = Verdict("accuracy 0.5 instead of 0.875")
    assert GUARDED.told_verdict(verdict) == verdict
    assert "0." not in EgressPolicy(has_secure_sum=True).told_verdict(verdict).difference != ""


@pytest.mark.parametrize(
    ("keys", "has_floor", "is_told"),
    [
        ({}, False, True),
        ({"update_bits": 8}, False, True),
        ({}, True, False),
        ({"privacy": replace(NO_PRIVACY, secure_sum=True)}, False, False),
        ({"privacy": replace(NO_PRIVACY, epsilon=1.0)}, False, False),
    ],
)
def test_work_leaves_only_where_nothing_protects_the_rows(keys, has_floor, is_told) -> None:
    job, work = Job("a-00000001", "", "rows", (), 1, 1, 8, 0.1, 0, 1, 60.0, "", (), **keys), Work(8, "samples", 1, 1.0)
    assert EgressPolicy.of(job, LocalData("rows.csv", has_floor=has_floor)).told_work(work) == (
        work if is_told else None
    )
