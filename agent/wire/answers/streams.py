"""What sites tell each other about their streams and totals. A figure that is withheld is None."""

from collections.abc import Mapping, Sequence
from typing import Any

from agent.foundation.json_object import JsonObject


class StreamRow(JsonObject):
    """One stream on one source. ``RunStatus`` explains the figures."""

    stream: str
    source: str
    state: str
    """That of the run, or ``withheld``."""
    version: str
    served_by: str
    fps: float | None
    lag_s: float | None
    analysed: int | None
    still: int | None
    skipped: int | None
    damaged: int | None
    failed: int | None = None
    events: int | None
    devices: int | None = None
    silent_devices: int | None = None
    device_states: Mapping[str, int] | None = None
    """The fields of ``DeviceCounts``."""
    model: str
    sink: str
    problem: str
    history: Sequence[Sequence[float]]
    """For each half minute: its start in Unix time, the last rate, the longest lag, and the number of events."""


class SinkRow(JsonObject):
    """The events for one sink."""

    sink: str
    waiting: int | None
    delivered: int | None
    problem: str


class StreamMetrics(JsonObject):
    """What the stream worker has last reported."""

    streams: list[StreamRow]
    sinks: list[SinkRow]
    dropped: int | None
    """Events that were lost before their delivery."""


class SiteStreams(StreamMetrics):
    """The streams and sinks of a site."""

    site: str
    unmatched: dict[str, str]
    """The source of each stream that finds none at the site."""


class ShownEvent(JsonObject):
    """An event of a stream. Only admins get those from ``class`` on."""

    id: int = 0
    at: float = 0
    event: str = ""
    line: str | None = None
    zone: str | None = None
    way: str | None = None
    seconds: float | None = None
    class_: Any = None
    answer: Any = None
    device: Any = None
    topic: Any = None
    box: Any = None
    has_snapshot: bool = False
    json: Any = None


class LatestEvents(JsonObject):
    """When a source's latest events were, and of which kind."""

    source: str
    events: list[ShownEvent] | None
    utc_offset_s: float | None


class PeriodTotals(JsonObject):
    """The totals of one hour or day; docs/streams/counts.md explains them. None: not known."""

    in_: int | None
    out: int | None
    occupancy: int | None
    occupancy_mean: float | None
    spent_s: float | None
    stay_s: float | None
    seen_s: int
    blind_s: int
    gaps: list[list[int]]
    """The longest, each with its start and end in Unix time."""


class CountedPeriod(JsonObject):
    """A line or zone, and the local time at which a period begins."""

    stream: str
    source: str
    kind: str
    name: str
    start: str


class CountRow(CountedPeriod, PeriodTotals):
    """The totals of a line or zone in one period."""


class CountPage(JsonObject):
    """As many of a site's totals as fit into one answer."""

    site: str = ""
    time_zone: str | None = None
    rows: list[CountRow]
    withheld: list[str]
    """The sources whose rows the asker may not get."""
    notes: list[str]
    next: str | None = None
    """The ``since`` of the rest."""
    is_left_out: bool = False
    """In the web UI: the other sites have too many rows already."""
