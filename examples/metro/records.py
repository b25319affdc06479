"""The clients' records of their requests, and how the fleet's usage report must agree with them."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

GROUPS = "application,model,site,served_by"
"""The report's rows must be divided by these."""
FIGURES = ("requests", "prompt_tokens", "answer_tokens", "fallbacks")

Row = dict[str, Any]


@dataclass
class Record:
    application: str
    model: str
    site: str
    served_by: str | None
    """None for a client that does not see the response's headers."""
    outcome: str
    took_ms: float
    delay_ms: float = 0
    """How long the model server says that it has held the request back."""
    is_fallback: bool = False
    prompt_tokens: int = 0
    answer_tokens: int = 0
    text: str = ""
    version: str = ""
    is_correct: bool = False


def answers_to(application: str, records: list[Record]) -> list[Record]:
    return [record for record in records if record.application == application and record.outcome == "completed"]


def usage_differences(records: list[Record], rows: list[Row]) -> Iterator[str]:
    """Describe each figure of the report that is not exactly what the clients have counted."""
    recorded = [{**vars(record), "requests": 1, "fallbacks": record.is_fallback} for record in records]
    sites_without_headers = {record.site for record in records if record.served_by is None}
    counted = _add_up(recorded, sites_without_headers)
    reported = _add_up(rows, sites_without_headers)
    for figure in sorted(counted | reported):
        if counted[figure] != reported[figure]:
            yield f"{figure}: the report has {reported[figure]}, and the clients have {counted[figure]}"


def _add_up(rows: list[Row], sites_without_headers: set[str]) -> Counter[str]:
    sums: Counter[str] = Counter()
    for row in rows:
        group = f"{row['application']} for {row['model']} at {row['site']}, {row['outcome']}"
        if row["outcome"] == "completed" and row["site"] not in sites_without_headers:
            group += f" by {row['served_by']}"
        for figure in FIGURES:
            sums[f"{figure} of {group}"] += row[figure]
    return sums


def target_differences(records: list[Record], rows: list[Row], application: str, target_ms: float) -> Iterator[str]:
    """Describe where the report's verdicts on an application's latency contradict the clients.

    A site measures less time than its client, and more than the model server's delay. So the records give a range.
    """
    completed = answers_to(application, records)
    met_min = sum(record.took_ms <= target_ms for record in completed)
    met_max = sum(record.delay_ms <= target_ms for record in completed)
    met = sum(row["target_met"] for row in rows if row["application"] == application)
    missed = sum(row["target_missed"] for row in rows if row["application"] == application)
    if met + missed != len(completed):
        yield f"{application}: the report judges {met + missed} requests, and the clients have {len(completed)}"
    if not met_min <= met <= met_max:
        yield f"{application}: the report has {met} requests in time, and the clients have {met_min} to {met_max}"
