"""Adds up the rows of ledgers, and turns the sums into the rows of a report."""

from collections.abc import Hashable, Iterable, Mapping, Sequence
from datetime import datetime, tzinfo
from functools import lru_cache
from operator import add
from typing import Any, Final, TypeAlias, TypeVar

from agent.features.applications.logic.answers import TargetRow, UsageRow
from agent.features.applications.logic.usage.query import UsageQuery
from agent.wire.documents.application import ApplicationEntry
from agent.wire.usage_records import FIGURES, ROWS_MAX, Figures, Ledger, RowKey, UsageSums

Key = TypeVar("Key", bound=Hashable)
Sums: TypeAlias = dict[tuple[str, ...], Figures]
"""By the values of a query's groups, followed by the outcome."""

COLUMNS: Final = ("outcome", *(name.replace("compute_us", "compute_s") for name in FIGURES))
"""Of a report's rows, after the groups."""
READ_ROWS_MAX: Final = 10_000
"""Rows for one page of sums. Nothing is written meanwhile, which takes a fraction of a second."""
RESIDENCY_CHARS_MAX: Final = 400
"""So that a full page fits into an answer."""
_MET: Final = FIGURES.index("target_met")


def add_figures(sums: dict[Key, Figures], key: Key, figures: Figures) -> None:
    """Add ``figures`` to those under ``key``."""
    if key in sums:
        figures = tuple(map(add, sums[key], figures))
    sums[key] = figures


def get_verdicts(figures: Figures) -> Figures:
    """Return how many requests have met their target, and how many have missed it."""
    return figures[_MET : _MET + 2]


def sum_page(query: UsageQuery, rows: Iterable[tuple[Ledger, RowKey, Figures]]) -> UsageSums:
    """Add up rows until a page is full."""
    sums: Sums = {}
    for count, (ledger, key, figures) in enumerate(rows, 1):
        start, application, model, requested, served_by, outcome = key
        hour = _spell_hour(start, query.zone)
        values = {
            "application": application,
            "model": model,
            "requested_model": requested,
            "site": ledger.site_name,
            "site_id": ledger.site.hex(),
            "served_by": served_by,
            "residency": " and ".join(map(",".join, ledger.labels))[:RESIDENCY_CHARS_MAX],
            "month": hour[:7],
            "day": hour[:10],
            "hour": hour,
        }
        add_figures(sums, (*[values[name] for name in query.by], outcome), figures)
        if len(sums) == ROWS_MAX or count == READ_ROWS_MAX:
            return UsageSums(tuple(sums.items()), (ledger.id, key))
    return UsageSums(tuple(sums.items()))


@lru_cache(maxsize=1)  # rows come in the order of time
def _spell_hour(start: int, zone: tzinfo) -> str:
    """The offset tells apart the two hours of the night in which clocks go back."""
    return datetime.fromtimestamp(start, zone).replace(minute=0).isoformat(timespec="minutes")


def list_rows(by: Sequence[str], sums: Sums) -> list[UsageRow]:
    """Return a row for each group and outcome."""
    rows = []
    for key in sorted(sums):
        cells: dict[str, Any] = dict(zip((*by, *COLUMNS), (*key, *sums[key]), strict=True))
        row = UsageRow(**cells)
        row.compute_s /= 1e6
        rows.append(row)
    return rows


def list_targets(query: UsageQuery, sums: Sums, entries: Mapping[str, ApplicationEntry]) -> list[TargetRow]:
    """Return the share of each group's requests that has met a target, over all outcomes."""
    verdicts: Sums = {}
    for key, figures in sums.items():
        add_figures(verdicts, key[:-1], get_verdicts(figures))
    targets = []
    for key, (met, missed) in sorted(verdicts.items()):
        if met or missed:
            group = dict(zip(query.by, key, strict=True))
            entry = entries.get(group.get("application", query.application))
            goal = None if entry is None else entry.target_share
            targets.append(TargetRow(**group, met=met, missed=missed, share=met / (met + missed), target_share=goal))
    return targets
