"""Conversations that return to the site that has read them are answered sooner."""

import pytest

from agent.simulation.conversation_world import TURN_S, mean_s
from agent.simulation.routing_world import RoutingScenario
from tests.effort import portion


@pytest.mark.parametrize("seed", range(1, 1 + portion(2, 2)))
def test_conversations_that_return_take_much_less_time(seed: int) -> None:
    plan = RoutingScenario(seed, sites=10, requests=800, utilisation=0.3)
    with_memory_s, without_s = (mean_s(plan, is_remembered=which) for which in (True, False))
    assert with_memory_s < 0.7 * without_s
    assert with_memory_s < 2 * TURN_S
