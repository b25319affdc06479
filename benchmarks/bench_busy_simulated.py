"""For how much of the time 20 and 200 simulated sites train a billion parameters, on links of 1 Gbit/s and 50 ms.

Run: make bench-busy_simulated        (or: python benchmarks/bench_busy_simulated.py [--most N] [--seeds N])

Rounds have five minutes of training, in which 2 % of the sites fall silent, each at a random moment. Two to ten minutes
later such a site comes back, or a new one takes its place. The job has `update_bits = 4`, `result_bits = 4`,
`overlap = 0.2`, an outer optimizer and a range for each site. *Plain* has only the outer optimizer. It
runs for three rounds at 20 sites; at 200, the aggregator would need almost two hours to receive a round's updates.

The state machines are real. Links, disks, membership and work are simulated (`agent/simulation/busy`): a loss is
noticed after 17 to 21 s, and the work takes the time of a host with four cores and a disk of 2 GB/s. Sites neither
fetch shards nor evaluate. Shares are of the time in which a site is up. A site *catches up* from its start to its first
step. Steps are not *counted* if their site is lost before the round is committed, or if it delivers too late.
Without losses (`python -m agent.simulation busy --sites 200 --lost 0`), the busiest site sends as much as the median.
"""

import tempfile
from dataclasses import replace
from pathlib import Path

import harness
from report import Row, publish, row

from agent.simulation.busy.command import setting_for
from agent.simulation.busy.world import BusyWorld, Measured

ROUNDS = {20: 20, 200: 5}
"""By the number of sites; at 200, each round takes about half a minute to simulate."""
PLAIN_ROUNDS = {20: 3}
GOAL_PERCENT = 95.0
FIGURES = (
    ("busy", "sites train", 100, "%"),
    ("busy_once_caught_up", "sites that have caught up train", 100, "%"),
    ("counted", "sites make steps that are counted", 100, "%"),
    ("round_s", "a round takes", 1, "s"),
    ("sent_most", "the busiest site sends in a round", 1, "float32 models"),
    ("sent_median", "the median site sends in a round", 1, "float32 models"),
)


def simulated(sites: int, seeds: int, *, is_plain: bool) -> list[Measured]:
    """Return the figures of each seed."""
    if not (rounds := (PLAIN_ROUNDS if is_plain else ROUNDS).get(sites)):
        return []
    setting = replace(setting_for(sites, is_plain=is_plain), rounds=rounds)
    runs = []
    for seed in range(1, 1 + seeds):
        runs.append(BusyWorld(seed, setting).run())
        print(sites, "plain" if is_plain else "small", runs[-1], flush=True)
        assert not runs[-1].violations
    return runs


def rows_of(small: list[Measured], plain: list[Measured]) -> list[Row]:
    """Return the table for one number of sites."""
    return [
        row(
            name,
            [factor * getattr(run, figure) for run in small],
            unit,
            GOAL_PERCENT if figure == "busy" else None,
            is_least=True,
            others={"plain": [factor * getattr(run, figure) for run in plain]} if plain else {},
        )
        for figure, name, factor, unit in FIGURES
    ]


def work_rows() -> list[Row]:
    """Return the measurements behind the simulated host's speeds."""
    from busy_speeds import Rounds  # only this needs PyTorch

    with tempfile.TemporaryDirectory() as folder:
        rounds = Rounds(Path(folder))
        for number in range(1, 5):
            rounds.run(number)
    return [row(work, seconds[1:], "s") for work, seconds in rounds.cpu_s.items()]  # the first round has no state


def main() -> int:
    """Measure and publish."""
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--most", type=int, default=max(ROUNDS), help="sites")
    parser.add_argument("--seeds", type=int, default=3)
    args = parser.parse_args()
    for sites in ROUNDS:
        if sites <= args.most:
            small, plain = (simulated(sites, args.seeds, is_plain=is_plain) for is_plain in (False, True))
            publish("busy_simulated", {f"{sites} sites": rows_of(small, plain)})
    publish("busy_simulated", {"User CPU time of the real code for a billion parameters": work_rows()})
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
