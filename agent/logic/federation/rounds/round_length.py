"""How long a site trains in a round with ``round_steps`` or ``round_seconds``."""

from math import ceil
from typing import Final

from agent.logic.federation.rounds.deadline import TIMED_SLACK
from agent.wire.catalog_documents import Job
from agent.wire.training_work import Span, Work, count_samples, samples_per_second

SHORTEST_SHARE: Final = 0.1
"""Of a timed round, for a site that begins when the others are done."""
PROBE_STEPS: Final = 20
"""What code that cannot be stopped gets in its first timed round. They are few, so that a slow site is in time."""


class RoundLength:
    """Lets a site that begins a timed round late finish it with the others."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._speed = 0.0
        self._late_s: dict[int, float] = {}

    def ready(self, round_: int, late_s: float) -> None:
        """Note how long after the round's start the site lacked only its parameters, which all sites have to fetch."""
        self._late_s = {round_: self._late_s.get(round_, late_s)}

    def begin(self, round_: int, spans: tuple[Span, ...]) -> tuple[float, int]:
        """Return ``Train.seconds`` and ``Train.quota`` for an attempt that begins now."""
        whole_s, late_s = self._job.round_seconds, self._late_s.pop(round_, 0.0)
        if not whole_s:
            return 0.0, count_samples(spans)
        seconds = whole_s if late_s <= TIMED_SLACK * whole_s else max(whole_s - late_s, SHORTEST_SHARE * whole_s)
        return seconds, self.quota(seconds, spans)

    def quota(self, seconds: float, spans: tuple[Span, ...]) -> int:
        """Return ``Train.quota`` for an attempt of that length; 0 seconds: the round is not timed."""
        if not seconds:
            return count_samples(spans)
        batches = ceil(self._speed * seconds / self._job.batch) or PROBE_STEPS
        return min(batches * self._job.batch, count_samples(spans))

    def trained(self, spans: tuple[Span, ...], work: Work | None) -> None:
        """Measure this site's speed, also by an update that comes too late to be counted."""
        self._speed = samples_per_second(spans, work) or self._speed
