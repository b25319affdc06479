"""Turns the stream worker's reports into the list of streams, health findings and metrics."""

import json
import logging
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from typing import Final

from agent.daemon.api.data_provenance import derived
from agent.daemon.api.json_bodies import Json
from agent.daemon.core.findings import Finding, for_each
from agent.drivers.telemetry.prometheus_format import metric_family
from agent.features.streams.daemon.plan import PlannedRun
from agent.features.streams.logic.stream_messages import RunStatus, StreamProblem, StreamReport
from agent.wire.answers.streams import SinkRow, StreamMetrics, StreamRow
from agent.wire.origin import Origin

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
        self._origins: dict[str, Origin] = {}

    def origins(self) -> tuple[Origin, ...]:
        """Return the sources of all runs since the worker's start, because the outbox and the sinks count them all."""
        return tuple(self._origins.values())

    def follow(self, plan: Sequence[PlannedRun]) -> None:
        """Take the runs that this site should have."""
        self._plan = {(run.stream.name, run.source): run for run in plan}
        self._origins |= {run.source: run.origin for run in plan}
        self._history = {key: self._history.get(key, deque(maxlen=POINTS_MAX)) for key in self._plan}

    def take(self, report: StreamReport, unix_s: float) -> None:
        """Take a report of the worker."""
        before, self._reported = self._reported, {(status.stream, status.source): status for status in report.runs}
        self._delivery = json.loads(report.delivery)
        known = {problem.evidence for run in before.values() for problem in run.problems}
        for evidence in sorted({problem.evidence for run in report.runs for problem in run.problems} - known):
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
        self._origins = {run.source: run.origin for run in self._plan.values()}

    @property
    def backlog(self) -> dict[str, int] | None:
        """The events that wait, by sink, without those that are just being sent; None before the first report."""
        return self._delivery.get("backlog")

    @property
    def owes_sinks(self) -> bool:
        """Whether any sink has yet to get events, or to have the site's status removed."""
        has_events = any(sink["waiting"] for sink in self._delivery["sinks"].values())
        return has_events or bool(self._delivery.get("has_status"))

    def listing(self, *, takes_null: bool = True) -> StreamMetrics:
        """Return the streams and sinks. Older sites lack ``takes_null``, and fail unless two figures are numbers."""
        blank = None if takes_null else 0
        sinks = []
        for name, row in sorted(self._delivery["sinks"].items()):
            withheld = SinkRow(waiting=None, delivered=None, problem="", sink=name)
            sinks.append(derived(SinkRow(sink=name, **row), self.origins(), withheld))
        streams = [self._row(run, blank) for run in self._runs()]
        return StreamMetrics(
            streams=streams, sinks=sinks, dropped=derived(self._delivery["dropped"], self.origins(), blank)
        )

    def _row(self, run: RunStatus, withheld_fps: float | None) -> StreamRow:
        key, figures = (run.stream, run.source), asdict(run)
        del figures["problems"]
        planned = self._plan[key]
        stream = planned.stream
        problem = derived(_in_words(run.problems, has_quotes=True), [planned.origin], _in_words(run.problems), "quotes")
        shown = StreamRow(
            **figures, model=stream.model, sink=stream.sink, problem=problem, history=[*self._history[key]]
        )
        withheld = StreamRow(
            stream=run.stream,
            source=run.source,
            state="withheld",
            version="",
            served_by="",
            fps=withheld_fps,
            lag_s=None,
            analysed=None,
            still=None,
            skipped=None,
            damaged=None,
            failed=None,
            events=None,
            devices=None,
            silent_devices=None,
            device_states=None,
            model=stream.model,
            sink=stream.sink,
            history=[],
            problem=_in_words([planned.problem] if planned.problem else []),
        )
        return derived(shown, [planned.origin], withheld)

    def findings(self) -> Iterator[Finding]:
        """Yield each problem once, also if several streams have it; nothing at a site without streams."""
        runs = list(self._runs())
        problems: dict[StreamProblem, tuple[Origin, ...]] = {}
        # A problem that an unrestricted source has too is no secret.
        for run in sorted(runs, key=lambda run: bool(self._origins[run.source].residency)):
            planned = self._plan[run.stream, run.source]
            for problem in run.problems:  # that of the plan follows from the settings alone
                problems.setdefault(
                    replace(problem, private=""), () if problem is planned.problem else (planned.origin,)
                )
        problems |= {StreamProblem(**row): self.origins() for row in self._delivery["problems"]}
        for problem, origins in problems.items():
            yield from for_each(
                problem.code,
                "advice" if problem.is_advice else "problem",
                [problem.evidence],
                problem.remedy,
                origins=origins,
            )
        if runs and not problems:
            running = sum(run.state == "running" for run in runs)
            yield Finding("streams", "ok", f"{running} of {len(runs)} are running", origins=self.origins())

    def metrics(self) -> str:
        """Return Prometheus text; empty at a site without streams."""
        runs = {f'stream="{run.stream}",source="{run.source}"': run for run in self._runs()}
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


def _in_words(problems: Sequence[StreamProblem], *, has_quotes: bool = False) -> str:
    parts = ((problem.evidence, (has_quotes and problem.private) or problem.remedy) for problem in problems)
    return "; ".join(text for texts in parts for text in texts if text)
