"""Requests of forty simulated sites under a skewed load find sites with free capacity."""

from unittest.mock import patch

import pytest

from agent.logic.routing.site_selection import SiteLatency
from agent.simulation.routing_world import RoutingScenario, p99_s, run_world
from tests.effort import portion


@pytest.mark.parametrize("seed", range(1, 1 + portion(3, 3)))
def test_a_skewed_load_spreads_to_sites_with_room(seed: int) -> None:
    plan = RoutingScenario(seed, sites=40, requests=4000)
    oracle_s = p99_s(run_world(plan, is_oracle=True))
    ours_s = p99_s(run_world(plan, is_oracle=False))
    with patch.object(SiteLatency, "is_better_away", return_value=False):
        at_home_s = p99_s(run_world(plan, is_oracle=False))
    assert oracle_s <= ours_s <= 2.5 * oracle_s
    assert ours_s < at_home_s / 2
