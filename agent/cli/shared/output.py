"""Formats tables, times and sizes for the terminal.

Control characters in text from other sites are never printed: they could move the cursor, retitle the
terminal or hide a line.
"""

import json
import re
import sys
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from itertools import compress
from typing import TYPE_CHECKING, Any

from agent.foundation.disk_space import format_bytes

if TYPE_CHECKING:  # most commands need no dataclasses
    from agent.foundation.fleet_answers import Unanswered

PLAIN_WIDTH = 400
"""Width of tables that go to a pipe or a file."""

ROWS_MAX = 100
"""Sites that a command lists one by one by default; if there are more, it prints a summary."""

_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
"""Control characters, without tab and end of line."""

TIGHT_GAP = 2
"""Characters between the columns of a table that may be too wide for a terminal."""
WRAPPED_WIDTH = 24
"""A longer cell may wrap before columns are left out for it."""

DRAWN_ROWS_MAX = 500
"""Longer tables are not drawn but printed: ten thousand rows would take ten seconds."""


def clean(value: object) -> str:
    """``value`` as one line of printable text; ``-`` for nothing."""
    if value is None or value == "":
        return "-"
    if isinstance(value, (list, tuple)):
        return ", ".join(clean(item) for item in value) or "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return "".join(c if c.isprintable() else "\N{REPLACEMENT CHARACTER}" for c in str(value))


def clean_lines(text: str) -> str:
    """``text`` with its lines and tabs, without characters that a terminal would obey."""
    return _CONTROL.sub("\N{REPLACEMENT CHARACTER}", text)


def print_json(value: Any) -> None:
    """For scripts: stable keys, one document."""
    is_utf8 = (sys.stdout.encoding or "").lower().replace("-", "") == "utf8"
    print(json.dumps(value, indent=2, ensure_ascii=not is_utf8))


def print_table(
    columns: Sequence[str], rows: Iterable[Sequence[object]], *, nothing: str, optional: Sequence[str] = ()
) -> None:
    """Aligned columns, or the sentence ``nothing`` if there are no rows.

    ``optional``: columns that are left out, in this order, while a terminal is too narrow.
    """
    from rich import box  # noqa: PLC0415 - 60 ms that only tables pay for
    from rich.console import Console  # noqa: PLC0415
    from rich.table import Table  # noqa: PLC0415
    from rich.text import Text  # noqa: PLC0415

    lines = [[clean(cell) for cell in row] for row in rows]
    if not lines:
        print(nothing)
        return
    if len(lines) > DRAWN_ROWS_MAX:
        _print_plain([list(columns), *lines])
        return
    console = Console(highlight=False, markup=False, emoji=False)
    left_out = _left_out(columns, lines, optional, console.width) if console.is_terminal else []
    kept = [column not in left_out for column in columns]
    padding = (0, 1, 0, 0) if optional and console.is_terminal else (0, 1)
    table = Table(box=box.SIMPLE_HEAD, padding=padding, pad_edge=False, show_edge=False)
    for column in compress(columns, kept):
        table.add_column(column, overflow="fold")
    for line in lines:
        table.add_row(*(Text(cell, style=_STYLES.get(cell, "")) for cell in compress(line, kept)))
    if console.is_terminal:
        console.print(table)
        if left_out:
            console.print(f"No room for {', '.join(left_out)}; add | less -S", style="dim")
        return
    console = Console(highlight=False, markup=False, emoji=False, width=PLAIN_WIDTH)
    with console.capture() as drawn:
        console.print(table)
    for shown in drawn.get().splitlines():
        print(shown.rstrip())


def _left_out(columns: Sequence[str], lines: Sequence[Sequence[str]], optional: Sequence[str], width: int) -> list[str]:
    """The optional columns that must go for the table to fit."""
    widths = {cells[0]: min(max(map(len, cells)), WRAPPED_WIDTH) for cells in zip(columns, *lines, strict=True)}
    found = []
    for column in optional:
        if sum(widths.values()) + TIGHT_GAP * (len(widths) - 1) > width:
            del widths[column]
            found.append(column)
    return found


def _print_plain(lines: Sequence[Sequence[str]]) -> None:
    """As the table that is drawn for a file, without colours."""
    from rich.cells import cell_len  # noqa: PLC0415 - as in ``print_table``

    widths = [max(map(cell_len, column)) for column in zip(*lines, strict=True)]
    for number, line in enumerate(lines):
        cells = (cell + " " * (width - cell_len(cell)) for cell, width in zip(line, widths, strict=True))
        print("   ".join(cells).rstrip())
        if number == 0:
            print("─" * (sum(widths) + 3 * (len(widths) - 1)))


def abridged(names: Sequence[str], shown_max: int) -> str:
    """The first names, and how many more there are: ``a, b and 3 more``."""
    shown = ", ".join(map(clean, names[:shown_max]))
    return f"{shown} and {len(names) - shown_max} more" if len(names) > shown_max else shown


def print_unanswered(unanswered: Iterable["Unanswered"], lack: str) -> None:
    """Name the sites that an answer lacks, after words like ``no ledger from``. Agents before 0.5 name none."""
    for group in unanswered:
        why = clean(group.why)
        if len(group.sites) > 1 and why.startswith("it "):
            why = "each " + why.removeprefix("it ")
        print(f"{lack} {abridged(group.sites, ROWS_MAX)}: {why}")


def format_site_note(site: str, note: object) -> str:
    """Put a site's name before a note or an error, unless that already begins with it."""
    if str(note).startswith((f"{site} does not ", f"{site} cannot ", f"{site} declines ")):
        return clean(str(note))
    return clean(f"{site}: {note}")


def utc(unix_s: float, *, with_seconds: bool = False) -> str:
    """A Unix time as ``2026-11-26 17:00 UTC``."""
    pattern = "%Y-%m-%d %H:%M:%S UTC" if with_seconds else "%Y-%m-%d %H:%M UTC"
    return datetime.fromtimestamp(unix_s, UTC).strftime(pattern)


def span(seconds: float) -> str:
    """A length of time in its largest fitting unit."""
    for size, unit in ((86_400, "d"), (3600, "h"), (60, "min")):
        if abs(seconds) >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.0f} s"


def rounded(value: float | None, digits: int) -> str:
    """The number with so many decimals; ``-`` if it is unknown."""
    return "-" if value is None else f"{value:.{digits}f}"


size = format_bytes


_STYLES = {
    word: style
    for style, words in {
        "green": ("alive", "ready", "connected", "finished", "ok"),
        "yellow": ("suspect", "waiting", "fetching", "loading", "draining", "running", "starting"),
        "red": ("dead", "failed", "failing", "refused", "isolated", "PROBLEM"),
        "dim": ("left", "cancelled", "-"),
    }.items()
    for word in words
}
