"""Makes DataFrames of what a site answers. Only this module needs pandas."""

import re
from collections.abc import Iterable, Mapping, Sequence
from importlib import import_module
from typing import TYPE_CHECKING, Any

from agent.cli.jobs.metrics_formatting import metrics_of, names_in
from agent.cli.shared.client import Json
from agent.drivers.system.extras import require
from agent.logic.bundles.column_kinds import column_name
from agent.wire.answers.jobs import JobDetails, MeasuredRound

if TYPE_CHECKING:
    from pandas import DataFrame

EVENT_COLUMNS = ("id", "site", "stream", "source", "at", "model", "version", "event")
STATISTICS = ("kind", "count", "missing", "mean", "deviation", "median")


def pandas() -> Any:
    """Import pandas, or say how to install it."""
    require("tables", "the result cannot be made a DataFrame", ("pandas",))
    return import_module("pandas")


def table(rows: Iterable[Mapping[str, Any]], first: Sequence[str], /, **attrs: Any) -> "DataFrame":
    """Return a table that has the columns ``first`` even without rows."""
    frame = pandas().DataFrame([*rows])
    frame = frame.reindex(columns=[*dict.fromkeys((*first, *frame.columns))])
    frame.attrs = attrs
    return frame


def of_answers(found: Sequence[Any]) -> "DataFrame":
    """Return a row for each answer."""
    return pandas().json_normalize([row if isinstance(row, dict) else {"answer": row} for row in found])


def answers(batches: Sequence["DataFrame"], index: Any, *, has_text_labels: bool = False) -> "DataFrame":
    """Join the answers. Classes such as 0 and 1 get their type back, so that they equal the labels."""
    frame = pandas().concat(batches or [of_answers([])], ignore_index=True)
    if has_text_labels:
        return frame.set_axis(index)
    if "class" in frame and pandas().api.types.is_string_dtype(frame["class"]) and not frame["class"].hasnans:
        scored = [name.partition(".")[2] for name in frame if name.startswith("probabilities.")]
        names = {*frame["class"].unique(), *scored}
        if all(re.fullmatch(r"0|-?[1-9][0-9]{0,17}", name) for name in names):
            frame["class"] = frame["class"].astype("int64")
        elif {name.lower() for name in names} <= {"true", "false"}:
            frame["class"] = frame["class"].str.lower() == "true"
    return frame.set_axis(index)


def events(found: Iterable[Json]) -> "DataFrame":
    """Return a row for each event."""
    frame = table(found, EVENT_COLUMNS)
    return frame.assign(at=pandas().to_datetime(frame["at"], unit="s", utc=True).dt.round("ms"))


def counts(rows: Iterable[Json]) -> "DataFrame":
    """Return the totals. Sites differ in their time zones, so ``start`` is in UTC; ``day`` and ``hour`` are local."""
    from agent.features.streams.cli.counts import COLUMNS  # noqa: PLC0415 - an optional feature
    from agent.features.streams.logic.total_periods import FIGURES  # noqa: PLC0415 - as above

    frame = table(rows, COLUMNS)[[*COLUMNS]]
    frame.insert(COLUMNS.index("start"), "hour", frame["start"].astype("string").str[11:13].astype("Int64"))
    figures = {name: pandas().to_numeric(frame[name]) for name in FIGURES}
    return frame.assign(start=pandas().to_datetime(frame["start"], utc=True), **figures)


def statistics(found: Json) -> "DataFrame":
    """Return a row for each column of a data set."""
    rows = []
    for name, column in found.pop("columns").items():
        quantiles = {f"{float(at):.0%}": value for at, value in column.pop("quantiles", {}).items()}
        rows.append({"column": name, **quantiles, **column})
    return table(rows, ("column", *STATISTICS), **found).set_index("column")


def as_spelt(described: "DataFrame", options: Mapping[str, Any]) -> "DataFrame":
    """Give the columns that the caller has named their spelling back; sites answer in lower case."""
    names: list[str] = []
    for given in map(options.get, ("columns", "range", "classes")):
        if given is not None:
            names += given.split(",") if isinstance(given, str) else map(str, given)
    return described.rename(index={column_name(name): name for name in names})


def rounds(found: Iterable[MeasuredRound], /, **attrs: Any) -> "DataFrame":
    """Return the metrics after each round."""
    return table(({**metrics_of(row), "round": row.round} for row in found), ("round",), **attrs).set_index("round")


def site_rounds(job: JobDetails) -> "DataFrame":
    """Return each site's metrics after each round. A site measures them when it begins the next round."""
    names = names_in(job.rounds_done)
    rows: list[Json] = [
        {**{name: site.find_metric(name) for name in names}, "round": (site.round or row.round) - 1, "site": site.name}
        for row in job.rounds_done
        for site in row.counted
        if any(name in site for name in names)
    ]
    final: list[Json] = [
        {**site.metrics, "round": job.round, "site": site.name} for site in job.final_sites if site.metrics
    ]
    rows = final if final and job.evaluate_only else rows + final
    return table(rows, ("round", "site", *names)).set_index(["round", "site"]).sort_index()
