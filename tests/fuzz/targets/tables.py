"""CSV, JSON, SQLite and Excel. The first byte's bits choose the job's options. A sheet gets its workbook here."""

import io
import json
import sqlite3
import zipfile
from contextlib import closing
from datetime import date
from functools import cache

import openpyxl

from agent.foundation.errors import ConfigError
from agent.logic.training.trainer_messages import LocalData
from agent.workers.data.local_data import read_local_data
from tests.fuzz.mutations import mutate_in_place, mutate_text
from tests.fuzz.samples import zipped

REFUSALS = (ConfigError,)
SHEET = "xl/worksheets/sheet1.xml"
ROWS = [{"at": date(2024, 1, 13 + n), "id": n, "label": "ab"[n % 2], "size": n + 0.5, "ok": n > 1} for n in range(4)]
LINES = (
    "2024-01-1{n}T10:00:00+01:00,{n},a,1.5,true",
    '1/2{n}/2024 3:04 PM,00{n},b,"1,234.5",NA',
    "2{n}.01.2024;{n};a;1.234,5;12 %",
    "2{n} Jan 2024\t{n}\tb\t$5\t10:30",
)


@cache
def workbook():
    book, content = openpyxl.Workbook(), io.BytesIO()
    for row in (ROWS[0], *map(dict.values, ROWS)):
        book.active.append(list(row))
    book.save(content)
    with zipfile.ZipFile(content) as archive:
        return {name: archive.read(name) for name in archive.namelist() if "theme" not in name}


def database():
    with closing(sqlite3.connect(":memory:")) as made:
        made.executescript(f"pragma page_size = 512; create table visits ({', '.join(ROWS[0])})")
        rows = [row | {"at": str(row["at"]), "ok": b"\xff"} for row in ROWS]
        made.executemany("insert into visits values (:at, :id, :label, :size, :ok)", rows)
        made.commit()
        return made.serialize()


def mutate(data, random):
    return (mutate_in_place if data.startswith(b"SQLite", 1) else mutate_text)(data, random)


def seeds():
    texts = [json.dumps(ROWS, default=str), "\n".join(json.dumps(row | {"x": [1]}, default=str) for row in ROWS)]
    for line, mark in zip(LINES, ",,;\t", strict=True):
        texts.append("\n".join([mark.join(ROWS[0]), *(line.format(n=n) for n in range(4))]))
    files = [*map(str.encode, texts), f"Title\n\n{texts[-1]}".encode("utf-16"), workbook()[SHEET], database()]
    return [options + file for file in files for options in (b"\0", b"\3", b"\x0c")]


def run(data, folder):
    options, content, path = sum(data[:1]), data[1:], folder / "table"
    path.unlink(missing_ok=True)  # ext4 would write a truncated file to the disk at once
    path.write_bytes(zipped(workbook() | {SHEET: content}) if content.startswith(b"<worksheet") else content)
    try:
        read_local_data(
            LocalData(str(path), holdout=0.3),
            {"label": ("a", "b")} if options & 1 else {},
            "at" if options & 2 else "",
            group_column="id" if options & 4 else "",
            is_lenient=bool(options & 8),
        )
    except REFUSALS as error:
        if content.startswith(b"SQLite") and "it is damaged" in str(error):
            error.__context__ = None  # SQLite rejects an impossible size with a MemoryError, without using that memory
        raise
