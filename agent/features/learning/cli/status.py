"""``atoll learning status``: versions, samples, labels, quality, comparisons and drift, of this site or of all."""

import argparse
import math
from collections.abc import Iterator

from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.incomplete_reports import conclude_report
from agent.cli.shared.output import abridged, clean, format_site_note, print_json, print_table, utc
from agent.features.learning.logic.answers import FromSite, LearningRow, SiteLearning
from agent.features.learning.logic.unreported_sites import list_unreported
from agent.foundation.fleet_answers import FleetAnswers
from agent.logic.training.origin_policy import WITHHELD
from agent.wire.answers.learning import (
    DatasetLearning,
    DriftState,
    LearningReport,
    LossAccount,
    QualityAlert,
    QualityMetrics,
    ShownComparison,
)
from agent.wire.answers.members import Members
from agent.wire.questions import LEARNING

PERIODS_SHOWN, CLASSES_SHOWN = 14, 10
"""``--json`` has the others."""


def status(args: argparse.Namespace) -> int:
    """Print a row for each collecting data set, its quality and its comparisons; of a fleet, only the latest."""
    client = admin_client(args)
    sites = [SiteLearning.read(client.get("/1/own-learning?history=*"))]
    found = FleetAnswers[LearningReport]()
    expected: list[str] = []
    if args.fleet:
        members = Members.read(client.get("/1/members")).members
        names = {member.name for member in members}
        expected = sorted(member.name for member in members if member.status != "left")
        found = client.ask_fleet(sorted(names - {sites[0].site}), LEARNING, LEARNING.arguments())
        sites += [SiteLearning.merge(report, FromSite(site=name)) for name, report in found.answers.items()]
    silent = found.select(expected).describe_failures()
    rows = [
        LearningRow.merge(FromSite(site=site.site), row)
        for site in sites
        for row in site.datasets
        if _concerns(row, args.model)
    ]
    incomplete = list_unreported(sites)
    unanswered = found.list_unanswered() + incomplete
    if args.json:
        print_json({"datasets": rows, "silent": silent, "unanswered": unanswered})
        return conclude_report(unanswered)
    print_table(
        ("site", "dataset", "serves", "samples", "labels", "model-labelled", "drift"),
        [_cells(row) for row in rows],
        nothing=_why_no_rows(sites, args.model),
    )
    shown = slice(1 if args.fleet else None)
    _print_quality(rows, shown, is_by_version=True)
    if not args.fleet:
        _print_quality(rows, slice(-PERIODS_SHOWN, None), is_by_version=False)
    compared = _list_comparisons(rows, shown)
    if compared:
        _print_comparisons(compared)
    notes = [(row.site, f"{row.dataset}: {note}") for row in rows for note in _notes(row)]
    notes += [(site, group.why) for group in incomplete for site in group.sites]
    notes += [(site, note) for site, comparison in compared for note in _comparison_notes(comparison)]
    for site, note in (*notes, *found.describe_failures().items()):
        print(format_site_note(site, note))
    return conclude_report(unanswered)


def _why_no_rows(sites: list[SiteLearning], model: str | None) -> str:
    unreported = sorted({str(name) for site in sites for name in site.unreported})
    if unreported:
        return f"No metrics of {clean(', '.join(unreported))} yet. If that lasts, atoll status says why."
    for_model = f" for {clean(model)}" if model else ""
    return f"No dataset collects{for_model}. See docs/train/learning.md."


def _list_comparisons(rows: list[LearningRow], shown: slice) -> list[tuple[str, ShownComparison]]:
    """Return the ``shown`` comparisons of each row and all that still run, each with its site."""
    return [
        (row.site, comparison)
        for row in rows
        for comparison in row.comparisons
        if comparison in row.comparisons[shown] or comparison.verdict == "comparing"
    ]


def _print_comparisons(compared: list[tuple[str, ShownComparison]]) -> None:
    print()
    print_table(
        ("site", "candidate", "against", "metric", "labels", "wins", "losses", "to label", "verdict"),
        [(site, *_comparison_cells(comparison)) for site, comparison in compared],
        nothing="",
        optional=("wins", "losses", "to label"),
    )


def _comparison_notes(comparison: ShownComparison) -> Iterator[str]:
    for sentence in comparison.failures.summary if comparison.failures else ():
        yield f"{comparison.model}: {sentence}"
    if why := comparison.reason or comparison.obstacle:
        yield f"{comparison.model}:{comparison.version}: {why}"


def _print_quality(rows: list[LearningRow], shown: slice, *, is_by_version: bool) -> None:
    """Print the figures by version or over time. Older sites and those with a privacy floor send none."""
    lines = []
    for row in rows:
        quality = row.quality
        if not quality:
            continue
        for figures in (quality.versions if is_by_version else quality.history)[shown]:
            if is_by_version:
                subject = figures.version
            else:
                has_seconds = figures.at % 60 != 0
                subject = utc(figures.at, with_seconds=has_seconds)
            labels = f"{figures.labels}{_source(figures)}"
            metric = f"{quality.metric} {_figure(figures.value)}"
            recalls = [f"{name} {recall:.0%}" for name, recall in figures.recalls.items()]
            lines.append((row.site, row.dataset, subject, labels, metric, abridged(recalls, CLASSES_SHOWN)))
    if lines:
        print()
        heading = "version" if is_by_version else "requests from"
        print_table(("site", "dataset", heading, "labels", "metric", "recall"), lines, nothing="")


def _comparison_cells(comparison: ShownComparison) -> tuple[object, ...]:
    name = f"{comparison.model}:{comparison.version}{' (previous)' if comparison.is_previous else ''}"
    values = f"{_figure(comparison.candidate_value)} against {_figure(comparison.served_value)}"
    if by_model := comparison.model_labelled:
        values += f" ({by_model} model-labelled)"
    metric = comparison.metric and f"{comparison.metric} {values}"
    return (
        name,
        comparison.served,
        metric,
        comparison.labels,
        comparison.wins,
        comparison.losses,
        comparison.unlabelled,
        comparison.verdict,
    )


def _notes(row: LearningRow) -> Iterator[str]:
    if row.samples is None:
        yield f"its metrics are {WITHHELD}; run atoll learning status at that site"
    elif row.labelled and not row.quality:
        yield "it has labels, but reports no quality; sites before 0.4 and those with a minimum privacy level send none"
    yield from row.problems or ()
    if row.bias:
        yield row.bias
    if account := row.account:
        yield from _describe_account(account)
    if row.waiting:
        yield f"rows that wait for feedback: {row.waiting}"
    if not row.quality:
        return
    for alert in row.quality.alerts:
        metric = alert.metric or row.quality.metric
        what = metric if alert.kind == "metric" else f"the {alert.kind} of {alert.name}"
        change = f"from {_figure(alert.before)} to {_figure(alert.now)}"
        yield f"{what} went {change} since {utc(alert.since_s)}{_source(alert)}"


def _describe_account(account: LossAccount) -> Iterator[str]:
    side = "behind" if account.gain < 0 else "ahead of"
    if account.labels:
        yield (
            f"since {utc(account.opened_s)}, the predictions for {account.labels} labelled requests are"
            f" {abs(account.gain):.1f} points {side} the first model, version {account.first}"
        )
    decimals = max(2, 1 - math.floor(math.log10(account.budget or 1)))  # enough for two digits of a small budget
    spent = f"{account.loss:.{decimals}f} of the loss budget of {account.budget:g} points are spent"
    if account.obstacle:
        yield f"{spent}; a new version needs proof, because the account cannot be kept: {account.obstacle}"
    else:
        yield f"{spent}; a new version needs {'proof' if account.is_spent else 'only a lead'}"


def _source(figures: QualityMetrics | QualityAlert) -> str:
    return " (model-labelled)" if figures.is_model_labelled else ""


def _figure(number: float | None) -> str:
    return "-" if number is None else f"{float(f'{number:.3g}'):g}"


def _concerns(row: DatasetLearning, model: str | None) -> bool:
    return not model or model in (row.model, *(version.partition(":")[0] for version in row.serving))


def _cells(row: LearningRow) -> tuple[object, ...]:
    counts = row.samples, row.labelled, row.model_labelled
    return row.site, row.dataset, ", ".join(row.serving), *counts, _drift(row.drift)


def _drift(drift: DriftState | None) -> str | None:
    if drift is None:
        return None
    if drift.hours_lacking:
        return f"needs {drift.hours_lacking} more hours"
    return f"{'drifting' if drift.since_s else 'steady'} ({drift.level:.2f})"
