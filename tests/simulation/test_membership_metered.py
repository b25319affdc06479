"""Sites on metered links: little traffic, and still a living part of the mesh."""

import pytest

from agent.logic.membership.events import CatalogGrew, LocalChanged
from agent.logic.membership.settings import Settings
from agent.simulation.membership_world import MembershipWorld
from agent.simulation.network import Faults
from agent.wire.gossip import CatalogChange

DAY_S = 86_400
BYTES_A_DAY_MAX = 1_500_000
"""Of gossip, sent and received; calls and health checks have the rest of the 5 MB."""


def fleet(plain, metered, seed=5):
    world = MembershipWorld(
        seed=seed, settings=Settings.wan(), faults=Faults(0.005, 0.0, 0.0, 0.01), measures_bytes=True
    )
    world.metered = frozenset(range(plain, plain + metered))
    first = world.add(0)
    rest = [world.add(index, [first]) for index in range(1, plain + metered)]
    assert world.until_converged(60) is not None
    world.run(60)
    return world, [first, *rest][:plain], [first, *rest][plain:]


def wait(world, most_s, condition):
    for _ in range(int(most_s)):
        if condition():
            return True
        world.run(1.0)
    return False


def states(world, site):
    return {world.swim(other).members()[site].state for other in world.running() if other != site}


@pytest.mark.parametrize(("plain", "metered"), [(6, 2), (1, 3), (0, 3)])
def test_idle_metered_sites_take_little_and_nobody_is_suspected(plain, metered):
    world, _, thrifty = fleet(plain, metered)
    before = {site: world.sites[site].bytes_sent + world.sites[site].bytes_received for site in thrifty}
    world.run(600)
    for site in thrifty:
        taken = world.sites[site].bytes_sent + world.sites[site].bytes_received - before[site]
        assert taken * DAY_S / 600 < BYTES_A_DAY_MAX
    assert all(states(world, site) == {"alive"} for site in world.sites)
    assert not any(site.is_isolated for site in world.sites.values())


def test_what_matters_reaches_a_metered_site_soon():
    world, plain, thrifty = fleet(10, 2)
    told = set()
    send = world._send

    def spy(site, effect):
        if isinstance(effect.message, CatalogChange):
            told.add(effect.target)
        send(site, effect)

    world._send = spy
    for site in plain:
        world.change(site, LocalChanged(catalog=b"changed!"))
        world.step(site, CatalogGrew())
    assert told >= set(thrifty)
    world.kill(plain[4], host=True)
    assert wait(world, 40, lambda: states(world, plain[4]) == {"dead"})


def test_a_metered_site_that_dies_is_noticed_by_all_also_if_its_watcher_died_before():
    world, plain, thrifty = fleet(8, 2)
    below = [site for site in plain if site < thrifty[0]]
    world.kill(max(below or plain), host=True)
    world.kill(thrifty[0], host=True)
    assert wait(world, 120, lambda: states(world, thrifty[0]) == {"dead"})
    world.start(thrifty[0])
    assert wait(world, 10, lambda: states(world, thrifty[0]) == {"alive"})


def test_a_site_whose_neighbours_have_all_died_says_soon_that_it_is_alone():
    world, plain, _ = fleet(3, 0)
    for site in plain[1:]:
        world.kill(site)
    assert wait(world, 15, lambda: world.sites[plain[0]].is_isolated)
