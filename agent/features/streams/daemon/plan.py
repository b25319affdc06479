"""Decides which streams run on which sources of this site."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from agent.config.data_origins import source_origins
from agent.config.settings import SiteSettings
from agent.features.streams.logic.stream_messages import StreamProblem
from agent.features.streams.settings.sections import SinkSection
from agent.wire.documents.stream import Stream
from agent.wire.origin import Origin
from agent.wire.residency_matching import Group, is_within

RUNS_MAX: Final = 256
"""Two streams on each of the most sources that a site may have."""
RATE_SHARES: Final = (1.0, 1.0, 0.5, 0.0)
"""The share of their frame rates that streams keep at each step of ``agent.logic.hardware.load_shedding``."""


@dataclass(frozen=True, slots=True)
class PlannedRun:
    """One stream on one source."""

    stream: Stream
    origin: Origin
    problem: StreamProblem | None = None
    may_run: bool = True

    @property
    def source(self) -> str:
        """The name of the source."""
        return self.origin.name


def plan_runs(streams: Iterable[Stream], settings: SiteSettings, groups: Sequence[Group]) -> list[PlannedRun]:
    """Return a run for each stream and matching source, in the order of their names."""
    ordered = sorted(streams, key=lambda stream: stream.name)
    sources = sorted(source_origins(settings))
    pairs = [(stream, source) for stream in ordered for source in sources if stream.reads(source.name)]
    evidence = f"streams match {len(pairs)} sources of this site, and only the first {RUNS_MAX} run"
    too_many = StreamProblem("stream-limit", evidence, "narrow the streams' source patterns")
    return [
        *(_planned(stream, source, settings, groups) for stream, source in pairs[:RUNS_MAX]),
        *(PlannedRun(stream, source, too_many, may_run=False) for stream, source in pairs[RUNS_MAX : 2 * RUNS_MAX]),
    ]


def _planned(stream: Stream, source: Origin, settings: SiteSettings, groups: Sequence[Group]) -> PlannedRun:
    sink, label = settings.get_tables(SinkSection).get(stream.sink), source.residency
    if sink is None and stream.sink:
        evidence = f"stream {stream.name} has no sink: this site lacks [sinks.{stream.sink}], so its events wait"
        return PlannedRun(stream, source, StreamProblem("stream-sink", evidence, "add that table, then atoll reload"))
    if sink is not None and sink.jurisdiction and not is_within(sink.jurisdiction, label, groups):
        evidence = (
            f"stream {stream.name} does not run on {source.name}: its data must stay in {', '.join(label)},"
            f" and sink {stream.sink} is in {sink.jurisdiction}"
        )
        problem = StreamProblem("stream-residency", evidence, "choose a sink that the source's residency allows")
        return PlannedRun(stream, source, problem, may_run=False)
    return PlannedRun(stream, source)
