"""The tier and the recorded time of each test file, from ``tests/times.csv``.

Files are named by their path below ``tests``. ``make test-system`` runs whatever ``make test`` does not, so no test is
left out.
"""

import csv
from collections.abc import Iterable, Sequence
from dataclasses import astuple, dataclass, fields
from pathlib import Path
from typing import Literal

TESTS = Path(__file__).parents[1]
ROOT = TESTS.parent
TIMES = TESTS / "times.csv"
FOLDERS = ("process", "simulation", "unit", "properties", "tidy")

QUICK_CPU_S_MAX = 450.0
"""For all files of ``make test``. Lint and the loading of the tests add about 210."""
QUICK_FILE_CPU_S_MAX = 5.0
"""For one of them that starts no sites, so that the budget goes to many modules."""
UNRECORDED_FILES_MAX = 50
"""With more, the recorded times would say too little about the budget."""
NEW_PROCESS_FILE_S = 30.0
NEW_FILE_S = 0.5
"""What plans assume for a file without a recorded time: about the mean of its kind."""


@dataclass(frozen=True)
class RecordedFile:
    name: str
    tier: Literal["quick", "system", "both"]
    """``both``: ``make test`` runs it without its tests that are marked ``root`` or ``system``."""
    cpu_s: float
    wall_s: float


def starts_sites(name: str) -> bool:
    return name.startswith("process/")


def split_by_kind(files: Sequence[RecordedFile]) -> tuple[list[RecordedFile], list[RecordedFile]]:
    """Return the files that only compute, and those that start sites."""
    computing = [file for file in files if not starts_sites(file.name)]
    with_sites = [file for file in files if starts_sites(file.name)]
    return computing, with_sites


def area_of(name: str) -> str:
    parts = name.split("/")
    if not starts_sites(name):
        return parts[0]
    return "general" if len(parts) == 2 else parts[1]


def read_table(tests: Path = TESTS) -> dict[str, RecordedFile]:
    recorded = {}
    with (tests / TIMES.name).open(newline="") as table:
        for row in csv.DictReader(table):
            recorded[row["name"]] = RecordedFile(row["name"], row["tier"], float(row["cpu_s"]), float(row["wall_s"]))
    return recorded


def read_files(tests: Path = TESTS) -> list[RecordedFile]:
    """Return every test file that exists, whether the table has it or not."""
    recorded = read_table(tests)
    paths = [path for folder in FOLDERS for path in (tests / folder).rglob("test_*.py")]
    names = sorted(str(path.relative_to(tests)) for path in paths)
    return [recorded.get(name) or _estimate(name) for name in names]


def write_files(files: Iterable[RecordedFile], tests: Path = TESTS) -> None:
    with (tests / TIMES.name).open("w", newline="") as table:
        writer = csv.writer(table, lineterminator="\n")
        writer.writerow(field.name for field in fields(RecordedFile))
        writer.writerows(astuple(file) for file in files)


def select_tier(tier: str, files: Iterable[RecordedFile]) -> list[RecordedFile]:
    """Return the files of the tier ``quick``, ``system`` or ``all``."""
    return [file for file in files if tier == "all" or file.tier in (tier, "both")]


def _estimate(name: str) -> RecordedFile:
    if starts_sites(name):
        return RecordedFile(name, "system", NEW_PROCESS_FILE_S, NEW_PROCESS_FILE_S)
    return RecordedFile(name, "quick", NEW_FILE_S, NEW_FILE_S)
