"""The tests fork their sites' workers while other threads use SQLite."""

import subprocess
import sys
from pathlib import Path

import pytest

# In a process of its own, since a deadlock would stop the one that runs the tests.
FORKS = """
import os, signal, sqlite3, sys, threading
from tests.process import sqlite_fork

def query():
    database = sqlite3.connect(":memory:")
    while True:
        database.execute(sys.argv[1], [500 * "x"]).fetchall()

threading.Thread(target=query, daemon=True).start()
for _ in range(30):
    if (pid := sqlite_fork.fork()) == 0:
        signal.alarm(20)
        sqlite3.connect(":memory:").execute("select randomblob(4)").fetchall()
        os._exit(0)
    if os.waitpid(pid, 0)[1] != 0:
        os._exit(1)
os._exit(0)
"""
QUERIES = {
    "holds the interpreter": "select ?",
    "holds SQLite's locks": "with recursive numbers(number) as (select 1 union all select number + 1 from numbers "
    "where number < 2000) select max(hex(randomblob(50)) || ?) from numbers",
}


@pytest.mark.parametrize("thread", QUERIES)
def test_neither_the_parent_nor_the_child_hangs_beside_a_thread_that_queries(thread):
    command = [sys.executable, "-c", FORKS, QUERIES[thread]]
    assert subprocess.run(command, cwd=Path(__file__).parents[2], timeout=60, check=False).returncode == 0
