"""``python -m agent.simulation fleet``: runs the phases, and prints their figures."""

import sys
from argparse import ArgumentParser, Namespace
from collections import Counter

from agent.simulation.fleet.phases import PHASES, has_failed, run_phase
from agent.simulation.fleet.scenario import FleetScenario
from agent.simulation.fleet.world import Fleet

PUBLIC_SITES_MIN = 4
"""A job's committee needs three, and one may have died."""


def add_arguments(parser: ArgumentParser) -> None:
    """Add the options of ``python -m agent.simulation fleet``."""
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--sites", type=int, default=100)
    parser.add_argument("--link", choices=("auto", "lan", "wan"), default="wan")
    parser.add_argument("--hidden", type=float, default=0.3, help="share of sites behind NAT")
    parser.add_argument(
        "--phases",
        nargs="+",
        choices=list(PHASES)[1:],
        default=list(PHASES)[1:],
        metavar="PHASE",
        help=f"after the start: {', '.join(list(PHASES)[1:])}",
    )
    parser.add_argument("--traffic", action="store_true", help="show what the bytes were sent for")


def run(args: Namespace) -> int:
    """Return 1 if a phase has failed, and 2 if no such fleet can be simulated."""
    if not 0 <= args.hidden < 1 or args.sites * (1 - args.hidden) < PUBLIC_SITES_MIN:
        print(
            f"this cluster cannot be simulated: home relays and committees need {PUBLIC_SITES_MIN} public sites;"
            " raise --sites, or lower --hidden (a share from 0 to below 1)",
            file=sys.stderr,
        )
        return 2
    fleet = Fleet(FleetScenario(args.sites, args.seed, args.link, hidden_share=args.hidden))
    is_failed = False
    for name in ("start", *args.phases):
        began, calls = fleet.now, Counter(fleet.called)
        before = sum((host.sent for host in fleet.hosts), Counter[str]())
        figures = run_phase(fleet, name)
        shown = ", ".join(f"{what} {value:.3g}" for what, value in figures.items())
        print(f"{name} ({fleet.now - began:.0f} s): {shown}", flush=True)
        if args.traffic:
            sent = sum((host.sent for host in fleet.hosts), Counter[str]()) - before
            for unit, scale, counts in (("kB", 1e3, sent), ("calls", 1, fleet.called - calls)):
                each = (f"{what} {n / scale / args.sites:.3g}" for what, n in counts.most_common())
                print(f"    {unit} a site: {', '.join(each)}", flush=True)
        is_failed = is_failed or has_failed(figures)
    return int(is_failed)
