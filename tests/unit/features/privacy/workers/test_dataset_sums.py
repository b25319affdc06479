"""The statistics of several sites' files, against numpy on the pooled rows."""

import json
import sqlite3
from collections import Counter
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from agent.features.privacy.logic.data_statistics.disclosure import describe
from agent.features.privacy.logic.data_statistics.request import StatisticsRequest, parse_request
from agent.features.privacy.logic.data_statistics.sums import Totals
from agent.features.privacy.logic.data_statistics.worker_messages import FROM_SUMS
from agent.features.privacy.workers import dataset_sums
from agent.features.privacy.workers.dataset_sums import Unsuitable, sums_of
from agent.logic.training.trainer_messages import LocalData
from tests.table_files import write_csv

ROWS = 2000


def sent(path: Path, allowed=("*",), **asked) -> bytes:
    request = parse_request(json.dumps({"dataset": "d", **asked}))
    return FROM_SUMS.pack(sums_of(LocalData(str(path)), allowed, request))


def described(*paths: Path, allowed=("*",), **asked) -> dict:
    totals = Totals(parse_request(json.dumps({"dataset": "d", **asked})))
    for path in paths:
        totals.add(FROM_SUMS.unpack(sent(path, allowed, **asked)))
    return describe(totals)["columns"]


def written(folder: Path, name: str = "a", /, **columns) -> Path:
    return write_csv(folder / f"{name}.csv", columns)


@pytest.fixture(scope="module")
def pooled() -> dict:
    rng = np.random.default_rng(0)
    return {
        "age": np.sort(rng.integers(18, 95, ROWS)),  # each site has other ages
        "fever": np.where(rng.random(ROWS) < 0.1, np.nan, rng.normal(37, 0.6, ROWS).round(1)),
        "income": rng.lognormal(10, 1.5, ROWS).round(2),
        "change": rng.normal(0, 3e-5, ROWS),
        "born": rng.integers(1930, 2006, ROWS),
        "smokes": rng.integers(0, 2, ROWS),
        "seen": np.datetime64("2021-03-07") + rng.integers(0, 900, ROWS).astype("timedelta64[D]"),
        "ward": rng.choice(["north", "south", "east", None], ROWS),
    }


@pytest.fixture(scope="module")
def files(pooled: dict, tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    paths = [tmp_path_factory.mktemp("sites") / name for name in ("a.csv", "b.csv", "c.jsonl")]
    write_csv(paths[0], {name: column[:1200] for name, column in pooled.items()})
    middle = {name.upper(): column[1200:1988] for name, column in pooled.items()}
    write_csv(paths[1], middle, is_german=True)
    rows = zip(*(column[1988:].tolist() for column in pooled.values()), strict=True)
    lines = (json.dumps(dict(zip(pooled, row, strict=True)), default=str) for row in rows)
    paths[2].write_text("\n".join(lines).replace("NaN", "null"))
    return paths


@pytest.fixture(scope="module")
def columns(files: list[Path]) -> dict:
    return described(*files, classes={"Ward": ["north", "south"]})


@pytest.mark.parametrize("name", ["age", "fever", "income", "change", "born", "smokes", "seen"])
def test_numbers_and_dates_are_those_of_the_pooled_rows(pooled, columns, name: str) -> None:
    found, values = columns[name], pooled[name].astype(float)
    values = values[~np.isnan(values)]
    assert (found["count"], found["missing"]) == (len(values), ROWS - len(values))
    assert found["mean"] == pytest.approx(values.mean(), rel=1e-6, abs=0)
    assert found["deviation"] == pytest.approx(values.std(ddof=1), rel=1e-6, abs=0)
    error = {"income": 0.01, "change": 0.01, "seen": 31 / 18_000}.get(name, 0)
    for share, quantile in found["quantiles"].items():
        true = np.quantile(values, float(share), method="inverted_cdf")
        assert 0 <= true - quantile <= error * abs(true), share
    bars = found["histogram"]
    counts, _ = np.histogram(values, [-np.inf, *(bar["from"] for bar in bars[1:]), np.inf])
    shown = [(bar["rows"], true) for bar, true in zip(bars, counts, strict=True) if bar["rows"]]
    assert all(rows == true for rows, true in shown)
    assert sum(rows for rows, _ in shown) > 0.95 * len(values)
    assert len(bars) == 2 if name == "smokes" else len(bars) >= 10


def test_listed_classes_are_counted(pooled, columns) -> None:
    true, ward = Counter(pooled["ward"]), columns["ward"]
    assert ward["classes"] == {"north": true["north"], "south": true["south"]}
    assert (ward["others"], ward["missing"]) == (true["east"], true[None])


def test_the_order_of_the_sites_changes_no_bit(files, columns) -> None:
    assert described(*files[::-1], classes={"Ward": ["north", "south"]}) == columns


def test_a_small_deviation_beside_a_large_mean_is_kept_and_none_is_zero(tmp_path: Path) -> None:
    times = 1.7e15 + np.arange(100)
    parts = [written(tmp_path, f"{len(part)}", at=part, same=0.1) for part in np.split(times, [37])]
    found = described(*parts, types={"at": "int64", "same": "float64"})
    assert found["at"]["deviation"] == pytest.approx(np.arange(100).std(ddof=1))
    assert (found["same"]["mean"], found["same"]["deviation"]) == (0.1, 0)


def test_only_allowed_columns_leave_and_no_cell_does(tmp_path: Path) -> None:
    path = written(tmp_path, age=range(40), hiv=[0, 1] * 20, name=["Anna Secret"] * 40, dose=[*range(39), "Secret"])
    asked = {"allowed": ("Age", "name", "dose"), "classes": {"hiv": ["0", "1"]}}
    assert b"hiv" not in (message := sent(path, **asked))
    assert b"secret" not in message.lower()
    kinds = {name: column["kind"] for name, column in described(path, **asked).items()}
    assert kinds == {"age": "numbers", "name": "text", "dose": "unclear"}
    assert [*described(path, columns=["AGE", "hiv"], **asked)] == ["age"]


@pytest.mark.parametrize("second", ["flu,flu", "2024-01-13,2024-02-14", "NA,61"])
def test_a_first_row_that_was_taken_for_the_names_stays_at_the_site(tmp_path: Path, second: str) -> None:
    first, other = second.split(",")
    (path := tmp_path / "a.csv").write_text(f"Anna,{first}\n" + f"Bert,{other}\n" * 20)
    assert [*described(path)] == ["number 1", "number 2"]
    assert [*described(path, allowed=("anna",))] == ["anna"]


def test_a_site_with_few_rows_contributes_nothing(tmp_path: Path) -> None:
    with pytest.raises(Unsuitable, match="fewer than 10 rows"):
        sent(written(tmp_path, age=range(9)))


def test_a_column_of_another_kind_is_left_out_and_an_empty_one_is_missing(tmp_path: Path) -> None:
    ages = {"a": range(40), "b": ["old"] * 20, "c": [None] * 50}
    sites = [written(tmp_path, name, age=age, bmi=25) for name, age in ages.items()]
    age = described(*sites)["age"]
    assert (age["sites"], age["rows"], age["missing"], age["mean"]) == (2, 90, 50, 19.5)
    assert age["other_kinds"] == {"text": 1}


def test_a_column_without_its_histogram_still_hides_a_mean_that_betrays_rows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dataset_sums, "HISTOGRAMS_MAX", 1)
    found = described(written(tmp_path, a=range(100), b=range(100), rare=[1] * 3 + [0] * 97))
    assert found["a"]["histogram"]
    assert (found["b"]["mean"], found["b"]["median"], found["b"]["histogram"]) == (49.5, None, [])
    assert found["rare"]["mean"] is None


def test_the_subfolders_of_images_are_counted_only_if_they_are_listed(tmp_path: Path) -> None:
    for label, count in {"cat": 12, "dog": 15, "secret": 11}.items():
        (tmp_path / label).mkdir()
        for number in range(count):
            Image.new("L", (4, 4)).save(tmp_path / label / f"{number}.png")
    assert b"secret" not in sent(tmp_path)
    found = described(tmp_path, classes={"label": ["cat", "dog"]})
    assert (found["label"]["classes"], found["label"]["others"]) == ({"cat": 12, "dog": 15}, 11)
    assert (found["image"]["kind"], found["image"]["count"]) == ("grey images", 38)


def test_the_labels_of_idx_files_are_counted(tmp_path: Path) -> None:
    arrays = {"images-idx3": np.full((60, 4, 4), 9), "labels-idx1": np.arange(60) % 3}
    for name, array in arrays.items():
        head = bytes([0, 0, 8, array.ndim]) + np.array(array.shape, ">u4").tobytes()
        (tmp_path / f"train-{name}-ubyte").write_bytes(head + array.astype("u1").tobytes())
    assert [bar["rows"] for bar in described(tmp_path)["label"]["histogram"]] == [20, 20, 20]
    label = described(tmp_path, classes={"label": ["2", "7"]})["label"]
    assert (label["classes"], label["others"]) == ({"2": 20, "7": None}, 40)


def test_a_folder_with_boxes_is_counted_without_the_names_of_its_classes(tmp_path: Path) -> None:
    (tmp_path / "classes.txt").write_text("secret\n")
    for number in range(12):
        Image.new("L", (4, 4)).save(tmp_path / f"{number}.png")
        (tmp_path / f"{number}.txt").write_text("0 0.5 0.5 0.5 0.5\n")
    assert b"secret" not in sent(tmp_path)
    found = {name: column["count"] for name, column in described(tmp_path).items()}
    assert found == {"boxes": 12, "image": 12, "labels": 12}


@pytest.mark.parametrize("cell", ["", "7", "about 5", "1,234", "2024-01-01"])
def test_with_noise_no_cell_decides_a_kind_or_how_others_are_read(cell: str, tmp_path: Path) -> None:
    lines = [f"1;{cell};{cell};{cell};{cell}", *["2;;27,5;2024-03-01;3"] * 20]
    (path := tmp_path / "t.csv").write_text("\n".join(["id;rare;bmi;seen;free", *lines]))
    request = StatisticsRequest(
        "d",
        ("rare", "BMI", "seen", "free"),
        types={"seen": "date"},
        epsilon=1.0,
        ranges={"rare": [0, 9], "BMI": [0, 50], "seen": [0, 30_000]},
    )
    found = sums_of(LocalData(str(path)), ["*"], request).columns
    assert [(column.name, column.kind, column.missing) for column in found] == [
        ("bmi", "numbers", cell != "7"),
        ("free", "text", not cell),
        ("rare", "numbers", 20 + (cell != "7")),
        ("seen", "dates", cell != "2024-01-01"),
    ]


def test_with_noise_numbers_and_dates_of_a_database_keep_their_values(tmp_path: Path) -> None:
    with closing(sqlite3.connect(path := tmp_path / "t.sqlite")) as database, database:
        database.execute("create table t (bmi real, seen text, serial integer)")
        database.executemany("insert into t values (?, ?, ?)", [(27.5, "1970-01-11", 25_579)] * 20)
    types, names = {"seen": "date", "serial": "excel_date"}, ("bmi", "seen", "serial")
    exact = StatisticsRequest("d", names, types=types)
    noisy = replace(exact, epsilon=1.0, ranges={name: [0, 50] for name in names})
    assert sums_of(LocalData(str(path)), ["*"], noisy) == sums_of(LocalData(str(path)), ["*"], exact)
