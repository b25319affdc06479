"""Which rows are one person's, and what jobs and statistics make of too few."""

from dataclasses import replace
from itertools import product
from pathlib import Path

import pytest
import torch
from PIL import Image
from torch.utils.data import DataLoader, TensorDataset

from agent.config.sections.datasets import DatasetSection
from agent.features.privacy.logic.data_statistics.disclosure import describe
from agent.features.privacy.logic.data_statistics.request import StatisticsRequest
from agent.features.privacy.logic.data_statistics.sums import Totals
from agent.features.privacy.workers.dataset_sums import Unsuitable, sums_of
from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.training.trainer_messages import AttemptFailed, LocalData
from agent.wire.data_minimum import Minimum
from agent.workers.data.data_use import read_for_job
from agent.workers.data.job_rows import JobRows
from agent.workers.data.local_data import GroupColumnUnsuitable, read_local_data
from agent.workers.data.persons import count_units, require_minimum, rows_by_person
from agent.workers.data.samples import count_samples

PATIENTS = [f"P{number}" for number in range(20)]
BESIDE_SAMPLES = {"minimum": Minimum(person="patient"), "hidden": "patient"}
BY_PERSON = {"group_column": "patient", "is_lenient": True, "is_by_person": True}


def visits(folder, patients, **settings):
    """Only P0 is ill, and has a dose."""
    lines = (f"{row},{key},{'yes,5' if key == 'P0' else 'no,'}\n" for row, key in enumerate(patients))
    (path := folder / "visits.csv").write_text("row,patient,ill,dose\n" + "".join(lines))
    return LocalData(str(path), **settings)


def test_spellings_of_a_key_are_one_person_and_rows_without_a_key_are_left_out(tmp_path):
    data = visits(tmp_path, ["P7", "7", " p7", "", "007", "NULL", "7.0", "16777216", "16777217", "n/a"])
    tables = read_local_data(data, {}, **BY_PERSON)
    found = sorted(table["row"][rows].tolist() for table in tables for rows in rows_by_person(table))
    assert found == [[0, 2], [1, 4, 6], [7], [8]]
    assert sum(table.count for table in tables) == 7
    assert "3 rows that name no person" in tables[0].skipped


def test_the_number_of_a_persons_rows_changes_neither_the_sizes_nor_who_is_held_out(tmp_path):
    readings = [read_local_data(visits(tmp_path, PATIENTS + [key] * 50), {}, **BY_PERSON) for key in PATIENTS]
    assert len({frozenset(held.persons) for _, held in readings}) == 1
    assert {tuple(map(count_units, tables)) for tables in readings} == {(18, 2)}


@pytest.mark.parametrize("is_job", [True, False])
def test_the_persons_of_a_dataset_are_held_out_whole_and_rows_of_nobody_are_kept(tmp_path, is_job):
    path = Path(visits(tmp_path, [*PATIENTS, "p1", ""] * 5).path)
    data = DatasetSection(path=path, holdout=0.3, person="Patient").local_data()
    trained, held = read_for_job(data, CodeBundle("", ()), is_recipe=False) if is_job else read_local_data(data, {})
    assert set(trained.persons) & set(held.persons) <= {""}
    assert trained.count + held.count == 110
    assert abs(held.count - 33) <= 5


def test_persons_do_not_divide_a_time_series_a_single_person_or_rows_with_noise(tmp_path):
    for patients, options in ((PATIENTS, {"time_column": "row"}), (PATIENTS, {"is_lenient": True}), (["P1", ""], {})):
        data = visits(tmp_path, patients * 10)
        held = [read_local_data(source, {}, **options)[1] for source in (data, replace(data, **BESIDE_SAMPLES))]
        assert held[0]["row"].tolist() == held[1]["row"].tolist()


def test_a_new_job_needs_the_column_of_persons_unless_it_is_the_key_of_samples(tmp_path):
    data = visits(tmp_path, PATIENTS, minimum=Minimum(person="customer"))
    with pytest.raises(GroupColumnUnsuitable, match="the dataset's setting person"):
        read_for_job(data, CodeBundle("", ()), is_recipe=False)
    assert read_for_job(replace(data, hidden="customer"), CodeBundle("", ()), is_recipe=False)[0].count == 18


def test_the_pictures_of_a_datasets_person_are_held_out_together(tmp_path):
    for patient, number in product(PATIENTS[:6], range(4)):
        (path := tmp_path / f"{'ab'[number % 2]}/{patient}/{patient}-{number}.png").parent.mkdir(
            parents=True, exist_ok=True
        )
        Image.new("L", (4, 4)).save(path)
    data = LocalData(str(tmp_path), holdout=0.3, minimum=Minimum(person="patient"))
    trained, held = read_local_data(data, {"label": ["a", "b"]})
    assert (len(set(trained.persons)), len(set(held.persons)), held.count) == (4, 2, 8)


def test_a_trial_evaluates_on_all_rows_of_the_persons_that_its_training_holds_out(tmp_path):
    data = visits(tmp_path, PATIENTS * 3, holds_out_persons=True)
    _, held = read_for_job(data, CodeBundle("", (), group_column="patient"), is_recipe=False)
    assert held["patient"] == read_local_data(data, {}, **BY_PERSON)[1]["patient"]
    assert count_units(held) == 6


def test_a_standing_job_counts_a_person_with_many_new_rows_once(tmp_path):
    stored, added = None, []
    for cycle, patients in enumerate((PATIENTS * 2, PATIENTS * 2 + ["P3", "new", ""] * 15), start=1):
        rows = JobRows(data := visits(tmp_path, patients, cycle=cycle), stored)
        trained, held = read_local_data(data, {}, rows=rows, **BY_PERSON)
        rows.count_added_persons([*trained.persons, *held.persons])
        stored, added = rows.packed(), [*added, rows.added]
    assert added == [20, 2]


def test_a_persons_pictures_in_two_classes_stay_together(tmp_path):
    for name in ("a/P1/1", "b/P1/2", "a/P2/3", "b/P3/4", "b/5"):
        (path := tmp_path / f"{name}.png").parent.mkdir(parents=True, exist_ok=True)
        Image.new("L", (4, 4)).save(path)
    tables = read_local_data(LocalData(str(tmp_path)), {"label": ["a", "b"]}, **BY_PERSON | {"group_column": "folder"})
    assert sorted(len(rows) for table in tables for rows in rows_by_person(table)) == [1, 1, 2]


def test_collected_pictures_belong_to_the_person_of_their_request(tmp_path):
    for name in ("own/a/P1/1", "own/b/P2/2", "labelled/a/2", "labelled/b/3", "labelled/b/4"):
        (path := tmp_path / f"{name}.png").parent.mkdir(parents=True, exist_ok=True)
        Image.new("L", (4, 4)).save(path)
    (tmp_path / "labelled/.persons.json").write_text('{"2.png": "P1", "3.png": "P1"}')
    data = LocalData(str(tmp_path / "own"), samples=str(tmp_path / "labelled"))
    trained, held = read_local_data(data, {"label": ["a", "b"]}, **BY_PERSON)
    assert sorted([*trained.persons, *held.persons]) == ["p1", "p1", "p1", "p2"]


@pytest.mark.parametrize("minimum", [Minimum(rows=7), Minimum(persons=3, person="patient")])
def test_exact_metrics_need_the_minimum_among_the_held_out_rows(tmp_path, minimum):
    data, bundle = visits(tmp_path, PATIENTS * 3, minimum=minimum), CodeBundle("", (), group_column="patient")
    with pytest.raises(AttemptFailed, match="is evaluated on 6 rows"):
        read_for_job(data, bundle, is_recipe=False)
    read_for_job(data, bundle, is_recipe=False, is_lenient=True)
    read_for_job(replace(data, holdout=0.15), bundle, is_recipe=False)


def test_rows_that_code_keeps_count_as_those_of_the_fewest_persons(tmp_path):
    table, _ = read_local_data(visits(tmp_path, PATIENTS * 15), {}, **BY_PERSON)
    require_minimum(Minimum(persons=3), table, 31)
    with pytest.raises(AttemptFailed, match="only 2 persons"):
        require_minimum(Minimum(persons=3), table, 30)


def test_samples_are_counted_in_the_usual_forms():
    x = torch.zeros(5, 3)
    forms = [x, (x, x), [x, x], {"x": x, "scale": 2.0}, [*x], DataLoader(TensorDataset(x), 4), ((x, x), x.numpy())]
    assert {*map(count_samples, forms)} == {5}
    assert count_samples(iter(x)) is None


def test_a_person_is_one_row_in_statistics_with_noise(tmp_path):
    request = StatisticsRequest("d", ("ill",), {"ill": ["yes", "no"]}, epsilon=1.0, group_column="patient")
    sums = sums_of(visits(tmp_path, PATIENTS * 3 + ["P0", ""] * 100), ["ill"], request)
    assert (sums.rows, sums.columns[0].classes) == (20, (1, 19))


@pytest.mark.parametrize("settings", [{"minimum": Minimum(persons=10, person="patient")}, BESIDE_SAMPLES])
def test_no_class_or_bar_of_exact_statistics_is_one_persons(tmp_path, settings):
    request = StatisticsRequest("d", classes={"ill": ["yes", "no"]})
    data = visits(tmp_path, PATIENTS * 3 + ["P0", ""] * 100, **settings)
    (totals := Totals(request)).add(sums := sums_of(data, ["ill", "row"], request))
    assert (sums.rows, sums.is_by_person) == (20, True)
    assert describe(totals)["columns"]["ill"]["classes"]["yes"] is None
    assert totals.columns["row", "numbers"].buckets.total() == 20
    assert sums == sums_of(data, ["ill", "row"], request)
    with pytest.raises(Unsuitable, match="fewer than 10 persons"):
        sums_of(visits(tmp_path, ["A", "B"] * 20, **settings), ["*"], request)


def test_original_data_without_the_key_of_the_samples_count_by_rows(tmp_path):
    data = visits(tmp_path, PATIENTS * 3, minimum=Minimum(person="customer"), hidden="customer")
    sums = sums_of(data, ["row"], StatisticsRequest("d"))
    assert (sums.rows, sums.is_by_person) == (60, False)


def test_exact_statistics_need_the_minimum_in_each_column(tmp_path):
    data = visits(tmp_path, PATIENTS * 15, minimum=Minimum(persons=20, person="patient"))
    assert [column.name for column in sums_of(data, ["row", "dose"], StatisticsRequest("d")).columns] == ["row"]
    with pytest.raises(Unsuitable, match="persons_min"):
        sums_of(replace(data, minimum=Minimum(persons=21, person="patient")), ["*"], StatisticsRequest("d"))


def test_a_job_with_noise_needs_the_minimum_among_the_rows_to_train_on(tmp_path):
    data = visits(tmp_path, PATIENTS, minimum=Minimum(rows=19))
    with pytest.raises(AttemptFailed, match="trains on 18 rows"):
        read_for_job(data, CodeBundle("", ()), is_recipe=False, is_lenient=True)
