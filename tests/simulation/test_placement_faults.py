"""The numbers of copies hold in crowds, after deaths, with lost calls, and when deployments end."""

import pytest

from tests.simulation.placement_fleet import GB, MB, Fleet, core, hub, model, tower


def start_crowd(seed, terms):
    towers = [tower(f"tower-{number}", 4 * GB, rtt_s=0.01 * (number + 1)) for number in range(8)]
    fleet = Fleet([core(), *towers], seed, hit=terms)
    for spec in towers:
        fleet.ask(spec.name, "hit", 20)
    return fleet


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("replicas_min", [0, 1])
def test_a_crowd_gets_replicas_max_copies_and_one_more_only_during_a_replacement(seed, replicas_min):
    fleet = start_crowd(seed, model(3 * GB, replicas_min, replicas_max=3))
    fleet.run(30)  # the first downloads are still running
    assert fleet.most_copies["hit"] == 3
    fleet.run(150)
    assert fleet.most_copies["hit"] <= 4
    assert len(fleet.copies("hit")) == 3


@pytest.mark.parametrize("seed", range(2))
def test_a_surplus_from_lost_calls_goes_once_calls_arrive_again(seed):
    fleet = start_crowd(seed, model(GB, replicas_min=0, replicas_max=2))
    fleet.loss_share = 0.4
    fleet.run(60)
    assert fleet.most_copies["hit"] > 2
    assert not fleet.gateways.waiting
    fleet.loss_share = 0.0
    fleet.run(90)
    assert len(fleet.copies("hit")) == 2


@pytest.mark.parametrize("is_coordinator", [False, True])
def test_replicas_min_is_restored_after_a_death(is_coordinator):
    fleet = Fleet([core(), hub(), tower("east"), tower("west")], kept=model(replicas_min=2, replicas_max=2))
    fleet.run(20)
    assert fleet.copies("kept") == {"core", "hub"}
    victim = fleet.named["core" if is_coordinator else "hub"]
    assert (victim.coordinator("kept") == victim.me) == is_coordinator
    fleet.kill(victim)
    fleet.run(15)
    assert len(fleet.copies("kept")) == fleet.most_copies["kept"] == 2


def test_a_deployment_may_end_at_any_moment_and_begin_again():
    """Round trips are so long here that it also ends during each kind of call."""
    for quarter_seconds in range(56):
        specs = [core(), hub(room_bytes=200 * MB, rtt_s=0.6), tower(room_bytes=MB, rtt_s=1.2)]
        ending = {"cold": model(replicas_min=0, replicas_max=1), "kept": model(replicas_min=2)}
        fleet = Fleet(specs, staying=model(GB), **ending)
        for name in fleet.terms:
            fleet.ask("tower", name, 10)
        fleet.run(quarter_seconds / 4)
        for name in ending:
            fleet.end_deployment(name)
        for site_name in fleet.named:
            assert fleet.explain(site_name, "cold") is None
            fleet.explain(site_name, "staying")
        fleet.run(3)
        assert {name for site in fleet.sites.values() for name in site.machine.cache.copies} == {"staying"}
        fleet.deploy("cold", ending["cold"])
        fleet.run(6)
        assert fleet.copies("cold")
