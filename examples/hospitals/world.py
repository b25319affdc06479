"""Simulates three hospitals and their record systems on this machine. The records are real; see README.md."""

import sqlite3
import sys
from contextlib import closing
from pathlib import Path

import pandas as pd

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent))

from local_fleet import Fleet  # noqa: E402 - found through the line above

COUNTRIES = {"kiel": "DE", "ulm": "DE", "lyon": "FR"}
HOSPITAL_OF_STUDY_SITE = {1: "kiel", 2: "kiel", 3: "ulm", 4: "ulm", 5: "lyon", 6: "lyon"}
DATABASE = "/srv/clinic/records.sqlite"


def records():
    """Return the rows that the hospitals have, and those of patients who come later. The index is the hospital."""
    rows = pd.read_csv(HERE / "rand_hie.csv.gz")
    rows.index = rows.pop("site").map(HOSPITAL_OF_STUDY_SITE).rename("hospital")
    is_new = rows.groupby("patient").ngroup() % 5 == 0
    return rows[~is_new], rows[is_new]


def made_up_rows(count=300):
    """Return rows in the hospitals' format, with each column drawn on its own."""
    rows, _ = records()
    return pd.DataFrame({name: rows[name].sample(count, random_state=seed).array for seed, name in enumerate(rows)})


def write_records(file, hospital):
    rows, _ = records()
    with closing(sqlite3.connect(file)) as database:
        rows.loc[hospital].to_sql("patient_years", database, index=False)


def start_hospitals():
    fleet = Fleet()
    for name, country in COUNTRIES.items():
        write_records(fleet.site(name).path(DATABASE), name)
        fleet.add(name, (HERE / "hospital.toml").read_text(), jurisdiction=country)
    return fleet


def delete_from_records(site, patient):
    """Do what a hospital's staff do in their own record system."""
    with closing(sqlite3.connect(site.path(DATABASE))) as database, database:
        database.execute("delete from patient_years where patient = ?", [str(patient)])
