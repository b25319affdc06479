"""What a query leaves out is in the memory of the process that has read it, unless that is overwritten."""

import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.process

ROWS = 20_000
SEARCH = r"""
import contextlib, sys
from agent.logic.training.trainer_messages import LocalData
from agent.workers.data.local_data import read_local_data
from agent.workers.sandbox.freed_memory_wiping import overwritten

data = LocalData(sys.argv[1], "select name from visits order by note desc")
for how in (overwritten, contextlib.nullcontext):
    with how():
        tables = read_local_data(data, {})
    found = {b"Anna-": set(), b"Rosebud-": set()}
    with open("/proc/self/mem", "rb", buffering=0) as memory, open("/proc/self/maps") as maps:
        for place, rights, *_ in map(str.split, maps):
            start, end = (int(one, 16) for one in place.split("-"))
            if rights.startswith("rw") and end - start < 1 << 30:
                with contextlib.suppress(OSError):  # pages of the kernel
                    memory.seek(start)
                    content = memory.read(end - start)
                    for name, numbers in found.items():
                        numbers |= {one[:5] for one in content.split(name) if one[:5].isdigit()}
                    del content
    print(len(found[b"Anna-"]), len(found[b"Rosebud-"]))
"""
"""Prints how many names and notes are in memory after reading the names, first overwritten, then as it is."""


def test_a_column_that_a_query_leaves_out_is_nowhere_in_memory(tmp_path: Path) -> None:
    path = tmp_path / "clinic.sqlite"
    database = sqlite3.connect(path)
    with database:
        database.execute("create table visits (name text, note text)")
        rows = ((f"Anna-{n:05}", f"Rosebud-{n:05}" + "." * 60) for n in range(ROWS))
        database.executemany("insert into visits values (?, ?)", rows)
    database.close()
    done = subprocess.run(
        [sys.executable, "-c", SEARCH, str(path)],
        env={"PYTHONPATH": str(Path(__file__).parents[4]), "OMP_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
        check=True,
    )
    names, notes, names_as_it_is, notes_as_it_is = map(int, done.stdout.split())
    assert (names, notes) == (ROWS, 0)
    assert names_as_it_is == ROWS
    assert notes_as_it_is > 0, "the search finds them where they are"
