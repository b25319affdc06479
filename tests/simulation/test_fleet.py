"""Whole sites together: 40 of them, and 100 and 1,000 in ``make prove``."""

import pytest

from agent.simulation.__main__ import main
from agent.simulation.fleet.gossip import Gossip
from agent.simulation.fleet.phases import PHASES, has_failed, run_phase
from agent.simulation.fleet.scenario import FleetScenario
from agent.simulation.fleet.world import Fleet
from tests.effort import PROVES, only_first

pytestmark = pytest.mark.slow

GOALS = {
    "idle": {"sent kB/s": 5.0},
    "load": {"sent kB/s": 5.0},
    "change": {"at all sites s": 10.0, "sent kB": 10.0},
    "push": {"served, without the transfer s": 5.0},
    "deaths": {"views agree s": 60.0},
    "partition": {"views agree s": 60.0},
    "power": {"views agree s": 60.0},
    "sampling": {"sent by the others kB": 0.0},
    "election": {"elected s": 10.0},
}


def run(plan, *names):
    fleet = Fleet(plan)
    return fleet, {name: run_phase(fleet, name) for name in ("start", *names)}


@pytest.fixture(scope="module")
def small_fleet():
    """A fleet of 20 sites that has settled, and its figures."""
    return run(FleetScenario(20), "deploy", "idle", "load")


@pytest.mark.timeout(7200 if PROVES else 600)
@pytest.mark.parametrize("sites", only_first(1, [40, 100, 1000]))
def test_a_large_fleet_meets_the_goals_and_pays_little_more_than_a_small_one(sites, small_fleet):
    _, found = run(FleetScenario(sites), *list(PHASES)[1:])
    assert {name: figure for name, figure in found.items() if has_failed(figure)} == {}
    missed = {
        (name, figure): found[name][figure]
        for name, goals in GOALS.items()
        for figure, goal in goals.items()
        if found[name][figure] > goal
    }
    assert missed == {}
    assert found["change"]["sent kB"] > 1.0
    assert found["sampling"]["sites that train"] == sites // 10
    assert min(found[name]["requests"] for name in ("rollout", "deaths", "partition")) > 100
    _, small = small_fleet
    if sites >= 100:
        _, small = run(FleetScenario(30), "deploy", "idle", "load")
    for name in ("idle", "load"):
        assert found[name]["sent kB/s"] <= 2 * small[name]["sent kB/s"], name


def test_sites_that_are_fifty_times_slower_come_back_from_a_power_cut_and_elect():
    _, found = run(FleetScenario(30, cpu_factor=50.0), "power", "election")
    assert {name: figure for name, figure in found.items() if has_failed(figure)} == {}


def test_a_site_of_a_large_fleet_whose_udp_gets_blocked_takes_homes(monkeypatch, small_fleet):
    fleet, _ = small_fleet
    blocked, send = next(host for host in fleet.hosts if host.router is None), Gossip._pass

    def send_unless_blocked(self, process, hop, packet, count):
        if hop.address is None or blocked.id not in (process.host.id, hop.site):
            send(self, process, hop, packet, count)

    assert not blocked.process.site.swim.record.homes
    monkeypatch.setattr(Gossip, "_pass", send_unless_blocked)
    fleet.run(40.0)
    assert len(blocked.process.site.swim.record.homes) == 2
    assert not fleet.wrong_deaths


def test_a_seed_gives_the_same_run():
    one, other = (run(FleetScenario(8, seed=3), "deploy", "sampling")[1] for _ in range(2))
    assert one == other


def test_a_site_that_runs_but_answers_nobody_counts_as_a_wrong_death_and_fails_requests():
    fleet, _ = run(FleetScenario(8, hidden_share=0.0), "deploy")
    fleet.hosts[7].process.pay(100.0)
    assert run_phase(fleet, "idle")["wrong deaths"] == 1
    fleet.power_off(fleet.hosts[1:])
    fleet.run(60.0)
    assert run_phase(fleet, "idle")["failed requests"] > 0


def test_the_command_prints_each_phase(capsys):
    assert main(["fleet", "--sites", "6", "--phases", "push", "--traffic"]) == 0
    assert "push (" in capsys.readouterr().out


@pytest.mark.parametrize("options", [["--sites", "1"], ["--hidden", "1"], ["--hidden", "30"]])
def test_the_command_refuses_a_fleet_with_too_few_public_sites(options, capsys):
    assert main(["fleet", *options]) == 2
    assert "raise --sites" in capsys.readouterr().err
