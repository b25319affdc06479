"""Simulated training jobs under faults: safety violations and simulation speed.

Run: make bench-jobs_simulated      (or: python benchmarks/bench_jobs_simulated.py [--jobs N])
It takes about twenty minutes on two cores.

Each seed is one job of 4 to 14 sites (``agent.simulation.job_chaos``) with packet loss, duplicates, partitions,
pauses, clock jumps, slow disks, killed aggregators, lost disks, and up to four committee members lost one after
another. ``job_checks``, which shares no code with the machines, checks the rules. ``make prove`` runs seeds 1 to 500.
"""

import os
from concurrent.futures import ProcessPoolExecutor
from itertools import chain
from multiprocessing import get_context

import harness
from report import publish, row

from agent.simulation.job_chaos import JobSeedResult, live_all, totals_of

FIRST = 501
SEEDS_EACH = 25


def main() -> None:
    """Measure and publish."""
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--jobs", type=int, default=10_000)
    jobs = parser.parse_args().jobs
    parts = [range(first, min(first + SEEDS_EACH, FIRST + jobs)) for first in range(FIRST, FIRST + jobs, SEEDS_EACH)]
    with ProcessPoolExecutor(mp_context=get_context("spawn")) as executor:
        endings: list[JobSeedResult] = list(chain.from_iterable(executor.map(live_all, parts)))
    cpu_s = os.times().children_user + os.times().children_system
    totals = totals_of(endings)
    for ending in endings:
        if ending.broken:
            print(f"seed {ending.seed}: {ending.broken[:3]}")
    rules = chain.from_iterable(ending.broken for ending in endings)
    late = [rule for rule in rules if "long after the last fault" in rule]
    rows = [
        row("jobs that broke a rule", totals["broken"], "", 0),
        row("jobs that did not end", len(late), "", 0),
        row("rounds committed", totals["rounds"], ""),
        row("aggregators elected", totals["epochs"], ""),
        row("committee members replaced", totals["members replaced"], ""),
        row(
            "slowest recovery: from the last fault until all sites have the whole history (virtual time)",
            max(ending.settled_s for ending in endings),
            "s",
        ),
        row("jobs simulated in a second of CPU time", jobs / cpu_s, ""),
    ]
    publish("jobs_simulated", {f"{jobs} jobs": rows})


if __name__ == "__main__":
    main()
