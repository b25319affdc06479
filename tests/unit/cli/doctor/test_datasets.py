from contextlib import closing
from pathlib import Path

import pytest

from agent.cli.doctor.datasets import dataset_finding
from agent.cli.doctor.findings import Finding, guarded
from agent.config.sections.datasets import DatasetSection
from agent.features.learning.drivers.sample_store import SampleStore

pytestmark = pytest.mark.process


@pytest.fixture
def look(tmp_path: Path):
    def found(content: str, **settings: object) -> Finding:
        path = tmp_path / "visits.csv"
        path.write_text(content)
        bound = DatasetSection(path=path, **settings)
        return guarded("dataset visits", lambda: dataset_finding("visits", bound, tmp_path / "samples"))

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


def look_at_cases(folder, text, **settings) -> Finding:
    (cases := folder / "cases.csv").write_text(text)
    bound = DatasetSection(path=folder / "visits" / "labelled", collect="risk", required_cases=cases, **settings)
    return dataset_finding("visits", bound, folder)


@pytest.mark.parametrize(
    ("text", "evidence"),
    [
        ("", "cases.csv"),
        ("age,label\n", "cases.csv"),
        ("age,outcome\n70,ill\n", "cases.csv has no column label"),
        ("age,label\n70,ill\n20,wel\n", "cases.csv line 3: unknown class 'wel'"),
    ],
)
def test_required_cases_that_the_site_cannot_use_are_a_problem(tmp_path, text, evidence) -> None:
    found = look_at_cases(tmp_path, text, classes=("well", "ill"))
    assert (found.ok, evidence in found.evidence, bool(found.mend)) == (False, True, True)


def test_required_cases_are_read_with_what_the_site_knows_about_the_model(tmp_path) -> None:
    assert look_at_cases(tmp_path, "age,label\n70,ill\n").ok
    assert look_at_cases(tmp_path, "age,outcome\n70,ill\n", label_column="outcome").ok
    with closing(SampleStore(tmp_path / "visits")) as store:
        store.set_fact("model", {"target": "outcome", "classes": ["well", "ill"]})
        assert look_at_cases(tmp_path, "age,outcome\n70,ill\n").ok
        assert "unknown class" in look_at_cases(tmp_path, "age,outcome\n70,sick\n").evidence
        store.set_fact("model", {"task": "value"})
        assert "give rows a class" in look_at_cases(tmp_path, "age,label\n70,1.5\n").evidence
