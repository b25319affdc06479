"""Simulated ``Train.then``: a trainer begins the next round while its update travels."""

from dataclasses import dataclass

from agent.foundation.ids import JobId
from agent.logic.federation.state.events import Train
from agent.simulation.job_site import FleetAccess, JobSite
from agent.wire.training_work import Span


@dataclass(frozen=True, slots=True)
class _EarlyAttempt:
    boot_epoch: int
    round: int
    spans: tuple[Span, ...]
    began_at: float


class EarlyAttempts:
    """The early attempts of all sites."""

    def __init__(self, fleet: FleetAccess) -> None:
        self._fleet = fleet
        self._running: dict[tuple[int, JobId], _EarlyAttempt] = {}

    def begin(self, site: JobSite, ended: Train) -> None:
        """Begin what follows an attempt whose update is written, if anything does."""
        if ended.then is not None:
            early = _EarlyAttempt(site.boot_epoch, ended.round + 1, ended.then.spans, self._fleet.network.now)
            self._running[site.index, ended.job.id] = early
            self._fleet.evidence.begun_early.append((site.index, early.round))

    def take_over(self, site: JobSite, effect: Train, takes_s: float) -> float:
        """Return how many seconds of an attempt that takes ``takes_s`` are done already."""
        early = self._running.pop((site.index, effect.job.id), None)
        if early is None or early.boot_epoch != site.boot_epoch:
            return 0.0
        if (early.round, early.spans) != (effect.round, effect.spans):
            return 0.0
        self._fleet.evidence.taken_over.append((site.index, effect.round))
        return min(self._fleet.network.now - early.began_at, effect.job.overlap * takes_s)

    def drop(self, site: JobSite, job: JobId) -> None:
        """The job's trainer is used for something else."""
        self._running.pop((site.index, job), None)
