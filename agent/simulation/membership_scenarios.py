"""Scenarios of the membership simulation: a tour with measurements, and random faults followed by agreement."""

import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Callable
from dataclasses import dataclass, replace
from statistics import median

from agent.foundation.ids import SiteId
from agent.logic.membership.settings import Settings
from agent.logic.membership.swim import Swim
from agent.simulation.membership_chaos import LAN, TROUBLE_S, MembershipUnderTest, live
from agent.simulation.membership_nat_chaos import live_behind_nat
from agent.simulation.membership_world import MembershipWorld
from agent.simulation.network import Faults

CONVERGED_WITHIN_S = 60.0


def fleet(
    sites: int,
    seed: int,
    *,
    settings: Settings | None = None,
    faults: Faults | None = None,
    measures_bytes: bool = False,
    machine: Callable[..., Swim] = Swim,
) -> tuple[MembershipWorld, list[SiteId]]:
    """Create a cluster of ``sites`` that start at once; all but the first join through the first."""
    world = MembershipWorld(
        seed=seed,
        settings=Settings.lan() if settings is None else settings,
        faults=replace(LAN) if faults is None else faults,
        measures_bytes=measures_bytes,
        machine=machine,
    )
    ids = [world.add(0)]
    ids += [world.add(index, seeds=ids[:1]) for index in range(1, sites)]
    return world, ids


@dataclass(slots=True)
class ScenarioTimings:
    """Measurements of the tour in virtual seconds; None if it took too long."""

    join_s: float | None = None
    bytes_per_s: float = 0.0
    death_first_s: float | None = None
    death_all_s: float | None = None
    restart_s: float | None = None
    heal_s: float | None = None
    false_deaths: int = 0

    @property
    def is_good(self) -> bool:
        """Whether everything happened in time, without a false death."""
        times = (self.join_s, self.death_all_s, self.restart_s, self.heal_s)
        return None not in times and self.false_deaths == 0


def tour(sites: int, seed: int, seconds: float) -> ScenarioTimings:
    """Join; idle; a tenth of the sites fails and returns; half is cut off and reconnected. At least 60 s long."""
    assert sites >= 2, "membership needs another site"  # noqa: PLR2004
    world, ids = fleet(sites, seed, measures_bytes=True)
    idle_s = max(20.0, seconds - 60.0)
    result = ScenarioTimings(join_s=world.until_converged(CONVERGED_WITHIN_S))
    world.run(10.0)
    before = sum(site.bytes_sent for site in world.sites.values())
    world.run(idle_s)
    sent = sum(site.bytes_sent for site in world.sites.values()) - before
    result.bytes_per_s = sent / idle_s / sites

    gone = ids[1 : 1 + max(1, sites // 10)]
    killed_at = world.now
    for site in gone:
        world.kill(site, host=True)
    if sites > 2:  # noqa: PLR2004 - the last one of two cannot tell who is gone
        world.until_converged(CONVERGED_WITHIN_S)
        times = [v.at - killed_at for v in world.checks.verdicts if not v.was_running]
        if len(times) >= len(gone) * (sites - len(gone)):
            result.death_first_s, result.death_all_s = median(times), max(times)
    else:
        result.death_all_s = 0.0
    for site in gone:
        world.start(site, seeds=ids[:1])
    result.restart_s = world.until_converged(CONVERGED_WITHIN_S)

    result.false_deaths = len(world.checks.false_deaths())
    half = ids[: sites // 2], ids[sites // 2 :]
    world.network.cut(*half)
    world.network.cut(*reversed(half))
    world.run(20.0)
    world.network.heal()
    result.heal_s = world.until_converged(CONVERGED_WITHIN_S)
    return result


def add_arguments(parser: ArgumentParser) -> None:
    """Add the options of ``python -m agent.simulation membership``."""
    parser.add_argument("--sites", type=int, default=10)
    parser.add_argument("--seed", type=int, default=1, help="first seed")
    parser.add_argument("--seeds", type=int, default=1, help="how many, from the first on")
    parser.add_argument("--seconds", type=float, default=TROUBLE_S, help="virtual time of trouble")
    parser.add_argument("--link", choices=("lan", "auto"), default="lan", help="the setting of the sites in chaos")
    kind = parser.add_mutually_exclusive_group()
    kind.add_argument("--nat", action="store_true", help="nine of ten sites are behind routers")
    kind.add_argument(
        "--tour", action="store_true", help="no chaos: join, idle, lose a tenth, cut in half; print measurements"
    )


def run(args: Namespace) -> int:
    """Run and print the result; return 0 if every rule held (and the tour was in time)."""
    if args.tour:
        return _report(tour(args.sites, args.seed, args.seconds))
    settings = Settings.auto() if args.link == "auto" else Settings.lan()
    bad = 0
    for seed in range(args.seed, args.seed + args.seeds):
        if args.nat:
            ending = live_behind_nat(seed, sites=args.sites, seconds=args.seconds, settings=settings)
        else:
            ending = live(seed, sites=args.sites, seconds=args.seconds, parts=MembershipUnderTest(settings=settings))
        bad += bool(ending.broken)
        if args.seeds == 1:
            sys.stdout.write("\n".join(("virtual s  what happened", *ending.account)) + "\n\n")
        text = f"agreed after {ending.agreed_after_s:.1f} s" if not ending.broken else ending.broken
        sys.stdout.write(
            f"seed {seed}: {text}; ended at {ending.at:.3f} s; a site sent at most "
            f"{ending.packets_per_s} packets unasked and {ending.bytes_per_s} bytes in one second, "
            f"{ending.rumors_waiting} rumors waited at most; trace {ending.trace[:12]}\n"
        )
        if ending.broken:
            options = f"--seed {seed} --sites {args.sites} --seconds {args.seconds:g} --link {args.link}"
            options += " --nat" * args.nat
            sys.stdout.write(f"  replay: python -m agent.simulation membership {options}\n")
    return 1 if bad else 0


def _report(result: ScenarioTimings) -> int:
    lines = (
        ("all know all after", result.join_s, "s"),
        ("idle UDP, sent by each site", result.bytes_per_s, "B/s"),
        ("a tenth vanishes: median detection after", result.death_first_s, "s"),
        ("a tenth vanishes: last detection after", result.death_all_s, "s"),
        ("they restart: all agree after", result.restart_s, "s"),
        ("half is cut off 20 s: healed after", result.heal_s, "s"),
        ("deaths declared of running sites", float(result.false_deaths), ""),
    )
    for name, value, unit in lines:
        text = "never" if value is None else f"{value:.2f} {unit}".rstrip()
        sys.stdout.write(f"{name:<42}{text}\n")
    return 0 if result.is_good else 1
