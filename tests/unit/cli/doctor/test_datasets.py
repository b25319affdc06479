from pathlib import Path

import pytest

from agent.cli.doctor.datasets import dataset_finding
from agent.cli.doctor.findings import Finding, guarded
from agent.config.sections.datasets import DatasetPart

pytestmark = pytest.mark.process


@pytest.fixture
def look(tmp_path: Path):
    def found(content: str, **settings: object) -> Finding:
        path = tmp_path / "visits.csv"
        path.write_text(content)
        bound = DatasetPart(path=path, **settings)
        return guarded("dataset visits", lambda: dataset_finding("visits", bound))

    return found


def test_data_for_own_code_are_read(look) -> None:
    found = look("age;visited\n" + "34;01/02/2024\n" * 3, code="approved")
    assert found.ok
    assert found.evidence.endswith("visits.csv, delimited text: 3 rows with age, visited")
    assert "'01/02/2024' has two meanings" in found.mend


@pytest.mark.usefixtures("forks")
def test_what_no_job_could_read_is_a_problem(look) -> None:
    found = look("PK\3\4", code="approved")
    assert (found.ok, "workbook" in found.evidence, "CSV UTF-8" in found.mend) == (False, True, True)
    found = look("age\n34\n", code="signers")
    assert (found.ok, "fewer than 2 rows" in found.evidence) == (False, True)
    found = look("age\n34\n35\n")
    assert (found.ok, "it is delimited text" in found.evidence) == (False, True)
    assert "set `code`" in found.mend


@pytest.mark.usefixtures("forks")
def test_a_table_for_statistics_only_is_read(look) -> None:
    assert "3 rows with age" in look("age\n34\n35\n36\n", statistics=("*",)).evidence


def test_required_cases_that_are_not_there_are_a_problem_before_any_candidate_comes(look, tmp_path) -> None:
    found = look("age\n34\n35\n36\n", code="approved", required_cases=tmp_path / "cases.csv")
    assert (found.ok, "cases.csv is not a file" in found.evidence, "required_cases" in found.mend) == (
        False,
        True,
        True,
    )
