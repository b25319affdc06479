"""Faults that the tests of membership cause on a LAN and on a WAN alike."""

from agent.foundation.ids import SiteId
from agent.logic.membership.events import LocalChanged
from agent.simulation.membership_world import MembershipWorld


def cut_both_ways(world: MembershipWorld, some: list[SiteId], others: list[SiteId]) -> None:
    world.network.cut(some, others)
    world.network.cut(others, some)


def death_times(world: MembershipWorld, within_s: float, *, host: bool) -> list[float]:
    """Kill a random site; return the seconds until each survivor declares it dead."""
    victim, lost_at = world.rng.choice(world.running()), world.now
    world.kill(victim, host=host)
    world.run(within_s)
    assert world.checks.false_deaths() == []
    times = [v.at - lost_at for v in world.checks.verdicts if v.subject == victim]
    assert len(times) == len(world.sites) - 1, "everybody notices, once"
    return times


def agrees_after_random_faults(world: MembershipWorld, seconds: float, gap_max_s: float) -> bool:
    """Cause random faults for ``seconds``, then none; deaths that are declared meanwhile are allowed."""
    # First all sites have to know each other: an unknown site could not be found again.
    assert world.until_converged(60.0) is not None
    rng, faults, ids, end = world.rng, world.network.faults, list(world.sites), world.now + seconds
    calm_delay_s = faults.delay_mean_s
    faults.loss, faults.duplicate = rng.choice((0.0, 0.1, 0.3)), rng.choice((0.0, 0.1))
    faults.delay_mean_s = rng.choice((calm_delay_s, 0.02, 0.1))
    while world.now < end:
        _some_fault(world, ids)
        world.run(rng.uniform(0.1, gap_max_s))
    world.network.heal()
    faults.loss, faults.duplicate, faults.delay_mean_s = 0.0, 0.0, calm_delay_s
    for site in world.sites.values():
        site.has_dead_uplink = False
    return world.until_converged(120.0, 0.5) is not None


def _some_fault(world: MembershipWorld, ids: list[SiteId]) -> None:
    rng, running = world.rng, world.running()
    stopped = [site for site in ids if site not in running]
    match rng.choice(("kill", "start", "cut", "heal", "pause", "change", "uplink")):
        case "kill" if len(running) > len(ids) // 2:
            world.kill(rng.choice(running), host=rng.choice((True, False)))
        case "start" if stopped:
            world.start(rng.choice(stopped))
        case "cut":
            some = rng.sample(ids, rng.randint(1, len(ids) - 1))
            others = [site for site in ids if site not in some]
            world.network.cut(some, others)
            if rng.choice((True, False)):
                world.network.cut(others, some)
        case "heal":
            world.network.heal()
        case "pause":
            world.pause(rng.choice(ids), rng.uniform(0.5, 8.0))
        case "change":
            world.change(rng.choice(running), LocalChanged(capacity=rng.uniform(1, 9)))
        case "uplink":
            site = world.sites[rng.choice(ids)]
            site.has_dead_uplink = not site.has_dead_uplink
