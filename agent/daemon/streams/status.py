"""Turns the stream worker's reports into the list of streams, health findings and metrics."""

import json
import logging
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from typing import Final

from agent.daemon.api.json_bodies import Json
from agent.daemon.core.findings import Finding, for_each
from agent.daemon.streams.plan import PlannedRun
from agent.drivers.telemetry.prometheus_format import metric_family
from agent.wire.internal.stream_messages import RunStatus, StreamProblem, StreamReport

POINT_S: Final = 30
POINTS_MAX: Final = 120
"""An hour of history. The web UI reads it from every site."""

_NO_DELIVERY: Final[Json] = {"bytes": 0, "dropped": 0, "sinks": {}, "problems": []}
_RUN_METRICS: Final = (
    ("atoll_stream_lag_seconds", "gauge", "Recent median time from a frame or reading to its stored events", "lag_s"),
    ("atoll_stream_events_total", "counter", "Events that a stream has made", "events"),
)
_SINK_METRICS: Final = (
    ("atoll_sink_waiting_events", "gauge", "Events that wait for a sink", "waiting"),
    ("atoll_sink_delivered_events_total", "counter", "Events that a sink has confirmed", "delivered"),
)
_OUTCOMES: Final = ("analysed", "still", "skipped", "damaged", "failed")

_log = logging.getLogger("atoll.streams")


class StreamStatus:
    """What is planned, and what the worker has last reported about it."""

    def __init__(self) -> None:
        self._plan: dict[tuple[str, str], PlannedRun] = {}
        self._reported: dict[tuple[str, str], RunStatus] = {}
        self._history: dict[tuple[str, str], deque[tuple[int, float, float, int]]] = {}
        """For each ``POINT_S``: its start in Unix time, the last rate, the longest lag, and the number of events."""
        self._delivery = _NO_DELIVERY

    def follow(self, plan: Sequence[PlannedRun]) -> None:
        """Take the runs that this site should have."""
        self._plan = {(one.stream.name, one.source): one for one in plan}
        self._history = {key: self._history.get(key, deque(maxlen=POINTS_MAX)) for key in self._plan}

    def take(self, report: StreamReport, unix_s: float) -> None:
        """Take a report of the worker."""
        before, self._reported = self._reported, {(one.stream, one.source): one for one in report.runs}
        self._delivery = json.loads(report.delivery)
        known = {one.evidence for run in before.values() for one in run.problems}
        for evidence in sorted({one.evidence for run in report.runs for one in run.problems} - known):
            _log.warning("%s", evidence)
        start = int(unix_s // POINT_S * POINT_S)
        for key in self._reported.keys() & self._history.keys():
            run, points = self._reported[key], self._history[key]
            lag_s, events = points.pop()[2:] if points and points[-1][0] == start else (0.0, 0)
            events += max(0, run.events - (before[key].events if key in before else 0))
            points.append((start, run.fps, max(lag_s, run.lag_s), events))

    def forget(self, _: str = "") -> None:
        """Drop the last report, because the worker has ended."""
        self._reported, self._delivery = {}, _NO_DELIVERY

    @property
    def has_waiting_events(self) -> bool:
        """Whether any sink has yet to get events."""
        return any(one["waiting"] for one in self._delivery["sinks"].values())

    def listing(self, *, is_private: bool = False) -> Json:
        """Return the streams and sinks, as every member may see them; ``is_private``: for the operator here."""
        streams = []
        for run in self._runs():
            key, row = (run.stream, run.source), asdict(run)
            del row["problems"]
            stream = self._plan[key].stream
            told = [(one.evidence, (is_private and one.private) or one.remedy) for one in run.problems]
            problem = "; ".join(text for texts in told for text in texts if text)
            more = {"model": stream.model, "sink": stream.sink, "problem": problem, "history": [*self._history[key]]}
            streams.append(row | more)
        sinks = [{"sink": name, **row} for name, row in sorted(self._delivery["sinks"].items())]
        return {"streams": streams, "sinks": sinks, "dropped": self._delivery["dropped"]}

    def findings(self) -> Iterator[Finding]:
        """Yield each problem once, also if several streams have it; nothing at a site without streams."""
        runs = list(self._runs())
        problems = [problem for run in runs for problem in run.problems]
        problems += [StreamProblem(**row) for row in self._delivery["problems"]]
        for one in dict.fromkeys(problems):
            yield from for_each(one.code, "problem", [one.evidence], one.remedy)
        if runs and not problems:
            yield Finding("streams", "ok", f"{sum(one.state == 'running' for one in runs)} of {len(runs)} are running")

    def metrics(self) -> str:
        """Return Prometheus text; empty at a site without streams."""
        runs = {f'stream="{one.stream}",source="{one.source}"': one for one in self._runs()}
        sinks = {f'sink="{name}"': row for name, row in self._delivery["sinks"].items()}
        if not runs and not sinks:
            return ""
        up = {labels: int(run.state == "running") for labels, run in runs.items()}
        inputs = {f'{labels},outcome="{key}"': getattr(run, key) for labels, run in runs.items() for key in _OUTCOMES}
        dropped = {"": self._delivery["dropped"]}
        parts = [
            metric_family("atoll_stream_up", "gauge", "Whether a stream runs without a problem", up),
            metric_family("atoll_stream_inputs_total", "counter", "Frames and windows, by their outcome", inputs),
            metric_family("atoll_outbox_bytes", "gauge", "Size of the stored events", {"": self._delivery["bytes"]}),
            metric_family("atoll_outbox_dropped_events_total", "counter", "Events lost before delivery", dropped),
        ]
        for name, kind, text, key in _RUN_METRICS:
            parts.append(metric_family(name, kind, text, {labels: getattr(run, key) for labels, run in runs.items()}))
        for name, kind, text, key in _SINK_METRICS:
            parts.append(metric_family(name, kind, text, {labels: row[key] for labels, row in sinks.items()}))
        return "".join(parts)

    def _runs(self) -> Iterator[RunStatus]:
        for key, planned in self._plan.items():
            run = self._reported.get(key) or RunStatus(*key)
            yield replace(run, state="failing", problems=(planned.problem, *run.problems)) if planned.problem else run
