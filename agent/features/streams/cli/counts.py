"""``atoll stream counts``: the totals of lines and zones, by site and local day or hour."""

import argparse
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from datetime import timedelta
from typing import Final

from agent.cli.shared.client import Json
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.csv_tables import export_table
from agent.cli.shared.incomplete_reports import conclude_report
from agent.cli.shared.output import format_site_note, print_json, print_table
from agent.features.streams.logic.answers import CountingSites, FleetCounts
from agent.features.streams.logic.total_periods import FIGURES
from agent.foundation.errors import AtollError
from agent.foundation.fleet_answers import FleetAnswers
from agent.wire.answers.streams import CountPage
from agent.wire.questions import COUNTS

COLUMNS: Final = ("site", "stream", "source", "kind", "name", "day", "start", *FIGURES, "seen_s", "blind_s", "state")
PAGES_MAX: Final = 2000
"""Over two million rows of one site."""


def show_counts(args: argparse.Namespace) -> int:
    """Print the totals. Return 1 if a site has not answered, or withholds a source."""
    found = _ask(args)
    sites = list(found.answers.values())
    silent = found.describe_failures()
    withholding = [site.site for site in sites if site.withheld]
    if args.json:
        print_json(FleetCounts(sites=sites, silent=silent, unanswered=found.list_unanswered()))
        return conclude_report(found.list_unanswered(), also_lacks=withholding)
    rows = [*count_rows(sites, silent)]
    if args.csv or args.spreadsheet:
        export_table(args, COLUMNS, ([row.get(key) for key in COLUMNS] for row in rows))
    else:
        print_table(
            ("site", "stream", "source", "line or zone", args.by, "in", "out", "occupancy", "mean stay", "blind"),
            [_cells(row, args.by) for row in rows],
            nothing='No totals found. A stream needs events = "tracks", and a line or zone.',
        )
    notes = [(site.site, note) for site in sites for note in site.notes]
    for name, note in (*notes, *silent.items()):
        print(format_site_note(name, note), file=sys.stderr if args.csv or args.spreadsheet else sys.stdout)
    return conclude_report(found.list_unanswered(), also_lacks=withholding)


def _ask(args: argparse.Namespace) -> FleetAnswers[CountPage]:
    """Return the whole answer of each site, and why the others have given none."""
    client = admin_client(args)
    query = {"stream": args.name, "by": args.by, "until": args.until, "sum": args.sum}
    known = CountingSites.read(client.get("/1/counting-sites", since=args.since, **query))
    names = known.fleet if args.fleet else [known.site]
    sites: dict[str, CountPage] = {}
    failures: dict[str, AtollError] = {}
    waiting = {args.since: names}
    for _ in range(PAGES_MAX):
        asked = waiting
        waiting = defaultdict(list)
        for since, group in asked.items():
            page = client.ask_fleet(group, COUNTS, {"since": since, **query})
            failures |= page.failures
            for name, answer in page.answers.items():
                if answer.next:
                    waiting[answer.next].append(name)
                if name in sites:
                    sites[name].rows += answer.rows
                else:
                    del answer.next
                    answer.site = name
                    sites[name] = answer
    for group in waiting.values():
        failures |= dict.fromkeys(group, AtollError("it has too many rows", mend="ask for fewer days"))
    return FleetAnswers({name: site for name, site in sites.items() if name not in failures}, failures)


def count_rows(sites: Sequence[CountPage], silent: Iterable[str]) -> Iterator[Json]:
    """Yield the rows of the table, including one for each withheld source and silent site."""
    for site in sites:
        for row in sorted(site.rows, key=lambda row: (row.stream, row.source, row.kind, row.name)):
            state = "blind" if row.in_ is None else "partial" if row.blind_s else "complete"
            yield row | {"site": site.site, "day": row.start[:10], "state": state}
        yield from ({"site": site.site, "source": source, "state": "withheld"} for source in site.withheld)
    yield from ({"site": name, "state": "no answer"} for name in silent)


def _cells(row: Json, by: str) -> list[object]:
    when = row.get("day") if by == "day" or "start" not in row else f"{row['day']} {row['start'][11:16]}"
    stay, blind = (
        None if row.get(key) is None else timedelta(seconds=round(row[key])) for key in ("stay_s", "blind_s")
    )
    names = ("site", "stream", "source", "name")
    counts = ("in", "out", "occupancy")
    gap = {"partial": blind, "complete": "", "blind": "throughout"}.get(row["state"], row["state"])
    return [*map(row.get, names), when, *map(row.get, counts), stay, gap]
