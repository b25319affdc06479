"""The graph in which sites fetch a large file from each other."""

from collections import Counter
from random import Random

import pytest

from agent.logic.site.models.swarm_graph import ENTRIES, FRONT, HIDDEN, METERED, NEIGHBORS, OPEN, Swarm, choose_sources

ORIGIN = 0


def choices(sites, regions=1, seeds=(ORIGIN,), cost=lambda _: OPEN):
    everyone = range(sites + 1)
    fetchers = [site for site in everyone if site not in seeds]
    places, costs = {site: ("", site % regions) for site in everyone}, {site: cost(site) for site in everyone}
    return {
        me: choose_sources(Swarm(me, fetchers, seeds, places, costs), 1, lambda some, n: list(some[:n]), Random(me))
        for me in fetchers
    }


def sources(choice):
    return [*choice.essential, *choice.neighbors]


@pytest.mark.parametrize("sites", [16, 17, 100, 128])
def test_every_site_has_readers_and_none_has_many(sites):
    readers = Counter(source for choice in choices(sites).values() for source in sources(choice))
    assert readers.pop(ORIGIN) == FRONT
    assert len(readers) == sites
    assert min(readers.values()) >= NEIGHBORS // 2
    assert max(readers.values()) <= 3 * NEIGHBORS


@pytest.mark.parametrize("regions", [1, 3, 20, 61])
@pytest.mark.parametrize("cost", [lambda _: OPEN, lambda site: site % 3, lambda _: HIDDEN, lambda _: METERED])
def test_every_site_has_a_path_to_the_origin(regions, cost):
    graph, reached = choices(60, regions, cost=cost), {ORIGIN}
    while more := {site for site, choice in graph.items() if not reached.isdisjoint(sources(choice))} - reached:
        reached |= more
    assert len(reached) == 61


def test_only_the_entries_of_a_region_without_a_seed_read_from_afar():
    graph = choices(60, regions=3, seeds=(ORIGIN, 1))
    far_readers = [site for site, choice in graph.items() if any(source % 3 != site % 3 for source in sources(choice))]
    assert far_readers == [2, 5, 8, 11]
    roles = Counter(graph[5].roles.values())
    assert (roles["earlier partner"], roles["later partner"]) == (1, ENTRIES - 2)
