"""``python -m agent.simulation busy``: for how much of the time the sites of a large job train."""

import sys
from argparse import ArgumentParser, Namespace
from dataclasses import replace
from statistics import median

from agent.simulation.busy.setting import Setting
from agent.simulation.busy.world import BusyWorld, Measured
from agent.wire.catalog_documents import RANGES_MAX


def setting_for(sites: int, *, is_plain: bool = False) -> Setting:
    """Return the setting with all means against slow links, or with none."""
    if is_plain:
        return Setting(sites=sites, bits=32, ranges=1, overlap=0.0)
    return Setting(sites=sites, ranges=min(RANGES_MAX, sites))


def add_arguments(parser: ArgumentParser) -> None:
    """Declare what ``run`` reads."""
    parser.add_argument("--seed", type=int, default=1, help="first seed")
    parser.add_argument("--runs", type=int, default=3, help="how many seeds, from the first on")
    parser.add_argument("--sites", type=int, default=20)
    parser.add_argument("--rounds", type=int, default=10, help="rounds to measure")
    parser.add_argument("--ranges", type=int, help="as in a job file; by default one for each site")
    parser.add_argument("--mbit", type=float, default=1000.0, help="Mbit/s of each site's link")
    parser.add_argument("--lost", type=float, default=0.02, help="share of the sites that is lost in each round")
    parser.add_argument("--plain", action="store_true", help="whole float32 files, and no overlap")


def run(args: Namespace) -> int:
    """Print the figures of each seed; return 0 if every rule held."""
    setting = setting_for(args.sites, is_plain=args.plain)
    setting = replace(
        setting,
        rounds=args.rounds,
        ranges=args.ranges or setting.ranges,
        link_bytes_per_s=args.mbit * 1e6 / 8,
        lost_share=args.lost,
    )
    runs = []
    for seed in range(args.seed, args.seed + args.runs):
        runs.append(measured := BusyWorld(seed, setting).run())
        sys.stdout.write(f"seed {seed}: {'WRONG' if measured.violations else 'ok'} {_describe(measured)}\n")
        for violation in measured.violations[:10]:
            sys.stdout.write(f"  {violation}\n")
        sys.stdout.flush()
    shares = [measured.busy for measured in runs]
    sys.stdout.write(f"sites train {median(shares):.1%} of the time ({min(shares):.1%} to {max(shares):.1%})\n")
    return 1 if any(measured.violations for measured in runs) else 0


def _describe(measured: Measured) -> str:
    return (
        f"busy={measured.busy:.1%} caught-up={measured.busy_once_caught_up:.1%} counted={measured.counted:.1%}"
        f" round={measured.round_s:.0f}s models-sent: most={measured.sent_most:.2f} median={measured.sent_median:.2f}"
        f" lost={measured.lost} epochs={measured.epochs}"
    )
