"""Clusters in which nine of ten sites are behind routers: how to build one, and its random faults.

The rules are those of ``membership_encrypted_world_checks``. A shop that reaches no hub counts as cut off.
"""

from dataclasses import replace

from agent.foundation.ids import SiteId
from agent.logic.membership.settings import Settings
from agent.logic.site.mesh.peer_candidate_addresses import HELLO_RETRY
from agent.simulation.membership_chaos import (
    AGREED_WITHIN_S,
    TROUBLE_S,
    Chaos,
    MembershipSeedResult,
    MembershipUnderTest,
)
from agent.simulation.membership_nat_world import NatWorld
from agent.simulation.nat import SILENT_S
from agent.simulation.network import Faults

SITES_PER_HUB = 10
INTERNET = Faults(delay_min_s=0.005, delay_mean_s=0.005)
"""A round trip takes about 20 ms."""
ROUTERS: dict[str, dict[str, bool]] = {
    "kept ports": {},
    "random ports": {"keeps_ports": False},
    "refusing": {"is_refusing": True},
    "no UDP": {"passes_udp": False},
}


def _scale_bounds(world: NatWorld, sites: int) -> None:
    """The limits of traffic are made for ten sites, whose rumors do not fill the packets."""
    bounds, factor = world.checks.bounds, min(4, max(1, sites // 10))
    world.checks.bounds = replace(
        bounds, packets_per_s=factor * bounds.packets_per_s, bytes_per_s=factor * bounds.bytes_per_s
    )


def hubs_and_shops(
    hubs: int,
    shops: int,
    seed: int,
    *,
    routers: tuple[str, ...] = tuple(ROUTERS),
    sites_per_shop: int = 1,
    metered_shops: int = 0,
    settings: Settings | None = None,
    world: type[NatWorld] = NatWorld,
) -> tuple[NatWorld, list[SiteId], list[SiteId]]:
    """Start hubs, and sites in shops that all use the same private addresses; they join through the first hub."""
    sites = hubs + shops * sites_per_shop
    made = world(seed=seed, faults=replace(INTERNET), settings=settings or Settings.lan())
    _scale_bounds(made, sites)
    made.metered = frozenset(range(sites - metered_shops * sites_per_shop, sites))
    hosts = [f"203.0.113.{number + 1}" for number in range(hubs)]
    for shop in range(shops):
        lan = made.add_router(**ROUTERS[routers[shop % len(routers)]])
        hosts += [f"{lan}/192.168.1.{2 + (shop + place) % 3}" for place in range(sites_per_shop)]
    ids: list[SiteId] = []
    for index, host in enumerate(hosts):
        ids.append(made.install(index, host, ids[:1]))
    return made, ids[:hubs], ids[hubs:]


class NatChaos(Chaos):
    """The faults of ``Chaos``, and those of routers and home connections."""

    world: NatWorld
    agreed_within_s = AGREED_WITHIN_S + HELLO_RETRY.max_s
    """Return the time to agree. Sites that were cut off from all hubs together find a hub again as a seed."""

    def __init__(self, seed: int, *, sites: int, seconds: float, parts: MembershipUnderTest) -> None:
        """As ``Chaos``; the first tenth of the sites are hubs."""
        super().__init__(seed, sites=sites, seconds=seconds, parts=parts)
        self._hub_count = max(1, sites // SITES_PER_HUB)
        _scale_bounds(self.world, sites)
        self._actions += ((3, self._renumber), (3, self._break_connections))

    def _hubs(self) -> list[SiteId]:
        return self.ids[: self._hub_count]

    def _new_host(self) -> str:
        """A hub's address at first; then one in a shop, now and then in the same shop as the last."""
        self._next_host += 1
        if len(self.ids) < self._hub_count:
            return f"203.0.113.{self._next_host}"
        lans = list(self.world.routers)[-1:]
        if not lans or self.rng.randrange(4):
            lans = [self.world.add_router(**self.rng.choice(list(ROUTERS.values())))]
        hosts = (f"{lans[0]}/192.168.1.{last}" for last in range(self.rng.randint(2, 4), 255))
        return next(host for host in hosts if host not in self.world.hosts)

    def _seeds(self) -> list[SiteId]:
        return self.rng.sample(self._hubs(), self._hub_count)

    def _run(self, for_s: float) -> None:
        world = self.world
        hubs = [hub for hub in self._hubs() if self.checks.is_sound(hub, world.now)]
        for site in self.ids:
            if not any(world.network.is_connected(site, hub) for hub in hubs):
                self.checks.stranded(site, world.now + for_s)
        super()._run(for_s)

    def _end(self) -> None:
        self._run(0.5)  # a hub that leaves has stopped by then
        for hub in self._hubs():
            if hub in self._stopped():
                self.world.network.pause(hub, 0.0)
                self.world.start(hub)
                self._log(f"{self.names[hub]} starts")
        super()._end()

    # --- hubs keep their role --------------------------------------------------------------------
    def _replaceable(self, sites: list[SiteId]) -> list[SiteId]:
        return [site for site in sites if site not in self._hubs()]

    def _host_for(self, site: SiteId) -> str:
        if site not in self._hubs():
            return self._new_host()
        self._next_host += 1
        return f"203.0.113.{self._next_host}"

    # --- actions ---------------------------------------------------------------------------------
    def _renumber(self) -> None:
        lan = self.world.lan(self.rng.choice(self._replaceable(self.ids)))
        behind = [site for site in self.ids if self.world.lan(site) == lan]
        for site in behind:
            self.checks.stranded(site, self.world.now)
        self.world.renumber(lan)
        self._log(f"the router of {self._all(behind)} gets a new address")

    def _break_connections(self) -> None:
        if shops := self._replaceable(self._free()):
            site = self.rng.choice(shops)
            self.world.break_connections(site, is_silent=True)
            self.checks.stranded(site, self.world.now + SILENT_S)
            self._log(f"the router of {self.names[site]} forgets its connections")


def live_behind_nat(
    seed: int,
    *,
    sites: int = 10,
    seconds: float = TROUBLE_S,
    world: type[NatWorld] = NatWorld,
    settings: Settings | None = None,
) -> MembershipSeedResult:
    """As ``membership_chaos.live``."""
    parts = MembershipUnderTest(world=world, settings=settings or Settings.lan())
    return NatChaos(seed, sites=sites, seconds=seconds, parts=parts).live()
