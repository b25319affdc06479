"""Writes clinic.sqlite into the folder given: 442 patients (Efron et al. 2004, from scikit-learn) in two tables."""

import sqlite3
import sys
from contextlib import closing
from pathlib import Path

try:
    from sklearn.datasets import load_diabetes
except ModuleNotFoundError as error:
    sys.exit(f"{error}: run `make install EXTRAS=examples`, and use .venv/bin/python")

found = load_diabetes(scaled=False)
columns = dict(zip(found.feature_names, found.data.T.tolist(), strict=True))
numbers = range(len(found.target))
with closing(sqlite3.connect(Path(sys.argv[1]) / "clinic.sqlite")) as database, database:
    database.execute("create table patients (id integer primary key, age real, sex integer)")
    database.execute(
        "create table visits (patient integer, bmi real, pressure real, cholesterol real, sugar real, progression real)"
    )
    patients = zip(numbers, columns["age"], columns["sex"], strict=True)
    database.executemany("insert into patients values (?, ?, ?)", patients)
    measured = (columns[name] for name in ("bmi", "bp", "s1", "s6"))
    visits = zip(numbers, *measured, found.target.tolist(), strict=True)
    database.executemany("insert into visits values (?, ?, ?, ?, ?, ?)", visits)
