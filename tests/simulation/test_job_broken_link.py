"""Jobs of two sites whose link to each other is broken for good."""

from dataclasses import replace

import pytest
from job_scenarios import CALM

from agent.simulation.job_fleet import JobsUnderTest
from agent.simulation.job_site_effects import SimulatedEffects
from agent.simulation.job_world import simulate

FOUR = replace(CALM, sites=4, idle_sites=0.0, late=0.0, sites_min=4, rounds=3)


class Broken(SimulatedEffects):
    """Sites 2 and 3 give each other no blobs."""

    def fetch(self, site, digest, sources):
        other = {2: 3, 3: 2}.get(site.index)
        super().fetch(site, digest, [source for source in sources if self._fleet.index[source] != other])


@pytest.mark.parametrize("ranges", [1, 4])
@pytest.mark.parametrize("seed", [1, 4, 5, 7, 8, 12])
def test_a_job_ends_although_two_sites_cannot_reach_each_other(seed: int, ranges: int) -> None:
    report = simulate(seed, replace(FOUR, ranges=ranges), JobsUnderTest(effects=Broken))
    assert report.violations == []
