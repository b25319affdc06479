"""Membership with most sites behind routers, and mutants of its paths that must break a rule.

``python -m agent.simulation membership --nat --seed N`` replays a seed of the random faults.
"""

from functools import partial
from statistics import median

import pytest
from membership_faults import cut_both_ways

from agent.logic.membership.gossip_paths import GossipPaths, Hop
from agent.logic.membership.member_addresses import is_hidden
from agent.logic.membership.settings import Settings
from agent.simulation.membership_nat_chaos import ROUTERS, hubs_and_shops, live_behind_nat
from agent.simulation.membership_nat_world import NatWorld
from agent.wire.gossip import Ack, Ping
from agent.wire.membership_records import Address
from tests.effort import PROVES, only_first, portion

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]
SEEDS = range(1, 1 + portion(5))
DAY_S = 86_400


def settled(hubs, shops, seed=1, **options):
    """A cluster that has started without a suspicion, and whose shops have their homes."""
    world, public, hidden = hubs_and_shops(hubs, shops, seed, **options)
    assert world.until_converged(20.0) is not None
    world.run(world.settings.settle_s + 2.0)
    assert world.alarms == [], "nobody is suspected"
    return world, public, hidden


def states(world, site):
    return {world.swim(other).members()[site].state for other in world.running() if other != site}


def records(world):
    return [world.checks.newest(site) for site in world.sites]


# --- no faults -----------------------------------------------------------------------------------
def idle(router, hubs=2, shops=3, **options):
    world, public, hidden = settled(hubs, shops, routers=(router,), **options)
    world.checks.is_calm = True
    before = records(world)
    world.syncs.clear()
    world.run(600.0 if PROVES else 45.0)
    assert world.alarms == []
    assert records(world) == before, "nobody changes homes"
    assert [is_hidden(world.swim(site).record) for site in public] == [False] * hubs
    assert {world.swim(site).record.homes for site in hidden} == {tuple(sorted(public))}
    assert "no answer over UDP" not in world.syncs, "every ping is answered"
    return world, public, hidden


@pytest.mark.parametrize("router", ROUTERS)
@pytest.mark.parametrize(("hubs", "shops", "sites_per_shop"), [(1, 2, 1), (2, 3, 2)])
def test_nobody_is_suspected_or_isolated_without_a_fault(router, hubs, shops, sites_per_shop):
    world, _, hidden = idle(router, hubs, shops, sites_per_shop=sites_per_shop)
    if sites_per_shop == 1:  # else the neighbour answers datagrams
        for site in hidden:
            is_blocked = world.networks[site].paths.is_udp_blocked(world.local(world.sites[site]))
            assert is_blocked == (router == "no UDP")


def test_hubs_without_udp_are_homes_of_each_other():
    world, hubs, _ = hubs_and_shops(3, 4, 1)
    world.without_udp = set(hubs)
    world.run(50.0)
    assert world.alarms == []
    assert all(len(world.swim(hub).record.homes) == 2 for hub in hubs)


def test_a_shop_joins_and_restarts_without_a_false_suspicion():
    world, hubs, _ = settled(2, 8)
    new = world.install(10, f"{world.add_router(passes_udp=False)}/192.168.1.2", hubs[:1])
    world.run(12.0)
    assert world.alarms == []
    world.kill(new)
    world.start(new)
    world.run(12.0)
    assert world.alarms == []
    assert world.has_converged()


@pytest.mark.parametrize("router", ["kept ports", "no UDP"])
@pytest.mark.parametrize(("hubs", "plain"), [(2, 2), (1, 0)])
def test_metered_shops_stay_alive_and_quiet(router, hubs, plain):
    world, _, shops = settled(hubs, plain + 2, routers=(router,), metered_shops=2, settings=Settings.wan())
    sites, for_s = [world.sites[site] for site in shops[plain:]], 3600 if PROVES else 240
    world.run(30.0)
    before = [site.bytes_sent + site.bytes_received for site in sites]
    world.run(for_s)
    assert world.alarms == []
    for site, earlier in zip(sites, before, strict=True):
        # Gossip and home connections; calls have the rest of the 10 MB.
        assert (site.bytes_sent + site.bytes_received - earlier) * DAY_S / for_s < 6e6


@pytest.mark.parametrize(("homes", "sites"), only_first(1, [(3, 30), (10, 100), (2, 300)]))
def test_a_home_forwards_a_few_packets_a_second_for_each_guest(homes, sites):
    world, hubs, shops = hubs_and_shops(homes, sites - homes, 1)
    assert world.until_converged(120.0, 1.0) is not None
    world.run(10.0)
    world.forwarded.clear()
    world.run(10.0)
    assert world.checks.false_deaths() == []
    assert set(world.forwarded) <= set(hubs)
    assert 1.0 < world.forwarded.total() / 10.0 / len(shops) < 6.0


# --- a shop fails --------------------------------------------------------------------------------
def dead_after_s(hubs, shops, seed, router):
    world, public, hidden = settled(hubs, shops, seed, routers=(router,))
    victim, lost_at = (public + hidden)[-1], world.now
    world.kill(victim, host=True)
    world.run(8.0)
    assert states(world, victim) == {"dead"}
    assert world.checks.false_deaths() == []
    return max(verdict.at for verdict in world.checks.verdicts) - lost_at


@pytest.mark.parametrize("sites", [3, 10])
def test_a_shop_without_power_is_declared_dead_about_as_fast_as_a_public_site(sites):
    public_s = median(dead_after_s(sites, 0, seed, "kept ports") for seed in SEEDS)
    for router in ("random ports", "no UDP"):
        assert median(dead_after_s(1, sites - 1, seed, router) for seed in SEEDS) < public_s + 1.5


@pytest.mark.parametrize("router", ROUTERS)
def test_a_shop_survives_a_new_public_address(router):
    for seed in SEEDS:
        world, _, shops = settled(2, 4, seed, routers=(router,))
        world.renumber(world.lan(shops[0]))
        world.run(15.0)
        assert world.checks.verdicts == []
        assert world.has_converged()
        assert len(world.networks[shops[0]].homes) == 2


def test_a_site_that_moves_to_another_shop_does_not_accuse_its_former_neighbour():
    for seed in SEEDS:
        world, _, (mover, neighbour, *_) = settled(1, 2, seed, sites_per_shop=2)
        world.move(mover, f"{world.add_router()}/192.168.1.9")
        world.run(10.0)
        assert [alarm for alarm in world.alarms if alarm[2] == neighbour] == []


# --- a home fails --------------------------------------------------------------------------------
def lose_one_home(fault, hubs, router, seed, **options):
    world, public, hidden = settled(hubs, 8, seed, routers=(router,), **options)
    world.abroad = set(public)  # else a relayed sync would make up for lost gossip
    home = max(public, key=lambda site: len(world.networks[site].guests))
    world.checks.troubled(home, world.now + 20.0)
    if fault == "freeze":
        world.pause(home, 15.0)
    else:
        world.kill(home, host=fault == "power")
    world.run(1.0 if fault == "restart" else 12.0)
    if fault == "restart":
        world.start(home)
        world.run(12.0)
    else:
        assert states(world, home) == {"dead"}
    assert [alarm for alarm in world.alarms if alarm[2] != home] == [], "no guest is suspected"
    assert {len(world.networks[site].homes) for site in hidden} == {min(2, hubs - (fault != "restart"))}


@pytest.mark.parametrize("fault", ["kill", "power", "freeze", "restart"])
@pytest.mark.parametrize(("hubs", "router"), [(2, "random ports"), (4, "no UDP")])
def test_no_guest_is_suspected_when_one_home_fails(fault, hubs, router):
    for seed in SEEDS:
        lose_one_home(fault, hubs, router, seed)


def test_guests_stay_with_far_homes_while_the_near_ones_are_full():
    world, hubs, shops = hubs_and_shops(4, 2, 1, settings=Settings.wan())
    full, far = hubs[:2], hubs[2:]
    world.guests_max = dict.fromkeys(full, 0)
    for hub in far:
        for shop in shops:
            world.network.delays[hub, shop] = world.network.delays[shop, hub] = 0.03
    world.run(15.0)
    before = records(world)
    world.run(130.0)
    assert world.alarms == []
    assert records(world) == before
    assert {world.swim(site).record.homes for site in shops} == {tuple(sorted(far))}
    world.guests_max.clear()
    world.run(260.0)
    assert world.alarms == []
    assert {world.swim(site).record.homes for site in shops} == {tuple(sorted(full))}


@pytest.mark.parametrize("fault", ["leave", "kill", "power", "new address", "cut"])
@pytest.mark.parametrize("sites_per_shop", [1, 2])
def test_the_cluster_heals_when_its_only_hub_returns(fault, sites_per_shop):
    for seed in SEEDS:
        world, hubs, shops = settled(1, 4 // sites_per_shop, seed, sites_per_shop=sites_per_shop)
        for site in world.sites:
            world.checks.stranded(site, world.now + 1000.0)
        if fault == "cut":
            cut_both_ways(world, hubs, shops)
        elif fault == "leave":
            world.leave(hubs[0])
        else:
            world.kill(hubs[0], host=fault != "kill")
        world.run(600.0 if PROVES else 60.0)
        returned_at = world.now
        if fault == "new address":
            world.move(hubs[0], "203.0.113.99")
        world.network.heal() if fault == "cut" else world.start(hubs[0])
        assert world.until_converged(15.0 if sites_per_shop == 1 else 45.0, 0.5) is not None
        world.run(10.0)
        if sites_per_shop == 1:  # neighbours answer each other, and so take the rest for dead
            assert world.checks.false_deaths(returned_at) == []
        assert all(list(world.networks[site].homes) == hubs for site in shops)


@pytest.mark.parametrize("stop", [NatWorld.leave, NatWorld.kill])
def test_a_restart_of_the_only_hub_kills_no_shop(stop):
    for seed in SEEDS:
        world, (hub,), _ = settled(1, 4, seed, sites_per_shop=2)
        for site in world.sites:
            world.checks.stranded(site, world.now + 10.0)
        stop(world, hub)
        world.run(1.5)
        world.start(hub)
        world.run(15.0)
        assert [verdict for verdict in world.checks.verdicts if verdict.subject != hub] == []
        assert world.has_converged()


# --- random faults -------------------------------------------------------------------------------
@pytest.mark.parametrize(("sites", "seeds"), [(10, portion(400, 80)), (20, portion(60, 60))])
def test_every_rule_holds_with_nine_of_ten_sites_hidden(sites, seeds):
    lives = [live_behind_nat(seed, sites=sites) for seed in range(1, seeds + 1)]
    assert {ending.seed: ending.broken for ending in lives if ending.broken} == {}


def test_one_seed_gives_one_trace():
    assert live_behind_nat(17).trace == live_behind_nat(17).trace


# --- mutants -------------------------------------------------------------------------------------
class AcksToTheRecord(GossipPaths):
    def hops(self, target, endpoint, message, now):
        if isinstance(message, Ack):
            return [Hop(target, Address(endpoint.host, endpoint.mesh_port))]
        return super().hops(target, endpoint, message, now)


class RepeatsThroughOneHome(GossipPaths):
    def hops(self, target, endpoint, message, now):
        hops = super().hops(target, endpoint, message, now)
        homes = [hop for hop in hops if hop.site != target]
        return [hop for hop in hops if hop not in homes[1:]] if isinstance(message, Ping) else hops


class BelievesEveryRefusal(GossipPaths):
    def is_its_port(self, *_):
        return True


@pytest.mark.parametrize(
    ("paths", "scenario", "rule"),
    [
        (AcksToTheRecord, partial(idle, "kept ports", 1, 2), "every ping is answered"),
        (RepeatsThroughOneHome, partial(lose_one_home, "freeze", 2, "random ports"), "no guest is suspected"),
        (BelievesEveryRefusal, partial(idle, "kept ports", 1, 2), "nobody is suspected"),
    ],
)
def test_a_mutant_fails_a_scenario_that_passes_without_it(paths, scenario, rule):
    mutant = type("Mutant", (NatWorld,), {"paths_class": paths})
    for seed in range(1, 30):
        try:
            scenario(seed=seed, world=mutant)
        except AssertionError as error:
            broken = str(error)
            break
    else:
        pytest.fail("no seed shows the fault")
    assert rule in broken
    scenario(seed=seed)
