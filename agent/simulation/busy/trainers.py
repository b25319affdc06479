"""When the simulated trainers train, and when they load, write or wait."""

from dataclasses import dataclass
from math import ceil
from typing import Final

from agent.logic.federation.state.events import Advanced, Train
from agent.simulation.busy.setting import Setting
from agent.simulation.job_early_attempts import EarlyAttempts
from agent.simulation.job_site import FleetAccess, JobSite
from agent.wire.training_work import count_samples

REPORT_EVERY_S: Final = 30.0
"""Real trainers report their progress more often, which changes no decision about a round of minutes."""


@dataclass(slots=True)
class Stretch:
    """A time in which a site trains, unless its process dies first."""

    site: int
    boot_epoch: int
    began_at: float
    ended_at: float
    round: int = 0
    """The round whose update has these steps; 0 if none has."""


class TimedTrainers(EarlyAttempts):
    """Adds the time around the steps to each attempt, and records the steps."""

    def __init__(self, fleet: FleetAccess, setting: Setting) -> None:
        super().__init__(fleet)
        self._setting = setting
        self._early: dict[int, Stretch] = {}
        self.stretches: list[Stretch] = []

    def begin(self, site: JobSite, ended: Train) -> None:
        """Train early; that has begun before the update went through its gate."""
        super().begin(site, ended)
        if ended.then is not None:
            setting = self._setting
            began_at = self._fleet.network.now - setting.scaled_s(setting.speeds.gate_s)
            ended_at = began_at + setting.overlap * setting.round_seconds
            self._early[site.index] = Stretch(site.index, site.boot_epoch, began_at, ended_at)
            self.stretches.append(self._early[site.index])

    def take_over(self, site: JobSite, effect: Train, takes_s: float) -> float:
        """Return how much sooner the update is offered than ``takes_s`` of steps from now would be done."""
        now, setting, speeds = self._fleet.network.now, self._setting, self._setting.speeds
        is_taken_over, done_s = super().take_over(site, effect, takes_s) > 0, 0.0
        if (early := self._early.pop(site.index, None)) is not None:
            early.ended_at = min(early.ended_at, now)
            if is_taken_over:
                early.round, done_s = effect.round, min(early.ended_at - early.began_at, takes_s)
        began_at = now + setting.scaled_s(speeds.load_s)
        self.stretches.append(Stretch(site.index, site.boot_epoch, began_at, began_at + takes_s - done_s, effect.round))
        self._report_progress(site, effect, takes_s - done_s)
        return done_s - setting.scaled_s(speeds.load_s + speeds.write_s + speeds.gate_s)

    def _report_progress(self, site: JobSite, effect: Train, takes_s: float) -> None:
        fleet, samples = self._fleet, count_samples(effect.spans)
        for number in range(ceil(takes_s / REPORT_EVERY_S)):
            after_s = number * REPORT_EVERY_S
            fleet.later(site, fleet.network.now + after_s, Advanced(effect.round, after_s / takes_s, samples))
