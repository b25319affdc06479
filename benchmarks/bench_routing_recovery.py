"""Time that requests lose against the best choice of site, during and after disturbances (simulated).

Run: make bench-routing_recovery      (or: python benchmarks/bench_routing_recovery.py [FOLDER])
With FOLDER, the gateways of the checkout there are measured too, as "before".

The gateway's real admission, routing, retries and hedging run in virtual time; workers, network and gossip are
simulated. One site without the model sends requests at random times for 150 s, to fleets of two, three and eight sites
with two runners each. The fastest site needs 20 ms for an item, the others 40 to 400 ms, each run ± 15 %. Round trips
take 2 to 12 ms. The *best choice* knows all true speeds and queues, sends each request where it ends first, and has no
cold start. A figure is the excess of the mean latency over that of the best choice, averaged over the runs, with their
range. A failed request counts as 60 s. The seed was not used while the router was developed.

The fastest site is disturbed until second 60. It runs a *long list* of 1,000 items, for its own application or
*forwarded*; the list itself is not counted. It is away for 30 s in a *drain*, and also loses its measurements in a
*restart*. After a *cold start*, its first run takes 3 s longer. In a *slow spell* it is 30 times slower for 30 s. With
*mixed sizes*, every tenth request has up to 50 items, throughout the run. Generated text is not measured.

Slow spells lose most over the whole run. At 20 requests a second, most of the loss is in the fleet of two, which the
spell overloads. The best choice knows when the spell will end, and queues requests at the slow site for that moment;
without this knowledge, it loses about 60 % there itself. At the low rate, two requests are late before a site counts as
slow, and its recovery shows only with the next trial copy.
"""

import json
import os
import statistics
import subprocess
import sys
from pathlib import Path

import harness
from report import publish, row

SEEDS = ("101",)
TABLES = {
    "time lost from 30 s after the disturbance": ("recovered", 10.0),
    "time lost in the whole run, including the disturbance": ("whole", 10.0),
    "extra requests: hedges, retries and trial copies": ("copies", None),
}
"""The figure and its goal, by title."""


def main() -> int:
    """Measure and publish."""
    parser = harness.argument_parser(__doc__)
    parser.add_argument("folder", nargs="?", type=Path)
    folder = parser.parse_args().folder
    ours, others = measure(Path(__file__).parents[1]), {"before": measure(folder)} if folder else {}
    tables = {
        title: [
            row(
                situation,
                [run[figure] for run in runs],
                "%",
                goal,
                others={
                    name: statistics.mean(run[figure] for run in found[situation]) for name, found in others.items()
                },
                of=statistics.mean,
            )
            for situation, runs in ours.items()
        ]
        for title, (figure, goal) in TABLES.items()
    }
    publish("routing_recovery", tables)
    return 0


def measure(checkout: Path) -> dict[str, list[dict[str, float]]]:
    """Simulate the gateways of a checkout."""
    command = [sys.executable, str(Path(__file__).with_name("routing_recovery_world.py")), *SEEDS]
    return dict(json.loads(subprocess.check_output(command, env={**os.environ, "PYTHONPATH": str(checkout)})))


if __name__ == "__main__":
    sys.exit(main())
