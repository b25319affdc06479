"""Blobs that have their real sizes, and work that takes its real time."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from agent.foundation.ids import Digest, SiteId
from agent.logic.federation.state import events as job_events
from agent.logic.federation.state.events import Work
from agent.simulation.busy.setting import Setting
from agent.simulation.busy.trainers import TimedTrainers
from agent.simulation.busy.transfers import Transfers
from agent.simulation.job_site import FleetAccess, JobSite
from agent.simulation.job_site_effects import GROUP, PART, RANGE, RESULT, SimulatedEffects

PARAMETERS: Final = (b"initial\0", b"mean\0", b"carried\0", GROUP)
"""Starts of the blobs that have a float32 for each parameter."""


class TimedEffects(SimulatedEffects):
    """Carries out fetches, training and work in the time that they take in ``setting``."""

    def __init__(self, fleet: FleetAccess, setting: Setting) -> None:
        super().__init__(fleet)
        self._setting = setting
        self.early_attempts = self.trainers = TimedTrainers(fleet, setting)
        self.transfers = Transfers(fleet, setting.link_bytes_per_s, setting.round_trip_s, self.size)
        self._free_at: defaultdict[tuple[int, int], float] = defaultdict(float)
        """When the aggregation process of each site and boot has done the work that it was given."""
        self._waits_s = 0.0
        self._applied: dict[object, tuple[bytes, tuple[Digest, ...]]] = {}

    def size(self, digest: Digest) -> float:
        """Return the bytes of the real blob."""
        data, setting = self._fleet.evidence.blobs[digest], self._setting
        if data.startswith(PARAMETERS):
            return setting.model_bytes
        if data.startswith(RANGE):
            return setting.model_bytes / setting.ranges
        if data.startswith((b"update\0", PART, RESULT)):
            return setting.update_bytes / setting.ranges
        return len(data)

    def fetch(self, site: JobSite, digest: Digest, sources: Sequence[SiteId]) -> None:
        """Fetch the blob over the shared links."""
        self.transfers.fetch(site, digest, [self._fleet.sites[self._fleet.index[source]] for source in sources])

    def work(self, site: JobSite, effect: Work) -> None:
        """Do the work after that which the site has already, as its one aggregation process does."""
        now, process = self._fleet.network.now, (site.index, site.boot_epoch)
        self._waits_s = max(0.0, self._free_at[process] - now)
        self._free_at[process] = now + self.work_takes_s(effect)
        super().work(site, effect)

    def work_takes_s(self, effect: Work) -> float:
        """Return the time until the work is done, with its wait."""
        speeds = self._setting.speeds
        match effect:
            case job_events.AggregateRange():
                takes_s = (len(effect.updates) * speeds.mean_s + speeds.result_s) / effect.part[1]
            case job_events.Aggregate():
                end_s = speeds.result_s if effect.job.has_small_results else speeds.apply_s
                takes_s = len(effect.updates) * speeds.mean_s + end_s
            case _:
                takes_s = speeds.apply_s
        return self._waits_s + self._setting.scaled_s(takes_s)

    def _result(self, effect: Work) -> tuple[bytes, tuple[Digest, ...]]:
        if not isinstance(effect, job_events.ApplyResult):
            return super()._result(effect)
        inputs = (effect.base, effect.ranges, effect.carried)  # hundreds of sites apply the same
        if inputs not in self._applied:
            self._applied[inputs] = super()._result(effect)
        return self._applied[inputs]
