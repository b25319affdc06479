"""Reads a table of sites as spreadsheets save it: any separator and encoding, a title above, other columns beside.

The columns are found by their names. Their cells are ASCII or names of countries, so a wrong code page cannot change
one unnoticed.
"""

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar

from agent.cli.shared.spreadsheet_rows import read_sheet
from agent.cli.shared.text_files import read_spreadsheet_text
from agent.foundation.countries import named
from agent.foundation.errors import UsageError
from agent.logic.identity.claims import check_place, is_name
from agent.logic.identity.jurisdiction_parsing import parse_jurisdiction

FILE_BYTES_MAX = 4 << 20
"""A thousand rows with many other columns."""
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
        name, region, tier = (_as_name(given[field]) for field in ("name", "region", "tier"))
        place = given["jurisdiction"]
        is_zone = place.casefold() in map(str.casefold, zones)
        jurisdiction = parse_jurisdiction(place if is_zone else named(place) or place, zones)
        roles = [*dict.fromkeys(re.findall(r"[^\s,;|]+", given["roles"].lower()))]
        if dotted := [text for text in (name, region, *roles) if text.endswith(".")]:
            raise UsageError(f"{dotted[0][:80]!r} ends with a period", mend="remove it")
        check_place(name, region, tier, jurisdiction, tuple(roles))
        return {"name": name, "region": region, "tier": tier, "jurisdiction": jurisdiction, "roles": roles}

    return _read(
        path, ["name", *(column for column, value in defaults.items() if not value and column != "roles")], site
    )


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
    options = {column: "" if column in ("name", "serial") else f"--{column}" for column in needed}
    for line, cells in read_sheet(read_spreadsheet_text(path, FILE_BYTES_MAX), path, HEADINGS, options).rows:
        filled = [cell for cell in cells.values() if cell]
        if len(filled) == 1 and _as_name(filled[0]).rstrip(":") in _SUMS:
            continue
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


def _as_name(cell: str) -> str:
    """``Shop 7`` is ``shop-7``."""
    return re.sub(" +", "-", cell.lower())
