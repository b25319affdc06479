"""``atoll usage``: the requests, tokens and compute time of applications, and how they meet their latency targets."""

import argparse
import sys
from collections.abc import Iterable, Iterator, Mapping
from difflib import get_close_matches
from typing import Any

from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.csv_tables import export_table
from agent.cli.shared.incomplete_reports import conclude_report
from agent.cli.shared.output import clean, print_json, print_table, utc
from agent.features.applications.logic.answers import TargetRow, UsageReport, UsageRow
from agent.features.applications.logic.usage.query import PARAMETERS
from agent.features.applications.logic.usage.sums import COLUMNS


def show_usage(args: argparse.Namespace) -> int:
    """Print the report. Return 1 if it may lack something, so that no script bills a part for the whole."""
    client = admin_client(args)
    report = UsageReport.read(client.get("/1/usage", **{name: getattr(args, name) for name in PARAMETERS}))
    if args.json:
        print_json(report)
        return conclude_report(report.unanswered, also_lacks=report.problems)
    if args.csv or args.spreadsheet:
        columns = (*report.by, *COLUMNS)
        lines = (_select(row, columns) for row in report.rows)
        export_table(args, columns, lines if args.spreadsheet else ([*map(_spell_cell, line)] for line in lines))
    else:
        _print_tables(report)
    notes = [*(f"INCOMPLETE: {gap}" for gap in list_gaps(report)), *list_notes(report)]
    if not report.rows:
        notes += _suggest_names(client, report)
    for note in notes:
        print(clean(note), file=sys.stderr if args.csv or args.spreadsheet else sys.stdout)
    return conclude_report(report.unanswered, also_lacks=report.problems)


def list_gaps(report: UsageReport) -> Iterator[str]:
    """Yield why a report is not complete."""
    for group in report.unanswered:
        yield f"{', '.join(group.sites)}: {group.why}"
    for name, problem in report.problems.items():
        yield f"{name}: {problem}"


def list_notes(report: UsageReport) -> Iterator[str]:
    """Yield what else the reader must know before billing."""
    if report.withheld_applications:
        yield f"applications whose usage may be withheld: {', '.join(report.withheld_applications)}"
    if report.withheld_from:
        yield f"this is a part of the usage: add it to the parts from {report.withheld_from}"
    for name, until in report.copied_until.items():
        yield f"the usage of {name} comes from copies, which end at {utc(until, with_seconds=True)}"
    if estimated := sum(row.estimated_tokens for row in report.rows):
        yield f"tokens that are estimates, because a model server has not reported them: {estimated:,}"
    if unmeasured := sum(row.unmeasured for row in report.rows):
        yield (
            f"requests that lack metrics, because their client left early or an older site served them: {unmeasured:,}"
        )


def _suggest_names(client: AdminClient, report: UsageReport) -> Iterator[str]:
    """The catalog cannot tell a misspelt name: it lacks removed models, and the tokens of single sites."""
    days = {"since": report.since, "until": report.until, "time_zone": report.time_zone}
    for group, wanted in (("application", report.application), ("model", report.model)):
        if wanted and report.is_complete:
            rows = UsageReport.read(client.get("/1/usage", by=group, **days)).rows
            names = {name for row in rows for name in _select(row, [group]) if name}
            if names and wanted not in names:
                closest = ", ".join(get_close_matches(wanted, names, cutoff=0))
                yield f"no {group} {wanted!r} has usage in these days; the closest names: {closest}"


def _select(row: Mapping[str, Any], columns: Iterable[str]) -> list[Any]:
    """Return the cells of the columns that were chosen at run time."""
    return [row[name] for name in columns]


def _spell_cell(value: object) -> object:
    """Python would write a few microseconds with an exponent."""
    return f"{value:.6f}" if isinstance(value, float) else value


def _print_tables(report: UsageReport) -> None:
    groups = [name.replace("_", " ") for name in report.by]
    print(f"Usage from {report.since} to {report.until} ({clean(report.time_zone)})")
    counts = ["requests"]
    if any(row.fallbacks for row in report.rows):
        counts.append("fallbacks")
    if any(row.calls for row in report.rows):
        counts.append("calls")
    print_table(
        (*groups, "outcome", *counts, "prompt tokens", "cached", "response tokens", "compute"),
        [[*_select(row, report.by), *_spell_figures(row, counts)] for row in report.rows],
        nothing="No such requests were counted.",
    )
    if report.targets:
        print("\nLatency targets")
        print_table(
            (*groups, "met", "missed", "share", "target"),
            [[*_select(row, report.by), *_spell_target(row)] for row in report.targets],
            nothing="",
        )


def _spell_figures(row: UsageRow, counts: list[str]) -> list[str]:
    mark = "~" if row.estimated_tokens or row.unmeasured else ""
    tokens = [f"{mark}{count:,}" for count in (row.prompt_tokens, row.cached_tokens, row.answer_tokens)]
    return [row.outcome, *(f"{count:,}" for count in _select(row, counts)), *tokens, f"{row.compute_s:,.3f} s"]


def _spell_target(row: TargetRow) -> list[str]:
    # Rounded down, so that a miss never looks like 100 %.
    percent = 100_000 * row.met // (row.met + row.missed) / 1000
    goal = row.target_share
    verdict = ""
    if goal is not None:
        verdict = f"{100 * goal:g} %" + (", MISSED" if row.share < goal else "")
    return [f"{row.met:,}", f"{row.missed:,}", f"{percent:g} %", verdict]
