"""Answers the question ``counts`` from the stored totals, also while no stream runs, and makes today's metrics."""

import asyncio
import json
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from datetime import date, datetime, timedelta, tzinfo
from fnmatch import fnmatchcase
from itertools import islice, pairwise
from typing import Annotated, Any, Final, Literal, cast
from zoneinfo import ZoneInfo

from agent.config.settings import SiteSettings
from agent.daemon.api.data_provenance import RECIPIENT, derived, encode
from agent.daemon.core.findings import Finding, for_each
from agent.drivers.telemetry.prometheus_format import metric_family
from agent.features.streams.drivers.totals_store import TotalsStore, existing_totals
from agent.features.streams.logic.line_sides import inside_of, shape_warnings
from agent.features.streams.logic.total_periods import (
    DAY_S_MAX,
    CountingLine,
    day_start,
    figures,
    local,
    periods,
    summed,
)
from agent.features.streams.logic.totals import KEPT_DAYS, Series, quarter_of
from agent.features.streams.settings.sections import SourceSection
from agent.foundation.errors import StoreFault, UsageError
from agent.foundation.toml_reading import LengthLimit, keys_of, listed, read_table
from agent.wire.answers.streams import CountedPeriod, CountPage, CountRow
from agent.wire.origin import Origin

ROWS_MAX: Final = 1200
"""So many fit into one answer to another site. Its ``next`` is the ``since`` of the rest."""
_METRICS: Final[tuple[tuple[str, str, Callable[[CountRow], float | None]], ...]] = (
    ("atoll_stream_in_today", "Entries since local midnight", lambda row: row.in_),
    ("atoll_stream_out_today", "Exits since local midnight", lambda row: row.out),
    ("atoll_stream_occupancy", "Objects inside a line or zone", lambda row: row.occupancy),
    (
        "atoll_stream_spent_today_seconds",
        "Time that all objects have spent inside since local midnight",
        lambda row: row.spent_s,
    ),
    (
        "atoll_stream_blind_today_seconds",
        "Time since local midnight in which nothing could be counted",
        lambda row: row.blind_s,
    ),
)


@dataclass(frozen=True, slots=True)
class _Query:
    stream: str = ""
    by: Literal["day", "hour"] = "day"
    since: str = ""
    until: str = ""
    sum: Annotated[str, LengthLimit(64)] = ""


@dataclass(frozen=True, slots=True)
class Counts:
    """A site's totals as of ``now``."""

    settings: SiteSettings
    counting: Mapping[tuple[str, str], SourceSection]
    """By stream and source: the shapes that should be counted now."""
    now: float

    async def answer(self, arguments: Mapping[str, Any]) -> CountPage:
        """Return the rows that the present recipient may get; docs/streams/counts.md explains their keys."""
        known = {key: value for key, value in arguments.items() if key in _Query.__annotations__ and value}
        query, problems = read_table(keys_of(_Query), _Query, known)
        if query is None:
            raise UsageError("these counts cannot be given", why=listed(problems))
        return await asyncio.to_thread(self._answer, query)

    async def metrics(self) -> str:
        """Return Prometheus text. A figure that is not known has no sample."""
        try:
            rows = CountPage.read(json.loads(encode(await self.answer({})))).rows
        except StoreFault:  # the stream worker reports it
            return ""
        by_labels = {_format_labels(row): row for row in rows}
        families = []
        for name, description, figure in _METRICS:
            samples = {labels: value for labels, row in by_labels.items() if (value := figure(row)) is not None}
            if samples:
                families.append(metric_family(name, "gauge", description, samples))
        return "".join(families)

    def findings(self) -> Iterator[Finding]:
        """Yield the warnings about lines and zones, which follow from the settings alone."""
        for source, part in {source: part for (_, source), part in self.counting.items()}.items():
            for warning in shape_warnings(part.lines, part.zones, part.inside, part.stay_s_max):
                evidence, _, remedy = warning.partition("; ")
                yield from for_each("stream-shapes", "advice", [f"source {source}: {evidence}"], remedy)

    @property
    def _zone(self) -> tzinfo | None:
        return ZoneInfo(name) if (name := self.settings.maintenance.time_zone) else None

    def _answer(self, query: _Query) -> CountPage:
        current = self._list_current_series()
        with existing_totals(self.settings.totals_path) as store:
            origins = self._find_origins(store, current, query.stream)
            groups, withheld = _told_groups(origins, query.sum)
            start, end = self._range(query)
            remaining_spans = periods(start, end, query.by, self._zone)
            spans_max = max(1, ROWS_MAX // max(1, len(groups)))
            spans = list(islice(remaining_spans, spans_max))
            rows: list[CountRow] = []
            for group, members in groups.items():
                group_origins = [origin for series in members for origin in origins[series]]
                group_rows = self._read_rows(store, group, members, current, spans, query.by)
                # The groups are those that the recipient may get, so no row is encoded as null.
                rows += [cast("CountRow", derived(row, group_origins, None)) for row in group_rows]
        later_starts = (self._text(at) for at, _ in remaining_spans)
        return CountPage(
            time_zone=self.settings.maintenance.time_zone or local(self.now, None).tzname(),
            rows=rows,
            withheld=withheld,
            notes=list(dict.fromkeys(self._notes(query))),
            next=next(later_starts, None) if groups else None,
        )

    def _list_current_series(self) -> set[Series]:
        current: set[Series] = set()
        for (stream, source), part in self.counting.items():
            current.update(Series(stream, source, "line", name) for name in part.lines)
            current.update(Series(stream, source, "zone", name) for name in part.zones)
        return current

    def _find_origins(self, store: TotalsStore, current: set[Series], stream: str) -> dict[Series, list[Origin]]:
        """Return the series of one stream or of all, each with its source's present and former residency labels."""
        stored = store.residencies()
        origins = {}
        for series in sorted({*current, *stored}):
            if stream in ("", series.stream):
                labels = [self._source(series).residency, *stored.get(series, ())]
                origins[series] = [Origin("source", series.source, label) for label in labels]
        return origins

    def _read_rows(
        self,
        store: TotalsStore,
        group: Series,
        members: list[Series],
        current: set[Series],
        spans: list[tuple[int, int]],
        by: str,
    ) -> Iterator[CountRow]:
        """Yield a row for each span. A group that is no longer counted has rows only where it has figures."""
        if not spans:
            return
        start = spans[0][0] - DAY_S_MAX
        end = spans[-1][1] + DAY_S_MAX
        doors = [self._read_door(store, series, start, end, by, is_current=series in current) for series in members]
        totals = summed(doors, start, end) if len(doors) > 1 else doors[0].totals
        days = self._days(start, end, self._source(members[0]).empty_at_hour)
        lines = {series for series in current if series.stream == group.stream and series.kind == "line"}
        has_other_doors = group in lines and len(lines) > 1  # a sum names all doors of its place
        is_current = not current.isdisjoint(members)
        rows = figures(group.kind, totals, spans, days, self.now, has_other_doors=has_other_doors)
        for (at, _), row in zip(spans, rows, strict=True):
            if is_current or row.in_ is not None:
                period = CountedPeriod(**group._asdict(), start=self._text(at))
                yield CountRow.merge(period, row)

    def _read_door(
        self, store: TotalsStore, series: Series, start: int, end: int, by: str, *, is_current: bool
    ) -> CountingLine:
        totals = store.read(series, start, end)
        added_at = self._added_at(store.first_seen_at(series), by)
        if is_current:
            return CountingLine(totals, added_at, removed_at=end)
        if not totals.seen:
            return CountingLine(totals, added_at, removed_at=start)
        _, last_seen_at = totals.seen[-1]
        return CountingLine(totals, added_at, removed_at=last_seen_at)

    def _added_at(self, first_seen_at: float | None, by: str) -> float:
        """Return the start of the period in which a line was first seen, or of today if it never was."""
        first = local(first_seen_at or self.now, self._zone)
        if first_seen_at and by == "hour":
            return first.replace(minute=0, second=0, microsecond=0).timestamp()
        return day_start(first.date(), self._zone)

    def _source(self, series: Series) -> SourceSection:
        return self.settings.get_tables(SourceSection).get(series.source) or SourceSection()

    def _text(self, unix_s: float) -> str:
        return local(unix_s, self._zone).isoformat()

    def _days(self, start: int, end: int, hour: int) -> list[tuple[int, int]]:
        first, last = (local(at, self._zone).toordinal() for at in (start, end))
        return [*pairwise(day_start(date.fromordinal(day), self._zone, hour) for day in range(first, last + 1))]

    def _range(self, query: _Query) -> tuple[int, float]:
        zone = self._zone
        today = local(self.now, self._zone).date()
        named = {"": str(today), "today": str(today), "yesterday": str(today - timedelta(1))}
        try:
            since, until = (
                datetime.fromisoformat(named.get(day, day)) for day in (query.since or query.until, query.until)
            )
            start = quarter_of(since.timestamp()) if since.tzinfo else day_start(since.date(), zone)
            end = day_start(until.date() + timedelta(1), zone)
        except (ValueError, OverflowError):
            raise UsageError("since and until must be days", mend="write 2026-03-29, today or yesterday") from None
        if query.until and start >= end:
            raise UsageError("since is later than until", mend="swap them")
        return max(start, day_start(today - timedelta(KEPT_DAYS), zone)), min(end, self.now)

    def _notes(self, query: _Query) -> Iterator[str]:
        asked = {source: part for (stream, source), part in self.counting.items() if query.stream in ("", stream)}
        if self.counting and not asked:
            streams = ", ".join(sorted({stream for stream, _ in self.counting}))
            yield f"no stream {query.stream:.64} counts here now, only {streams}"
        lines = sorted({line for part in asked.values() for line in part.lines})
        if query.sum and lines and not any(fnmatchcase(line, query.sum) for line in lines):
            yield f"no present line matches {query.sum}; the lines are {', '.join(lines):.200}"
        for source, part in asked.items():
            if not (part.lines or part.zones):
                yield f"source {source} has no line or zone, so nothing is counted there"
        yield from (f"{finding.evidence}; {finding.remedy}" for finding in self.findings())
        for (_, source), part in self.counting.items():
            for name in sorted(part.lines.keys() - part.inside.keys()):
                side = inside_of(part.lines[name], None)
                yield f"source {source}: inside.{name} is not set, so going {side} over that line counts as in"


def _format_labels(row: CountRow) -> str:
    return f'stream="{row.stream}",source="{row.source}",kind="{row.kind}",name="{row.name}"'


def _told_groups(origins: Mapping[Series, list[Origin]], pattern: str) -> tuple[dict[Series, list[Series]], list[str]]:
    """Return the series of each row, and the withheld sources. Even the number of their rows would tell something."""
    groups = defaultdict(list)
    for series in origins:
        is_summed = series.kind == "line" and fnmatchcase(series.name, pattern)
        groups[series._replace(source="*", name=pattern) if is_summed else series].append(series)
    closed = {series for series in origins if not RECIPIENT.get().may_get(origins[series])}
    told = {group: members for group, members in groups.items() if closed.isdisjoint(members)}
    return told, sorted({series.source for series in closed})
