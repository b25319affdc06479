"""Reads a table of sites as spreadsheets save it: any separator and encoding, a title above, other columns beside.

The columns are found by their names. Their cells are ASCII or names of countries, so a wrong code page cannot change
one unnoticed.
"""

import csv
import io
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar
from unicodedata import normalize

from agent.cli.shared.text_files import read_spreadsheet_text
from agent.foundation.countries import named
from agent.foundation.errors import UsageError
from agent.foundation.text_file_encoding import INVISIBLE
from agent.identity.claims import check_place, is_name
from agent.identity.jurisdiction_parsing import parse_jurisdiction

FILE_BYTES_MAX = 4 << 20
"""A thousand rows with many other columns."""
SEPARATORS = ",;\t|"
TITLE_ROWS_MAX = 50
PROBLEMS_MAX = 10
"""Wrong rows that an error names."""
HEADINGS = {
    "name": ("name", "sitename", "site"),
    "region": ("region",),
    "tier": ("tier",),
    "jurisdiction": ("jurisdiction", "countrycode", "country"),
    "roles": ("roles", "role"),
    "serial": ("serial", "serialnumber", "serialno", "mac", "macaddress"),
}
"""The accepted headings of each column, ignoring case, blanks and punctuation; if several occur, the first counts."""
_ROUNDED = re.compile(r"\d[.,]?\d*E\+\d+")
_SUMS = ("total", "totals", "sum", "grand-total")

T = TypeVar("T")
Cells = Mapping[str, str]


def read_sites(path: Path, defaults: Cells, zones: Collection[str]) -> list[dict[str, Any]]:
    """Name, region, tier, jurisdiction and roles of each site.

    ``defaults`` stand in for missing columns and empty cells.

    Raises:
        UsageError: names each wrong row.
    """

    def site(cells: Cells) -> dict[str, Any]:
        given = {**defaults, **{column: cell for column, cell in cells.items() if cell}}
        for column in ("region", "tier", "jurisdiction"):
            if not given[column]:
                raise UsageError(f"the {column} is missing", mend=f"fill it in, or give --{column}")
        name, region, tier = (_as_name(given[one]) for one in ("name", "region", "tier"))
        place = given["jurisdiction"]
        is_zone = place.casefold() in map(str.casefold, zones)
        jurisdiction = parse_jurisdiction(place if is_zone else named(place) or place, zones)
        roles = [*dict.fromkeys(re.findall(r"[^\s,;|]+", given["roles"].lower()))]
        if dotted := [one for one in (name, region, *roles) if one.endswith(".")]:
            raise UsageError(f"{dotted[0][:80]!r} ends with a period", mend="remove it")
        check_place(name, region, tier, jurisdiction, tuple(roles))
        return {"name": name, "region": region, "tier": tier, "jurisdiction": jurisdiction, "roles": roles}

    return _read(path, ["name", *(one for one, value in defaults.items() if not value and one != "roles")], site)


def read_serials(path: Path) -> dict[str, str]:
    """Names by serial number; rows without one are left out.

    Raises:
        UsageError: names each wrong row.
    """
    seen: set[str] = set()

    def pair(cells: Cells) -> tuple[str, str]:
        serial, name = cells["serial"].lower(), _as_name(cells["name"])
        if not is_name(name):
            raise UsageError(f"the name {name[:80]!r} cannot be used")
        if _ROUNDED.fullmatch(cells["serial"]):
            raise UsageError(
                f"the spreadsheet has rounded the serial number to {cells['serial']}", mend="format the column as text"
            )
        if serial and serial in seen:
            raise UsageError(f"the serial number {serial[:80]!r} is there twice")
        seen.add(serial)
        return serial, name

    return {serial: name for serial, name in _read(path, ("serial", "name"), pair) if serial}


def _read(path: Path, needed: Sequence[str], convert: Callable[[Cells], T]) -> list[T]:
    found, problems = [], []
    lines: dict[str, int] = {}
    for line, cells in _rows(path, needed):
        try:
            if not cells["name"]:
                raise UsageError("the name is missing")  # noqa: TRY301 - collected with the others
            if (first := lines.setdefault(_as_name(cells["name"]), line)) != line:
                raise UsageError(f"{cells['name'][:80]} is in line {first} already")  # noqa: TRY301
            found.append(convert(cells))
        except UsageError as error:
            problems.append(f"line {line}: {error}")
    if problems:
        raise UsageError(
            f"{path} has {len(problems)} wrong {'rows' if problems[1:] else 'row'}",
            why="\n".join(problems[:PROBLEMS_MAX]),
            mend="correct the file; nothing was done",
        )
    if not found:
        raise UsageError(f"{path} names no site", why="there is no row below the headings")
    return found


def _rows(path: Path, needed: Sequence[str]) -> Iterator[tuple[int, Cells]]:
    """The known cells of each row below the headings, with its line."""
    text = read_spreadsheet_text(path, FILE_BYTES_MAX)
    tables = [_records(text, separator, path) for separator in SEPARATORS]
    candidates = [
        (_columns(cells), table, at) for table in tables for at, (_, cells) in enumerate(table[:TITLE_ROWS_MAX])
    ]
    columns, table, at = max(candidates, key=lambda one: len(one[0]), default=({}, [], 0))
    if missing := [one for one in needed if one not in columns]:
        options = [f"--{one}" for one in missing if one not in ("name", "serial")]
        raise UsageError(
            f"{path} has no column {', '.join(missing)}",
            why=f"found: {', '.join(columns) or 'none that is known'}",
            mend="put the headings into the first row" + (f", or give {', '.join(options)}" if options else ""),
        )
    headings = table[at][1]
    for line, cells in table[at + 1 :]:
        if any(cells[len(headings) :]):
            raise UsageError(
                f"{path} line {line} has more cells than there are headings",
                mend="put a cell that contains the separator in double quotes",
            )
        if any(_has_row(cell, len(headings)) for cell in cells):
            raise UsageError(
                f"{path} has a cell that runs over other rows, up to line {line}", mend="close its quotation mark"
            )
        known = {one: cells[place] if place < len(cells) else "" for one, place in columns.items()}
        filled = [one for one in known.values() if one]
        is_sum = len(filled) == 1 and _as_name(filled[0]).rstrip(":") in _SUMS
        if filled and cells != headings and not is_sum and not cells[0].startswith("#"):
            yield line, known


def _records(text: str, separator: str, path: Path) -> list[tuple[int, list[str]]]:
    """The rows that are not empty, each with the number of its last line."""
    reader = csv.reader(io.StringIO(text), delimiter=separator, skipinitialspace=True)
    try:
        rows = [(reader.line_num, [_plain(cell) for cell in cells]) for cells in reader]
    except csv.Error as error:
        raise UsageError(f"{path} line {reader.line_num} is not CSV", why=str(error)) from None
    return [one for one in rows if any(one[1])]


def _has_row(cell: str, width: int) -> bool:
    """Whether a later line of a cell looks like a table row. Notes and addresses may have several lines too."""
    lines = cell.split("\n")[1:]
    return any(line.count(one) >= max(width - 1, 1) for line in lines for one in SEPARATORS)


def _columns(cells: Sequence[str]) -> dict[str, int]:
    """Where each known column is, if these cells are the headings."""
    headings = [re.sub(r"[\W_]", "", cell).lower() for cell in cells]
    places = {column: [headings.index(one) for one in names if one in headings] for column, names in HEADINGS.items()}
    return {column: found[0] for column, found in places.items() if found}


def _plain(cell: str) -> str:
    """Without invisible characters, and without what makes a spreadsheet keep a number as text."""
    text = normalize("NFKC", cell).translate(dict.fromkeys(map(ord, INVISIBLE))).strip()
    return re.sub(r'^="(.*)"$|^\'(.*)$', r"\1\2", text)


def _as_name(cell: str) -> str:
    """``Shop 7`` is ``shop-7``."""
    return re.sub(" +", "-", cell.lower())
