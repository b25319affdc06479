"""The simulator's own accounts, on which the benchmark of placement rests."""

import pytest

from agent.simulation.placement.gateways import DEADLINE_S, Batch
from agent.simulation.placement.world import PlacementWorld
from tests.simulation.placement_fleet import GB, MB, core, hub, model, tower


def one_request_at_the_tower(spec, step):
    return [Batch("only", 1)] if (spec.name, step) == ("tower", 0) else []


def test_a_forwarded_request_costs_the_round_trip_to_the_nearest_copy_and_2_ms():
    specs = [core(), hub(rtt_s=0.03), tower()]
    world = PlacementWorld(specs, {"only": model()}, one_request_at_the_tower, 1.0, seed=1)
    for spec in specs[:2]:
        world.preload(world.sites[spec.site], "only")
    world.run_until(5)
    assert world.gateways.totals.network_s == pytest.approx(0.012)


@pytest.mark.parametrize("step_s", [1.0, 900.0])
@pytest.mark.parametrize(("room_bytes", "waited_s", "failed"), [(GB, 10.5, 0), (MB, DEADLINE_S, 1)])
def test_a_request_without_a_copy_waits_for_the_load_or_its_deadline(step_s, room_bytes, waited_s, failed):
    terms = {"only": model(GB, replicas_min=0)}
    world = PlacementWorld([tower(room_bytes=room_bytes)], terms, one_request_at_the_tower, step_s, seed=1)
    world.run_until(step_s + 2 * DEADLINE_S)
    assert world.gateways.totals.waited_s == pytest.approx(waited_s, abs=1.1)
    assert world.gateways.totals.failed == failed
