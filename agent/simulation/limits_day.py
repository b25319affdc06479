"""One day of a fleet whose applications all want more than their daily quota.

Quotas are skewed: the application of rank r has ``1 + 30 / r`` times the smallest. Half count requests, and half
tokens. Each application wants 1.2 to 2 times its quota, at 1, 3, 30 or 300 sites, but at no more than one for every
ten requests of its quota. Its sites have weights by Zipf's law, and the busiest changes every three hours.

2 % of the messages are lost, a tenth of the sites is metered, and a tenth is idle. Every two hours a tenth of the sites
is cut off together with a hub; in between, a hub and 1 % of the other sites are killed and started again.
"""

from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from typing import Final

from agent.features.applications.logic.limits.allowance import METERED
from agent.features.applications.logic.limits.terms import DAY_S
from agent.simulation.limits_world import LimitsWorld, SimulatedSite
from agent.wire.limit_messages import Limit

HUBS: Final = 8
HOUR_S: Final = 3600
SPREADS: Final = (1, 3, 30, 300)
TOKENS_MAX: Final = 1000
LAST_REQUEST_S: Final = DAY_S - 60


@dataclass(frozen=True, slots=True)
class Day:
    """What was measured."""

    errors: list[float]
    """For each application, how much more than its quota was billed, as a part of the quota."""
    requests: int
    reports: int
    sent_bytes: int
    idle_bytes: int
    """Sent by all idle sites together, without their answers to recounts."""


def run_day(sites: int, applications: int, smallest_requests: int, cut_s: float = 600.0, seed: int = 0) -> Day:
    """Simulate the day."""
    sizes = {f"app-{rank}": round(smallest_requests * (1 + 30 / rank)) for rank in range(1, applications + 1)}
    limits = {name: {Limit.REQUESTS_PER_DAY: size} for name, size in sizes.items()}
    for name in list(sizes)[::2]:
        limits[name] = {Limit.TOKENS_PER_DAY: sizes[name] * TOKENS_MAX // 2}
    world = LimitsWorld(limits, sites, HUBS, loss=0.02, seed=seed)
    rng = world.rng
    idle = world.sites[-sites // 10 :]
    busy = world.sites[HUBS : -len(idle)]
    for site in rng.sample(busy, sites // 10):
        site.pace = METERED

    for name, size in sizes.items():
        used = rng.sample(busy, min(len(busy), rng.choice(SPREADS), size // 10))
        _plan_requests(world, name, used, round(size * rng.uniform(1.2, 2.0)))
    for begun_s in range(HOUR_S, DAY_S, 2 * HOUR_S):
        away = [rng.choice(world.hubs), *rng.sample(busy + idle, sites // 10)]
        world.at(begun_s, partial(world.cut, away))
        world.at(begun_s + cut_s, partial(world.cut, away, 0))
        for site in (rng.choice(world.hubs), *rng.sample(busy + idle, max(1, sites // 100))):
            world.at(begun_s - rng.uniform(0, HOUR_S), partial(world.restart, site))
    world.run(DAY_S - 1)

    errors = []
    for name, quotas in limits.items():
        for limit, size in quotas.items():
            billed = world.tokens if limit is Limit.TOKENS_PER_DAY else world.requests
            errors.append(billed[name] / size - 1)
    sent_bytes = sum(site.sent_bytes for site in world.sites)
    return Day(errors, world.requests.total(), world.reports, sent_bytes, sum(site.sent_bytes for site in idle))


def _plan_requests(world: LimitsWorld, application: str, sites: list[SimulatedSite], requests: int) -> None:
    rng = world.rng
    weights = list(accumulate(1 / rank for rank in range(1, len(sites) + 1)))
    moments = sorted((rng.uniform(0, LAST_REQUEST_S) for _ in range(requests)), reverse=True)

    def ask() -> None:
        (rank,) = rng.choices(range(len(sites)), cum_weights=weights)
        shift = int(world.now // (3 * HOUR_S)) * (1 + len(sites) // 8)
        tokens = rng.randint(1, TOKENS_MAX)
        world.ask(sites[(rank + shift) % len(sites)], application, tokens, TOKENS_MAX, takes_s=tokens / 100)
        if moments:
            world.at(moments.pop(), ask)

    world.at(moments.pop(), ask)
