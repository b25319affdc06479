"""``atoll dataset describe``: the statistics of a data set over all sites."""

import argparse
import json
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import date, timedelta
from typing import Any

from agent.cli.shared.caller import Caller, command_caller
from agent.cli.shared.incomplete_reports import conclude_report
from agent.cli.shared.output import abridged, clean, print_json, print_table
from agent.drivers.system.clock import wall_s
from agent.features.privacy.logic.answers import ColumnStatistics, HistogramBar, Statistics, TableStatistics
from agent.features.privacy.logic.data_statistics.request import parse_request
from agent.features.privacy.logic.data_statistics.sums import CELL_ROWS_MIN, UNCLEAR
from agent.foundation.errors import UsageError
from agent.logic.bundles.column_kinds import CLASSES, DATES, TEXT, column_name
from agent.logic.identity.certificates import key_id
from agent.logic.training.column_lists import ALL
from agent.wire.question_types import Challenge
from agent.wire.statistics_messages import signed_text

NAMES_SHOWN = 8
HIDDEN = "hidden"
QUARTILES = ("0.25", "0.5", "0.75")
LEVELS = " ▁▂▃▄▅▆▇█"
ASCII_LEVELS = " _.-=+*#@"
BAR_CHARS = 30


def describe(args: argparse.Namespace) -> int:
    """Print the statistics; 1 if a site is left out, or none has contributed."""
    classes = dict(args.classes or ())
    types = {column: ",".join(names) for column, names in args.types or ()}
    ranges = {column: [*map(_end_of_range, ends)] for column, ends in args.ranges or ()}
    for column, ends in args.ranges or ():
        if any(re.fullmatch(r"\d{4}-\d\d-\d\d", end) for end in ends):
            types.setdefault(column, "date")  # with noise, sites do not infer a column's kind
    named = [*dict.fromkeys((*args.columns, *classes, *types, *ranges))]
    columns = named if args.columns or (args.epsilon and named) else [ALL]
    asked: dict[str, Any] = {"dataset": args.dataset, "columns": columns, "classes": classes, "types": types}
    if args.epsilon == 0:
        raise UsageError("--epsilon must be above 0", mend="leave it out for exact statistics")
    if args.epsilon or ranges:  # older sites refuse these keys
        asked |= {"epsilon": args.epsilon or 0.0, "ranges": ranges}
    if args.group_column:
        asked["group_column"] = args.group_column
    found = ask_statistics(command_caller(args), asked)
    if args.json:
        print_json(found)
    elif found.sites:
        _print(found, is_detailed=bool(args.columns))
    for note in notes(found, named):
        print(f"atoll: {note}", file=sys.stderr)
    return conclude_report(also_lacks=(omission.site for omission in found.left_out)) if found.sites else 1


def _end_of_range(text: str) -> float | str:
    """A number, or a date in days since 1970; the request's own check reports any other text."""
    with suppress(ValueError):
        return float(text)
    with suppress(ValueError):
        return (date.fromisoformat(text) - date(1970, 1, 1)).days
    return text


def ask_statistics(caller: Caller, asked: Mapping[str, Any]) -> Statistics:
    """Sign the keys of a ``StatisticsRequest``, and have this site collect the sums of all."""
    parse_request(json.dumps(asked))  # reports a mistake before the agent is asked
    signer, client = caller.signer, caller.client
    site = Challenge.read(client.post("/1/sites/-/challenge")).site
    text = json.dumps({**asked, "site": site, "at": wall_s()})
    author, signature = key_id(signer.public_key()), signer.sign(signed_text(text))
    body = {"request": text, "author": author.hex(), "signature": signature.hex()}
    return Statistics.read(client.post("/1/statistics", body))


def notes(found: Statistics, named: Sequence[str] = ()) -> Iterator[str]:
    """Name the sites that are left out, by reason, and the ``named`` columns that no site has described."""
    reasons: dict[str, list[str]] = {}
    for omission in found.left_out:
        reasons.setdefault(omission.why, []).append(omission.site)
    for why, sites in reasons.items():
        yield f"left out: {abridged(sites, NAMES_SHOWN)}: {clean(why)}"
    if found.by_person and not found.group_column:
        yield f"only one row of each person is counted at {abridged(found.by_person, NAMES_SHOWN)}"
    if not found.sites:
        yield f"no site {'gives statistics of' if reasons else 'has'} the data set {found.dataset!r}"
    elif absent := absent_columns(found, named):
        yield f"no site has or allows the columns {abridged(absent, NAMES_SHOWN)}"


def absent_columns(found: TableStatistics, named: Sequence[str]) -> list[str]:
    """Return the ``named`` columns that are not described."""
    return [name for name in dict.fromkeys(named) if name != ALL and column_name(name) not in found.columns]


def _print(found: Statistics, *, is_detailed: bool) -> None:
    sites, columns = found.sites, found.columns
    where = f"{len(sites)} site{'s' * (len(sites) > 1)}"
    unit = "persons" if found.group_column or found.by_person == sites else "rows"
    print(f"{found.dataset}: {found.rows:,} {unit} at {where} ({abridged(sites, NAMES_SHOWN)})\n")
    print_table(
        ("column", "type", "missing", "mean", "deviation", "25 %", "median", "75 %", "histogram"),
        (_row(name, summary) for name, summary in columns.items()),
        nothing="no columns",
        optional=("75 %", "25 %", "histogram"),
    )
    for name, summary in columns.items():
        if lines := [*_remarks(summary, len(sites)), *_cells(summary, is_detailed=is_detailed)]:
            print(f"\n{clean(name)}", *lines, sep="\n  ")
    print(f"\nValues based on fewer than {CELL_ROWS_MIN} {unit} are hidden (? in a histogram).")
    if epsilon := found.epsilon:
        print(f"All but the {unit} have noise; each site has charged its ledger epsilon {epsilon:g}.")
        if column := found.group_column:
            print(f"It protects all rows of one {clean(column)}: only a random one of them is counted.")
        else:
            print("It protects single rows; --group-column protects all rows of a person.")
        if any(summary.kind == TEXT for summary in columns.values()):
            print("With noise, a column counts as text unless it has --range COLUMN=LOW,HIGH.")
    if not is_detailed:
        print("--columns A,B shows the histograms and quantiles of these columns in full.")
    if any(summary.kind in (TEXT, CLASSES) and not summary.classes for summary in columns.values()):
        print("Sites tell no texts; --classes COLUMN=A,B counts those that you list.")
    for label in found.labels:
        print(f"Keep these numbers within {clean(label)}: that is the label of a site's dataset.")


def _row(name: str, column: ColumnStatistics) -> list[str]:
    kind = column.kind
    row = [name, kind, "" if kind == UNCLEAR else _count(column.missing)]
    if "mean" not in column:
        return [*row, *[""] * 6]
    deviation = _value(column.deviation)
    if kind == DATES and column.deviation is not None:
        deviation += " days"
    quartiles = (_value(column.quantiles[quartile], kind) for quartile in QUARTILES)
    return [*row, _value(column.mean, kind), deviation, *quartiles, _outline(column.histogram)]


def _remarks(column: ColumnStatistics, sites: int) -> Iterator[str]:
    if column.kind == UNCLEAR:
        yield "jobs cannot read its cells; atoll doctor at the sites says why"
    if column.sites < sites:
        others = "".join(f"; {clean(kind)} at {n}" for kind, n in column.other_kinds.items())
        yield (f"{clean(column.kind)} at only {column.sites} of {sites} sites, with {column.rows:,} rows{others}")


def _cells(column: ColumnStatistics, *, is_detailed: bool) -> Iterator[str]:
    """The lines of a column's classes, or else of its quantiles and histogram."""
    kind, cells = column.kind, []
    if column.classes:
        cells = [*column.classes.items(), ("(others)", column.others)]
    elif is_detailed and "mean" in column:
        quantiles = column.quantiles.items()
        yield ", ".join(f"{100 * float(at):.0f} %: {_value(quantile, kind)}" for at, quantile in quantiles)
        cells = [(_range(bucket, kind), bucket.rows) for bucket in column.histogram]
    width = max((len(clean(name)) for name, _ in cells), default=0)
    most = max((rows or 0 for _, rows in cells), default=0) or 1
    for name, rows in cells:
        bar = _levels()[-1] * round(BAR_CHARS * (rows or 0) / most)
        yield f"{clean(name):<{width}}  {_count(rows):>9}  {bar}".rstrip()


def _outline(bars: Sequence[HistogramBar]) -> str:
    levels, most = _levels(), max((bar.rows or 0 for bar in bars), default=0) or 1
    return "".join("?" if bar.rows is None else levels[-(-bar.rows * (len(levels) - 1) // most)] for bar in bars)


def _levels() -> str:
    return LEVELS if (sys.stdout.encoding or "").lower().startswith("utf") else ASCII_LEVELS


def _range(bar: HistogramBar, kind: str) -> str:
    if bar.from_ is None:
        return f"below {_value(bar.to, kind)}"
    start = _value(bar.from_, kind)
    return f"{start} or more" if bar.to is None else f"{start} to below {_value(bar.to, kind)}"


def _count(rows: int | None) -> str:
    return HIDDEN if rows is None else f"{rows:,}"


def _value(value: float | None, kind: str = "") -> str:
    if value is None:
        return HIDDEN
    if kind == DATES:
        with suppress(OverflowError):
            return str(date(1970, 1, 1) + timedelta(value))[:7]  # quantiles are known to the month
    return f"{value:.0f}" if 1e4 <= abs(value) < 1e12 else f"{value:.4g}"  # noqa: PLR2004 - where g begins to use exponents
