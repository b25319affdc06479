"""How soon a site takes a model that is in demand."""

import pytest

from agent.simulation.placement.topology import SiteSpec
from tests.simulation.placement_fleet import GB, MB, Fleet, core, hub, model, tower

pytestmark = pytest.mark.parametrize("seed", range(3))

TAKERS = pytest.mark.parametrize("taker", ["tower", "hub"])


def region(taker, room_bytes):
    if taker == "tower":
        return [tower(room_bytes=room_bytes)]
    return [hub(room_bytes=room_bytes), tower(room_bytes=MB)]


def test_a_small_model_is_taken_within_10_s_even_if_forwarding_costs_only_2_ms(seed):
    fleet = Fleet([core(), SiteSpec("tower", "edge", GB)], seed, small=model(5 * MB))
    fleet.ask("tower", "small", 5)
    fleet.run(10)
    assert fleet.copies("small") == {"core", "tower"}


@TAKERS
@pytest.mark.parametrize(("size_bytes", "per_s"), [(500 * MB, 5), (6 * GB, 20)])
def test_a_busy_model_is_taken_within_25_s(seed, taker, size_bytes, per_s):
    fleet = Fleet([core(), *region(taker, 8 * GB)], seed, busy=model(size_bytes))
    fleet.ask("tower", "busy", per_s)
    fleet.run(25)
    assert fleet.copies("busy") == {"core", taker}


@TAKERS
@pytest.mark.parametrize("replicas_min", [0, 1])
def test_a_busy_model_replaces_models_whose_demand_has_just_ended_within_25_s(seed, taker, replicas_min):
    old = dict.fromkeys(["first", "second"], model(replicas_min=replicas_min))
    fleet = Fleet([core(), *region(taker, 200 * MB)], seed, busy=model(200 * MB), **old)
    for name in old:
        fleet.ask("tower", name, 5)
    fleet.run(90)
    assert fleet.named[taker].ready == set(old)
    for name in old:
        fleet.ask("tower", name, 0)
    fleet.ask("tower", "busy", 5)
    fleet.run(25)
    assert taker in fleet.copies("busy")


@TAKERS
@pytest.mark.parametrize("replicas_max", [1, 2])
def test_a_copy_follows_its_demand_within_25_s_when_replicas_max_is_reached(seed, taker, replicas_max):
    specs = [core(), tower("west", rtt_s=-0.038), *region(taker, GB)]
    fleet = Fleet(specs, seed, busy=model(replicas_max=replicas_max))
    if replicas_max == 2:
        fleet.ask("core", "busy", 20)
    fleet.ask("west", "busy", 5)
    fleet.run(90)
    assert "west" in fleet.copies("busy")
    fleet.ask("west", "busy", 0)
    fleet.ask("tower", "busy", 5)
    fleet.run(25)
    assert taker in fleet.copies("busy")
    fleet.run(20)
    assert "west" not in fleet.copies("busy")
    assert fleet.most_copies["busy"] == replicas_max + 1
    assert fleet.gateways.totals.waited_s == 0
