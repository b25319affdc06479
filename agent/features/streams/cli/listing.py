"""``atoll stream list``: the streams and sinks of this site, or of all sites."""

import argparse
from collections.abc import Iterator, Sequence

from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.incomplete_reports import conclude_report
from agent.cli.shared.output import clean, format_site_note, print_json, print_table
from agent.foundation.fleet_answers import FleetAnswers
from agent.wire.answers.members import Members
from agent.wire.answers.streams import SiteStreams, StreamRow
from agent.wire.questions import STREAMS


def list_streams(args: argparse.Namespace) -> int:
    """Print a row for each stream and source, then the sinks, and what is wrong."""
    client = admin_client(args)
    found = FleetAnswers[SiteStreams]()
    expected: list[str] = []
    if args.fleet:
        members = Members.read(client.get("/1/members")).members
        names = sorted({member.name for member in members})
        expected = sorted(member.name for member in members if member.status != "left")
        found = client.ask_fleet(names, STREAMS, STREAMS.arguments(takes_null=True))
        for name, answer in found.answers.items():
            answer.site = name
        sites = list(found.answers.values())
    else:
        sites = [SiteStreams.read(client.get("/1/own-streams"))]
    if args.json:
        silent = found.select(expected).describe_failures()
        print_json({"sites": sites, "silent": silent, "unanswered": found.list_unanswered()})
        return conclude_report(found.list_unanswered())
    _print_tables(sites)
    notes = _list_notes(sites, is_fleet=args.fleet)
    notes += [format_site_note(name, why) for name, why in found.failures.items()]
    for note in dict.fromkeys(notes):
        print(clean(note))
    return conclude_report(found.list_unanswered())


def _list_notes(sites: Sequence[SiteStreams], *, is_fleet: bool) -> list[str]:
    """Return what is wrong at each site, and which streams find their source at none."""
    matched = {row.stream for site in sites for row in site.streams}
    where = "at any site that responded" if is_fleet else "at this site"
    notes = []
    for site in sites:
        notes += [f"{site.site}: {problem}" for problem in _site_problems(site)]
        for name, pattern in site.unmatched.items():
            if name not in matched:
                notes.append(f"stream {name} does not run: no [sources.{pattern}] {where}")
    return notes


def _site_problems(site: SiteStreams) -> Iterator[str]:
    yield from (row.problem for row in site.streams if row.problem)
    yield from (row.problem for row in site.sinks if row.problem)
    if site.dropped:
        yield f"{site.dropped} events were dropped"
    for row in site.streams:
        if row.failed:
            yield f"{row.stream} got no response for {row.failed} inputs of {row.source}"
    for row in site.streams:
        if row.state == "withheld":
            yield f"the state and metrics of {row.source} are shown only within its residency"


def _print_tables(sites: Sequence[SiteStreams]) -> None:
    print_table(
        ("site", "stream", "source", "model", "state", "per second", "lag", "skipped", "events"),
        [(site.site, *_cells(row)) for site in sites for row in site.streams],
        nothing="No stream runs. See docs/streams/index.md.",
        optional=("skipped", "model"),
    )
    if sinks := [
        (site.site, row.sink, *("withheld" if count is None else count for count in (row.delivered, row.waiting)))
        for site in sites
        for row in site.sinks
    ]:
        print()
        print_table(("site", "sink", "delivered", "waiting"), sinks, nothing="")


def _cells(row: StreamRow) -> tuple[object, ...]:
    model = f"{row.model.partition(':')[0]}:{row.version}" if row.version else row.model
    lag = f"{row.lag_s * 1000:.0f} ms" if row.fps and row.lag_s is not None else None
    rate = None if row.fps is None else f"{row.fps:.1f}"
    return row.stream, row.source, model, row.state, rate, lag, row.skipped, row.events
