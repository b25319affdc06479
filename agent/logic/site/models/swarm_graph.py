"""Chooses the sites from which this one fetches a large file that many want, so that all of them upload.

Each site derives the same graph from the order of the sites that want the file, without a message:

- Within a region, the sites form a sparse random graph in which each has as many readers as sources (as in Uber's
  Kraken). Each also reads the site before it, so that no group is cut off.
- The *front* of a region reads the *seeds* there: the sites that have the whole file.
- In a region without a seed, the first few sites are *entries*. They divide the file among them, and fetch it from
  other regions. Entries and the sites of seeded regions form a second such graph, whose front reads the seeds.

Sites that are metered or behind NAT read from the graph, but are no part of it while there are enough others.

A site that reads a seed keeps those sources in *reserve* that cost more to reach than this seed. So some sites
pass nothing on to the seed's region. They *spare* the seed, and read the sites that do.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from math import gcd, inf
from random import Random
from typing import Final

from agent.foundation.ids import SiteId
from agent.logic.distribution.fetch_events import SourceRole
from agent.logic.site.models.site_regions import RADIUS_S, Region

FRONT: Final = 8
"""Readers of a lone seed. With fewer, slow ones would hold up all; with more, each chunk would leave it later."""
SEEDS: Final = 4
"""Seeds that a site reads, and readers that a seed gets if there are many seeds."""
NEIGHBORS: Final = 6
"""Sources in the graph. With so many, one of them nearly always has something new, even if some are slow or gone.
With more, a chunk waits longer at each site."""
ENTRIES: Final = 4
"""Of one region; several, because some may be slow or gone."""
FAR_NEIGHBORS_MIN: Final = 4

DETOUR_FACTOR, DETOUR_S = 2.0, 2 * RADIUS_S
"""A source is distant if its round trip exceeds so many times the seed's, and so much more. That finds satellite links,
and regions that neither labels nor coordinates show yet. Sites on like links are never distant from each other."""
LAN_S: Final = 0.003
"""A site behind NAT that answers so fast is in the same network, and needs no relay."""

OPEN, HIDDEN, METERED = range(3)
"""What it costs to upload: nothing, a relay's bandwidth, or money."""


@dataclass(frozen=True, slots=True)
class Swarm:
    """The living sites that have or want a file."""

    me: SiteId
    fetchers: Sequence[SiteId]
    """In the agreed order, with this site."""
    seeds: Sequence[SiteId]
    regions: Mapping[SiteId, Region]
    costs: Mapping[SiteId, int]
    """``OPEN``, ``HIDDEN`` or ``METERED`` for each site in ``regions``."""
    distance_s: Callable[[SiteId], float | None] = lambda _: None
    """The round trip from this site, if it is known."""


@dataclass(frozen=True, slots=True)
class Choice:
    """The sources of one site."""

    essential: list[SiteId]
    """Seeds, and the others that this site must know so that no chunk is fetched twice from a seed or from afar."""
    neighbors: list[SiteId]
    roles: dict[SiteId, SourceRole]
    """For those that are not simply near."""
    has_seeds: bool
    spares: Sequence[SiteId] = ()
    """The other sites of the region's graph."""


def choose_sources(
    swarm: Swarm, widening: int, best: Callable[[Sequence[SiteId], int], list[SiteId]], rng: Random
) -> Choice:
    """Return this site's sources.

    Args:
        swarm: the sites.
        widening: a factor for the fronts and the entries; above 1 if the sites in them seem to be gone or idle.
        best: picks so many of the given seeds.
        rng: for a site that has no place in the graph.
    """
    me, home = swarm.me, swarm.regions[swarm.me]
    lines: dict[Region, list[SiteId]] = {}
    for site in sorted(swarm.fetchers, key=swarm.costs.__getitem__):
        lines.setdefault(swarm.regions[site], []).append(site)
    free_seeds = [seed for seed in swarm.seeds if swarm.costs[seed] != METERED] or swarm.seeds
    seeded = {swarm.regions[seed] for seed in free_seeds}
    uploaders = {region: _uploaders(line, swarm.costs) for region, line in lines.items()}
    inner = [site for region in lines if region in seeded for site in uploaders[region]]
    entries = [site for region in lines if region not in seeded for site in uploaders[region][:ENTRIES]]
    top, near, rank = [*inner, *entries], uploaders[home], lines[home].index(me)
    neighbors = _neighbors(near, me, NEIGHBORS, rng)

    seeds, mates, far = list[SiteId](), list[SiteId](), list[SiteId]()
    if home in seeded:
        near_seeds = [seed for seed in free_seeds if swarm.regions[seed] == home]
        if rank < max(FRONT, SEEDS * len(near_seeds)) * widening or not neighbors:
            seeds = best(near_seeds, SEEDS)
        if rank < FRONT and len(near_seeds) == 1:
            mates = top[:FRONT] if len(free_seeds) == 1 else near[:FRONT]
    elif rank < ENTRIES * widening or not neighbors:
        top_rank = top.index(me) if me in top else len(top) + rank
        abroad = [site for site in top if site == me or swarm.regions[site] != home]
        far = _neighbors(abroad, me, max(FAR_NEIGHBORS_MIN, NEIGHBORS - len(neighbors)), rng)
        if top_rank < max(FRONT, SEEDS * len(free_seeds)) * widening or not far:
            seeds = best(free_seeds, SEEDS)
        mates = [*near[:ENTRIES], *(top[:FRONT] if top_rank < FRONT and len(free_seeds) == 1 else ())]
    if seeds and len(seeds) < SEEDS:  # metered seeds may have to step in
        seeds += best([seed for seed in swarm.seeds if seed not in free_seeds], SEEDS - len(seeds))

    essential = [site for site in dict.fromkeys((*seeds, *mates, *far)) if site != me]
    chosen = [*essential, *(site for site in neighbors if site not in essential)]
    partners = [site for site in lines[home] if site == me or site in mates]
    roles, spares = roles_of(chosen, partners, swarm), [site for site in near if site not in (me, *chosen)]
    return Choice(essential, chosen[len(essential) :], roles, bool(seeds), spares)


def roles_of(sources: Sequence[SiteId], partners: Sequence[SiteId], swarm: Swarm) -> dict[SiteId, SourceRole]:
    """Return the roles other than ``near``; ``partners`` are in the agreed order, and include this site."""
    me, regions = swarm.me, swarm.regions
    roles: dict[SiteId, SourceRole] = {site: "far" for site in sources if regions[site] != regions[me]}
    roles |= dict.fromkeys(_reserves(sources, swarm), "reserve")
    for seed in _spared_seeds(sources, partners, swarm):
        if roles.get(seed) != "reserve":
            roles[seed] = "far spared" if seed in roles else "spared"
    if any(regions[site] != regions[me] for site in sources):
        place = partners.index(me)
        for at, site in enumerate(partners):
            if site in sources and site not in roles:
                roles[site] = "earlier partner" if at < place else "later partner"
    return roles


def _reserves(sources: Sequence[SiteId], swarm: Swarm) -> list[SiteId]:
    """Return the sources that cost more to reach than an open seed among them."""
    regions, costs, home = swarm.regions, swarm.costs, swarm.regions[swarm.me]
    seeds = [site for site in sources if site in swarm.seeds and costs[site] == OPEN]
    if not seeds:
        return []
    is_seeded = any(regions[seed] == home for seed in seeds)
    distances = {site: distance_s for site in sources if (distance_s := swarm.distance_s(site)) is not None}
    seed_s = min((distances[seed] for seed in seeds if seed in distances), default=inf)
    spares_hidden = _has_enough_open(swarm)
    # A leaf's own access link may be most of each round trip, and would hide a detour.
    detour_s = (1.0 if _is_leaf(swarm) else DETOUR_FACTOR) * seed_s + DETOUR_S

    def is_reserve(site: SiteId) -> bool:
        is_abroad = regions[site] != home
        if not (is_seeded or is_abroad):  # the alternative is to cross between regions once more
            return False
        is_relayed = costs[site] == HIDDEN and distances.get(site, inf) > LAN_S
        is_detour = site not in seeds and distances.get(site, 0.0) > detour_s
        return (is_seeded and is_abroad) or (is_relayed and spares_hidden) or is_detour

    return [site for site in sources if costs[site] != METERED and is_reserve(site)]


def _spared_seeds(sources: Sequence[SiteId], partners: Sequence[SiteId], swarm: Swarm) -> list[SiteId]:
    """Return the seeds that this site leaves to the open sites of their region, which it reads too."""
    me, regions, costs = swarm.me, swarm.regions, swarm.costs
    supplied = {regions[site] for site in sources if site in swarm.fetchers and costs[site] == OPEN}
    is_leaf = _is_leaf(swarm)
    is_first = me == min(partners, key=costs.__getitem__)  # its region must not depend on slow sites abroad
    return [
        seed
        for seed in sources
        if seed in swarm.seeds
        and costs[seed] == OPEN
        and regions[seed] in supplied
        and (is_leaf if regions[seed] == regions[me] else not is_first)
    ]


def _is_leaf(swarm: Swarm) -> bool:
    """Whether the others avoid reading this site."""
    cost = swarm.costs[swarm.me]
    return cost == METERED or (cost == HIDDEN and _has_enough_open(swarm))


def _has_enough_open(swarm: Swarm) -> bool:
    """Whether the sites behind NAT are so few in the seeds' regions that their uplinks are not needed."""
    seeded = {swarm.regions[seed] for seed in swarm.seeds}
    counts = Counter(swarm.costs[site] for site in (*swarm.seeds, *swarm.fetchers) if swarm.regions[site] in seeded)
    return counts[HIDDEN] <= counts[OPEN]


def _uploaders(line: list[SiteId], costs: Mapping[SiteId, int]) -> list[SiteId]:
    """Return the beginning of a region's line that forms its graph."""
    found = [site for site in line if costs[site] == OPEN]
    return found if len(found) >= SEEDS else [site for site in line if costs[site] != METERED]


def _neighbors(graph: Sequence[SiteId], me: SiteId, count: int, rng: Random) -> list[SiteId]:
    """Return a site's sources in the graph, front first: the site before it, and ``count`` others."""
    size = len(graph)
    if me not in graph:
        return rng.sample(graph, min(size, count))
    if size <= count + 1:
        return [site for site in graph if site != me]
    place, shared = graph.index(me), Random(size)  # noqa: S311 - all sites must draw the same numbers
    places = {max(place - 1, 0)}
    # Each of these maps is a permutation, so it gives every site one reader. Few sites need more than ``count``.
    while len(places - {place}) <= count:
        while gcd(factor := shared.randrange(1, size), size) != 1:
            pass
        places.add((factor * place + shared.randrange(size)) % size)
    return [graph[at] for at in sorted(places) if at != place]
