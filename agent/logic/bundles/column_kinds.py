"""The names of column types and of problems in reading a column, and the warnings about a site's data."""

import json
import re
import unicodedata
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, Literal

from agent.wire.data_report import ColumnInfo, DataReport

TYPES: Final = ("float32", "float64", "int64", "text", "date", "excel_date", "grey", "rgb")
"""What ``types`` in a job file may name; the last two are for the images of a folder."""
EXACT: Final = "exact"
"""A type for recipes: as without one, but numbers and dates become float64."""

NUMBERS, DATES, TEXT, CLASSES = "numbers", "dates", "text", "classes"
EMPTY: Final = "empty cells"
"""No cell has a value, so it may be numbers or dates."""
GREY, COLOUR, IDX = "grey images", "colour images", "IDX images"
IMAGES: Final = (GREY, COLOUR, IDX)
DEEP, BOXES, BOX_CLASSES = "16-bit images", "boxes", "box classes"
NESTED, TOKEN_IDS = "lists or objects", "token ids"
"""Only in shared datasets."""

DIGITS, FRACTIONS, TIMES, CODES = "digits", "fractions", "times", "codes"
SERIAL_DATES, SPELLINGS, OTHER_FILES = "serial dates", "spellings", "other files"
DAMAGED_FILES: Final = "damaged files"
THOUSANDS: Final = "thousands"
UNKNOWN_CELLS: Final = "unknown cells"
MIXED_ZONES: Final = "mixed zones"
FLOAT32_EXACT_MAX: Final = 1 << 24
"""float32 holds all integers up to this one."""
TYPE_NEEDED: Final = "TypeNeeded"
"""``CodeFault.kind`` if a job reads a column whose type it has to name."""
_CAVEATS: Final[Mapping[str, tuple[str, str]]] = {
    DIGITS: (
        "its numbers have too many digits to stay exact",
        '"int64", or "text"; "float64" if it has fractions or empty cells',
    ),
    FRACTIONS: ("different numbers become equal, because float32 keeps only seven digits", '"float64", or "float32"'),
    TIMES: ("its times of day do not stay exact, because float32 has steps of three minutes", '"date", or "float32"'),
    CODES: ("cells that differ only in zeros, as codes do, become one number", '"text", or "float32"'),
    SERIAL_DATES: ("its numbers may be Excel's serial dates, which count from 1900", '"excel_date", or "float32"'),
    SPELLINGS: ("cells that differ only in zeros become one class; if they mean two, list both in classes", ""),
    THOUSANDS: (
        "only other columns suggest that its marks separate thousands; set decimal in the dataset's settings",
        "",
    ),
    UNKNOWN_CELLS: (
        "it has errors such as #DIV/0!, or formulas that were never calculated; mend and save it in a spreadsheet",
        "",
    ),
    MIXED_ZONES: (
        "only some of its times have a zone, which shifts them against the others; write all with a zone, or none",
        "",
    ),
    OTHER_FILES: ("files of other formats in its directory are left out; convert those that are samples", ""),
    DAMAGED_FILES: ("damaged files are left out; at the site, atoll doctor and the job's log name them", ""),
}
"""What each caveat means, and the types that avoid it."""
GpuState = Literal["", "no cuda", "unavailable", "unused", "used"]
IDLE_GPU: Final = "was given a GPU, but trains on the CPU"
_IDLE_GPU: Final[Mapping[str, str]] = {
    "no cuda": "its PyTorch is built without CUDA; see docs/operate/install.md",
    "unavailable": "CUDA does not start, or there is no GPU with the number in [training] gpu; run atoll doctor there",
    "unused": "the job's train does not move the model to it",
}
MORE_ROWS, FEWER_ROWS, OTHER_ROWS = "more", "fewer", "other"
ROWS_CHANGED: Final[Mapping[str, str]] = {
    MORE_ROWS: "has got new rows since it first trained, which only a new job will use, or with repeat the next cycle",
    FEWER_ROWS: "trains or evaluates on fewer rows than at first, because some have been changed or deleted",
    OTHER_ROWS: (
        "has other rows than at first, because its operator has bound other data; earlier rounds may have trained on "
        "rows that are held out now"
    ),
}
"""What each value of ``DataReport.rows`` says about a site."""
NAMES_SHOWN: Final = 4


def column_name(written_name: str) -> str:
    """Return a name as the table has it."""
    return " ".join(unicodedata.normalize("NFC", written_name).split()).casefold()


def caveat_warnings(columns: Iterable[ColumnInfo]) -> Iterator[str]:
    """Describe each caveat that some of the columns have, and what to do about it."""
    names: dict[str, list[str]] = {}
    for column in columns:
        if column.caveat in _CAVEATS:
            names.setdefault(column.caveat, []).append(column.name)
    for caveat, found in names.items():
        what, remedy = explain_caveat(caveat, found[0])
        yield f"{listed_columns(found)}: {what}{f'; {remedy}' if remedy else ''}"


def explain_caveat(caveat: str, column: str) -> tuple[str, str]:
    """Return what a caveat means, and the entry of ``types`` that settles it; that is empty if there is none."""
    what, types = _CAVEATS[caveat]
    first, _, other = types.partition(", or ")
    return what, types and f"set types = {{ {toml_key(column)} = {first} }} in the job file (or {other})"


def describe_needed_type(column: str) -> str:
    """Return what other sites hear of ``TYPE_NEEDED``; ``column`` is empty if they may not know its name."""
    named = f"column {column!r:.60}" if column else "a column that the code reads"
    return f"{named} would be rounded or misread: name its type under types in the job file; atoll job try says which"


def unused_rows_warning(report: DataReport) -> str:
    """Describe the rows that the job's code has skipped or cut; empty if there are none."""
    shares = {"skips": report.skipped_percent, "cuts off the end of": report.cut_percent}
    told = [f"{verb} {'up to ' * (percent == 1)}{percent} %" for verb, percent in shares.items() if percent]
    return f"{' and '.join(told)} of the rows that it has read; the job's log at the site says why" if told else ""


def gpu_warning(state: str) -> str:
    """Describe ``DataReport.gpu``; empty if there is nothing to say."""
    cause = _IDLE_GPU.get(state)
    return f"{IDLE_GPU}: {cause}" if cause else ""


def listed_columns(names: list[str]) -> str:
    """Name some columns: ``columns 'a', 'b', 'c', 'd' and 7 more``."""
    more = f" and {len(names) - NAMES_SHOWN} more" if len(names) > NAMES_SHOWN else ""
    shown = ", ".join(repr(str(name)) for name in names[:NAMES_SHOWN])
    return f"column{'s' * (len(names) > 1)} {shown}{more}"


def toml_key(name: str) -> str:
    """Write a column's name as a key of a job file."""
    return name if re.fullmatch("[A-Za-z0-9_-]+", name) else json.dumps(name, ensure_ascii=False)
