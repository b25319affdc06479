"""Prints how soon a simulated LAN declares a site dead. ``bench_links.py`` runs it with each release's own code."""

import json
import sys
from itertools import permutations

from agent.simulation.membership_world import MembershipWorld, site_id
from agent.simulation.network import Faults

try:
    from agent.logic.membership.settings import Settings
except ModuleNotFoundError:  # up to 0.5
    from agent.membership.settings import Settings

SEEDS = 10
SHOP_ONE_WAY_S = 0.03
SETTLED_S, GIVE_UP_S = 90.0, 60.0


def dead_after_s(seed: int, link: str, sites: int, shops: int) -> float:
    """Cut the power of one site of the LAN, and wait until all others in it agree."""
    world = MembershipWorld(seed=seed, settings=getattr(Settings, link)(), faults=Faults(0.0, 0.0, 0.0002, 0.0002))
    for source, target in permutations(range(sites + shops), 2):
        slow_links = (source >= sites) + (target >= sites)
        world.network.delays[site_id(source), site_id(target)] = slow_links * SHOP_ONE_WAY_S
    first = world.add(0)
    for index in range(1, sites + shops):
        world.add(index, [first])
    world.run(SETTLED_S)
    others = [site_id(index) for index in range(sites)]
    lost = others.pop(seed % sites)
    world.kill(lost, host=True)
    while any(world.swim(site).members()[lost].state != "dead" for site in others):
        assert world.now < SETTLED_S + GIVE_UP_S, "the failure is not noticed"
        world.run(0.05)
    return world.now - SETTLED_S


if __name__ == "__main__":
    print(json.dumps([dead_after_s(seed, sys.argv[1], int(sys.argv[2]), int(sys.argv[3])) for seed in range(SEEDS)]))
