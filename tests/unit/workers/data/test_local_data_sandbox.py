"""The reader in the trainer's sandbox; each case has its own process, as confinement cannot be undone."""

import json
import os
import sqlite3
import subprocess
import sys
import textwrap
from contextlib import closing
from pathlib import Path

import numpy as np
import openpyxl
import pytest
from arro3.core import Array, DataType, Table
from arro3.io import write_parquet
from PIL import Image

pytestmark = pytest.mark.process

REPOSITORY = Path(__file__).parents[4]
READ_CONFINED = textwrap.dedent(
    """
    import json, os, sys
    from pathlib import Path
    import psutil
    from agent.drivers.datasets.data_format_detection import paths_read
    from agent.logic.training.trainer_messages import LocalData
    from agent.workers.data.local_data import read_local_data
    from agent.workers.sandbox.sandbox import confine
    work, *files = map(Path, sys.argv[1:])
    for file in files:
        if os.fork():
            os.wait()
            continue
        os.environ["TMPDIR"] = str(work)
        loaded = psutil.Process().memory_info().data  # it depends on the build of PyTorch
        confine(read=paths_read(file), write=[work], memory_bytes=loaded + (80 << 20))
        try:
            tables = read_local_data(LocalData(str(file)), {"label": ["cat", "dog"]})
            told = [sum(table.count for table in tables), sorted(tables[0])]
        except Exception as error:
            told = [type(error).__name__, str(error)]
        print(json.dumps([file.name, *told]), flush=True)
        os._exit(0)
"""
)


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory) -> dict[str, list[object]]:
    """What a confined process reads from a file of each format."""
    folder = tmp_path_factory.mktemp("data")
    (folder / "work").mkdir()
    for label in ("cat", "dog"):
        (folder / "images" / label).mkdir(parents=True)
        for at in range(5):
            pixels = np.full((4, 6, 3), at, np.uint8)
            Image.fromarray(pixels).save(folder / "images" / label / f"{at}.png")
    (folder / "images" / "dog").rename(folder / "dogs")
    (folder / "images" / "dog").symlink_to(folder / "dogs")
    (folder / "data.csv").write_text("age,bmi\n" + "34,22.5\n" * 10)
    (folder / "data.json").write_text('{"age": 34, "bmi": 22.5}\n' * 10)
    columns = [Array([34] * 10, DataType.int64()), Array([22.5] * 10, DataType.float64())]
    write_parquet(Table.from_arrays(columns, names=["age", "bmi"]), folder / "data.parquet")
    workbook = openpyxl.Workbook()
    for row in [("age", "bmi"), *[(34, 22.5)] * 10]:
        workbook.active.append(row)
    workbook.save(folder / "data.xlsx")
    open_database = sqlite3.connect(folder / "open.sqlite")
    for database in (open_database, sqlite3.connect(folder / "closed.sqlite")):
        database.execute("pragma journal_mode = wal")
        database.execute("create table visits (age, bmi)")
        database.executemany("insert into visits values (?, ?)", [(34, 22.5)] * 10)
        database.commit()
    database.close()
    (folder / "large.csv").write_text("a,b\n" + f"1.5,{'x' * 5000}\n" * 20_000)
    names = [
        "images",
        "data.csv",
        "data.json",
        "data.parquet",
        "data.xlsx",
        "open.sqlite",
        "closed.sqlite",
        "large.csv",
    ]
    with closing(open_database):
        done = subprocess.run(
            [sys.executable, "-c", READ_CONFINED, folder / "work", *(folder / name for name in names)],
            env={**os.environ, "PYTHONPATH": str(REPOSITORY), "OMP_NUM_THREADS": "1"},
            capture_output=True,
            text=True,
            timeout=200,
            check=True,
        )
    assert done.stderr == ""
    return {name: told for name, *told in map(json.loads, done.stdout.splitlines())}


@pytest.mark.parametrize("name", ["data.csv", "data.json", "data.parquet", "data.xlsx", "open.sqlite", "closed.sqlite"])
def test_tables_are_read_in_the_sandbox(name: str, outcomes) -> None:
    assert outcomes[name] == [10, ["age", "bmi"]]


def test_images_are_read_in_the_sandbox_also_behind_a_link(outcomes) -> None:
    assert outcomes["images"] == [10, ["image", "label"]]


def test_data_larger_than_memory_are_refused(outcomes) -> None:
    kind, text = outcomes["large.csv"]
    assert kind == "DatasetTooLarge"
    assert "does not fit into the memory" in text
