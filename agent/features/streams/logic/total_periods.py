"""Turns stored totals into figures by local hour or day.

The occupancy behind a line is entries minus exits, so each missed crossing would stay in it for ever. It therefore
begins at 0 every day and never falls below 0, and the exits of a finished day are scaled to match its entries.
"""

from bisect import bisect_right
from collections.abc import Collection, Iterator, Sequence
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from itertools import accumulate, islice, takewhile
from typing import Final, NamedTuple

from agent.features.streams.logic.totals import QUARTER_S, Quarter, Totals, quarter_of
from agent.wire.answers.streams import PeriodTotals

FIGURES: Final = ("in", "out", "occupancy", "occupancy_mean", "spent_s", "stay_s")
DAY_S_MAX: Final = 26 * 3600
UNSAVED_S: Final = 20.0
"""The latest frame of a still scene may be this old before it is stored. That is no gap."""
GAPS_MAX: Final = 10
"""The longest gaps that a row lists, so that a flickering camera's rows fit into an answer."""
DRIFT_MAX: Final = 0.2
"""If a day's entries and exits differ by a larger share, there is another way out, and the time spent is unknown."""
MISSED_EXITS_S: Final = 60.0
"""After more blind time than a restart takes, those who still seem to be inside may have left unseen."""


class CountingLine(NamedTuple):
    """A line that is part of a sum between two Unix times."""

    totals: Totals
    added_at: float
    removed_at: float


class _Balance(NamedTuple):
    """How well the entries and exits of one day match."""

    entered: int
    exited: int
    exit_weight: float
    """Scales the exits of a finished day to its entries."""
    unmatched: float
    """Exits from an empty place. Each leaves a later entry without an exit, as if somebody stayed all day."""
    is_balanced: bool


class _Level(NamedTuple):
    occupancy: float
    spent_s: float | None


def local(unix_s: float, zone: tzinfo | None) -> datetime:
    """Return the local time; without ``zone``, that of the machine."""
    return datetime.fromtimestamp(unix_s, UTC).astimezone(zone)


def day_start(day: date, zone: tzinfo | None, hour: int = 0) -> int:
    """Return the Unix time at which this local hour first begins."""
    return quarter_of(datetime.combine(day, time(hour), zone).timestamp())


def periods(start: int, end: float, by: str, zone: tzinfo | None) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each local ``hour`` or ``day`` that begins before ``end``."""
    while start < end:
        begun = local(start, zone)
        if by == "day":
            following = max(day_start(begun.date() + timedelta(1), zone), start + QUARTER_S)
        else:
            following = start + 3600 - 60 * begun.minute
        yield start, following
        start = following


def summed(doors: Sequence[CountingLine], start: float, end: float) -> Totals:
    """Return the totals of several doors to one place, which is seen only while all doors of that time are."""
    gaps = _gaps_between(sorted(span for door in doors for span in door.totals.seen), start, end)
    for door in doors:
        gaps += _gaps(door.totals, max(start, door.added_at), min(end, door.removed_at))
    whole = Totals(seen=_gaps_between(sorted(gaps), start, end))
    for door in doors:
        for at, part in door.totals.quarters.items():
            quarter = whole.quarters[at]
            quarter.entered += part.entered
            quarter.exited += part.exited
            quarter.entered_s += part.entered_s
            quarter.exited_s += part.exited_s
    return whole


def figures(
    kind: str,
    totals: Totals,
    spans: Sequence[tuple[int, int]],
    days: Sequence[tuple[int, int]],
    now: float,
    *,
    has_other_doors: bool,
) -> Iterator[PeriodTotals]:
    """Yield the figures of each span. ``days`` cover the spans, and each begins with nobody inside."""
    levels = _levels_by_quarter(kind, totals, days, now, has_other_doors=has_other_doors)
    for start, planned_end in spans:
        end = min(planned_end, now)
        gaps = _confirmed_gaps(totals, start, end, now)
        starts = range(start, planned_end, QUARTER_S)
        quarters = [totals.quarters[at] for at in starts if at in totals.quarters]
        blind_s = sum(until - since for since, until in gaps)
        seen_s = end - start - blind_s
        row = PeriodTotals(
            in_=None,
            out=None,
            occupancy=None,
            occupancy_mean=None,
            spent_s=None,
            stay_s=None,
            seen_s=round(seen_s),
            blind_s=round(blind_s),
            gaps=_list_longest(gaps),
        )
        if seen_s > 0 or any(quarter.entered or quarter.exited for quarter in quarters):
            known_s = end - start if kind == "line" else seen_s
            _sum_up(row, kind, quarters, [levels[at] for at in starts if at in levels], known_s)
        if gaps and gaps[-1][1] == end and kind == "zone":
            row.occupancy = None
        yield row


def _levels_by_quarter(
    kind: str, totals: Totals, days: Sequence[tuple[int, int]], now: float, *, has_other_doors: bool
) -> "dict[int, _Level]":
    if kind != "line":
        return {at: _Level(quarter.present, quarter.entered_s) for at, quarter in totals.quarters.items()}
    levels: dict[int, _Level] = {}
    for day in days:
        levels.update(_line_levels(totals, *day, now, has_other_doors=has_other_doors))
    return levels


def _confirmed_gaps(totals: Totals, start: int, end: float, now: float) -> list[tuple[float, float]]:
    """Return the gaps of a span, without the last moments, whose counts may just not be saved yet."""
    gaps = _gaps(totals, start, end)
    if gaps:
        since, until = gaps[-1]
        if until == now and since > now - UNSAVED_S and since != start:
            gaps.pop()
    return gaps


def _list_longest(gaps: Sequence[tuple[float, float]]) -> list[list[int]]:
    """Return the longest gaps in the order of time, in whole seconds."""
    longest = sorted(gaps, key=lambda gap: gap[0] - gap[1])[:GAPS_MAX]
    return [[round(since), round(until)] for since, until in sorted(longest) if until - since >= 1]


def _sum_up(
    row: PeriodTotals, kind: str, quarters: Sequence[Quarter], levels: Sequence[_Level], known_s: float
) -> None:
    """Set those of a span's ``FIGURES`` that are known."""
    entered = sum(quarter.entered for quarter in quarters)
    exited = sum(quarter.exited for quarter in quarters)
    row.in_ = entered
    row.out = exited
    if levels:
        row.occupancy = round(levels[-1].occupancy)
    if any(level.spent_s is None for level in levels):
        return

    spent_s = sum(level.spent_s or 0.0 for level in levels)
    row.spent_s = round(spent_s, 1)
    if known_s > 0:
        row.occupancy_mean = round(spent_s / known_s, 2)
    if kind == "line" and entered:  # Little's law
        row.stay_s = round(spent_s / entered, 1)
    elif kind == "zone" and exited > 0:
        stays_s = sum(quarter.exited_s for quarter in quarters)
        if stays_s >= 0:  # a seam's correction may come before the stay's end
            row.stay_s = round(stays_s / exited, 1)


def _balance_day(quarters: Collection[Quarter], *, is_over: bool) -> _Balance:
    entered = sum(quarter.entered for quarter in quarters)
    exited = sum(quarter.exited for quarter in quarters)
    drift_max = DRIFT_MAX * entered
    sums_match = abs(entered - exited) <= drift_max
    exit_weight = 1.0
    if is_over and sums_match and exited:
        exit_weight = entered / exited
    net_exits = (exit_weight * quarter.exited - quarter.entered for quarter in quarters)
    unmatched = max(accumulate(net_exits, initial=0.0))
    is_balanced = sums_match and unmatched <= drift_max
    return _Balance(entered, exited, exit_weight, unmatched, is_balanced)


def _line_levels(
    totals: Totals, start: int, end: int, now: float, *, has_other_doors: bool
) -> Iterator[tuple[int, _Level]]:
    """Yield the occupancy behind a line and the time spent there, for each quarter hour of one day."""
    empty = Quarter()
    quarters = {at: totals.quarters.get(at, empty) for at in range(start, end, QUARTER_S) if at <= now}
    is_over = end <= now
    day = _balance_day(quarters.values(), is_over=is_over)
    is_time_known = day.is_balanced
    # Those who have not come out yet are still inside, unless they may have left by another door or during a gap.
    are_inside = not is_over and day.entered > day.exited
    if are_inside:
        is_time_known = not has_other_doors

    occupancy = 0.0
    blind_s = 0.0
    exits_left = day.exited
    for at, quarter in quarters.items():
        occupancy_before = occupancy
        spent_s = occupancy * QUARTER_S + quarter.entered_s - day.exit_weight * quarter.exited_s
        occupancy += quarter.entered - day.exit_weight * quarter.exited
        future_s = max(0.0, at + QUARTER_S - now)
        spent_s -= occupancy * future_s
        occupancy = max(0.0, occupancy)
        exits_left -= quarter.exited
        if is_over and day.is_balanced and day.entered:
            yet_to_leave = day.exit_weight * exits_left * day.entered / (day.entered - day.unmatched)
            occupancy = min(occupancy, yet_to_leave)

        if is_time_known and (occupancy_before or occupancy):
            quarter_end = min(at + QUARTER_S, now)
            for since, until in _gaps(totals, at, quarter_end):
                occupancy_in_gap = occupancy_before if since == at else occupancy
                if round(occupancy_in_gap):
                    blind_s += until - since
                    is_time_known &= blind_s < _choose_blind_limit_s(totals, until, are_inside=are_inside)
        if is_time_known:
            yield at, _Level(occupancy, max(0.0, spent_s))
        else:
            yield at, _Level(occupancy, None)


def _choose_blind_limit_s(totals: Totals, gap_end: float, *, are_inside: bool) -> float:
    """Return the blind time from which the time spent is unknown."""
    if are_inside and totals.seen:
        _, last_frame_at = totals.seen[-1]
        if gap_end < last_frame_at:  # the time since the last frame may only await its video
            return MISSED_EXITS_S
    return QUARTER_S


def _gaps(totals: Totals, start: float, end: float) -> list[tuple[float, float]]:
    later = islice(totals.seen, bisect_right(totals.seen, start, key=lambda span: span[1]), None)
    return _gaps_between([*takewhile(lambda span: span[0] < end, later)], start, end)


def _gaps_between(spans: Sequence[tuple[float, float]], start: float, end: float) -> list[tuple[float, float]]:
    gaps = []
    for since, until in (*spans, (end, end)):
        if since > start:
            gaps.append((start, since))
        start = max(start, until)
    return gaps
