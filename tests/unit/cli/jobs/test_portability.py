from pathlib import Path

import pytest

from agent.cli.jobs.portability import column_problems, read_columns, time_series_hint, unnamed_packages
from agent.logic.bundles.code_bundle import Classes, CodeBundle, SourceFile
from agent.logic.training.trainer_messages import LocalData

pytestmark = [pytest.mark.process, pytest.mark.usefixtures("forks")]

SOURCE = b"""
import json, torch, own_layers
from sklearn.metrics import roc_auc_score

def load(table):
    return table["size"], table["Outcome"], table["Ward"]
"""


def bundle(**more: object) -> CodeBundle:
    files = SourceFile("main.py", SOURCE), SourceFile("own_layers.py", b"import numpy")
    return CodeBundle("main.py", files, **more)


def test_only_packages_that_a_site_may_lack_are_named() -> None:
    (problem,) = unnamed_packages(bundle(needs=("rich",)))
    assert 'needs = ["rich", "scikit-learn==' in problem
    assert [*unnamed_packages(bundle(needs=("Scikit_Learn>=1",)))] == []


async def test_classes_that_the_job_does_not_declare(tmp_path: Path) -> None:
    rows = (
        (
            f"{n},{'ill' if n % 3 else 'well' if n else 'n/a'},name "
            f"{n},{'a' if n % 2 else 'b'},{'east' if n % 2 else 'west'}"
        )
        for n in range(90)
    )
    path = tmp_path / "sample.csv"
    path.write_text("\n".join(["size,outcome,name,unused,ward", *rows]))
    sample = LocalData(str(path))
    declared = (Classes("WARD", ("east", "west")),)
    (problem,) = column_problems(await read_columns(sample), bundle(classes=declared))
    assert problem.endswith('extend classes = { WARD = ["east", "west"], outcome = ["", "ill", "well"] }')


async def test_names_that_match_no_column_as_they_are_written(tmp_path: Path) -> None:
    path = tmp_path / "wines.csv"
    path.write_text("Acid,Grape\n" + "".join(f"{n},x{n}\n" for n in range(9)))
    source = b"def load(table):\n    return [table[n] for n in table if n not in {'Grape', 'id'}]\n"
    job = CodeBundle("main.py", (SourceFile("main.py", source),), classes=(Classes("Grapes", ("a", "b")),))
    misspelt, in_a_set = column_problems(await read_columns(LocalData(str(path))), job)
    assert "'Grapes', which is not a column of the data; the columns are: acid, grape" in misspelt
    assert in_a_set.startswith("main.py:2: the set does not match the column 'Grape'")


async def test_code_for_a_time_series_is_told_how_to_keep_its_rows_together(tmp_path: Path) -> None:
    path = tmp_path / "load.csv"
    rows = (f"2024-01-{day:02},{day * 7 % 5}" for day in range(1, 30))
    path.write_text("\n".join(["day,load", *rows]))
    told = await read_columns(LocalData(str(path)))
    source = SourceFile("main.py", b"layer = nn.LSTM(1, 8)")
    assert 'time_column = "day"' in time_series_hint(told, CodeBundle("main.py", (source,)))
    assert time_series_hint(told, CodeBundle("main.py", (source,), time_column="day")) == ""
    assert time_series_hint(told, bundle()) == "", "each row is a sample"
