"""Jobs whose parameters and updates take minutes to travel."""

from dataclasses import replace

import pytest
from job_scenarios import CALM

from agent.logic.federation.state.events import BlobFailed
from agent.simulation.job_fleet import JobsUnderTest
from agent.simulation.job_site_effects import SimulatedEffects
from agent.simulation.job_world import KINDS, simulate

SLOW = replace(CALM, sites=5, idle_sites=0.0, late=0.0, rounds=3, link_bytes_per_s=1e6, patience_s=20_000.0)


class LargeModel(SimulatedEffects):
    """Parameters and updates take 200 s over a link, longer than any time-out of the job."""

    def size(self, digest):
        is_large = self._fleet.evidence.blobs.get(digest, b"").startswith(KINDS)
        return 200e6 if is_large else 1e3

    def _takes_s(self, site, digest):
        return super()._takes_s(site, digest) if self.size(digest) > 1e3 else 0.1


class Stalled(LargeModel):
    """No site can fetch from the first one that makes parameters, although it answers calls."""

    mute = None

    def work(self, site, effect):
        self.mute = self.mute or site.id
        super().work(site, effect)

    def fetch(self, site, digest, sources):
        if others := [source for source in sources if source != self.mute]:
            super().fetch(site, digest, others)
        else:
            self._fleet.later(site, self._fleet.network.now + 30, BlobFailed(digest, "no data comes"))


@pytest.mark.parametrize(
    "scenario",
    [SLOW, replace(SLOW, sites_min=5), replace(SLOW, ranges=4), replace(SLOW, sites_min=5, secure_sum=True)],
    ids=["two updates", "all updates", "ranges", "secure sum"],
)
@pytest.mark.parametrize("seed", [1, 2])
def test_the_aggregator_stays_while_files_arrive(seed, scenario):
    report = simulate(seed, scenario, JobsUnderTest(effects=LargeModel))
    assert report.violations == []
    assert (report.epochs, report.rounds) == (1, 3)


def test_an_aggregator_whose_files_do_not_arrive_is_replaced():
    report = simulate(1, SLOW, JobsUnderTest(effects=Stalled))
    assert 1 < report.epochs < 8, "and its successors stay while the updates of the other sites arrive"
    assert report.rounds == 3
