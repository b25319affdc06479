"""The held-out loss of `examples/pretrain` beside plain DiLoCo: in float32, with 4 bits, and with overlap.

Run: make bench-pretrain      (or: python benchmarks/bench_pretrain.py --exchanges overlap --seeds 2 3)
Each of the nine runs takes about ten minutes on two busy cores, and is published when it ends.

Four sites train a GPT with 172,352 weights. One is slower, one joins late, and the aggregator is killed. `plain` sends
float32. `small` has `update_bits = 4`, `result_bits = 4` and `ranges = 4`, and `overlap` adds `overlap = 0.2`.

The *replay* is a plain DiLoCo loop in float32 and without overlap, with the batches, learning rates and weights of
Atoll's committed updates. The difference from it is what Atoll's exchange costs. *Plain DiLoCo* has as many equal
workers in each round as Atoll had sites, and is the mean over three other orders of the rows. A negative difference
means that Atoll's loss is lower.
[The example](../../examples/pretrain/README.md#the-comparison) tells the limits of the comparison.
"""

import json
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import fmean
from typing import Any

from harness import ROOT, argument_parser
from report import Row, check_complete, leave_out, publish, row

EXCHANGES = ("plain", "small", "overlap")
SEEDS = (1, 2, 3)
GOAL_PERCENT = {"plain": 2, "small": 1, "overlap": 3}
"""From plain DiLoCo. The example allows `small` more, because the order of the rows alone can cost as much."""


def main() -> int:
    """Measure and publish."""
    parser = argument_parser(__doc__)
    parser.add_argument("--exchanges", nargs="+", choices=EXCHANGES, default=EXCHANGES)
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    args = parser.parse_args()
    failed = []
    for seed in args.seeds:
        for exchange in args.exchanges:
            title = f"{exchange}, seed {seed}"
            if figures := run_example(exchange, seed):
                publish("pretrain", {title: list_rows(figures, GOAL_PERCENT[exchange])})
            else:
                failed.append(title)
    for title in failed:
        leave_out(f"the example has failed before its comparison: {title}")
    check_complete()
    return 0


def run_example(exchange: str, seed: int) -> dict[str, Any]:
    """Return the example's figures, also if it fails because they miss its limits; empty if it has none."""
    with tempfile.TemporaryDirectory() as folder:
        options = ["--exchange", exchange, "--seed", str(seed), "--logs", folder]
        subprocess.run([sys.executable, ROOT / "examples/pretrain/run.py", *options], check=False)
        file = Path(folder, "figures.json")
        return json.loads(file.read_text()) if file.exists() else {}


def list_rows(figures: dict[str, Any], goal_percent: float) -> list[Row]:
    """Return the table of one run."""
    losses = figures["losses"]
    others = {"replay": losses["replay"], "plain DiLoCo": figures["orders"], "pooled data": losses["pooled data"]}
    rows = [row("held-out loss", losses["Atoll"], others=others, of=fmean)]
    for name in ("replay", "plain DiLoCo"):
        difference = 100 * (losses["Atoll"] / losses[name] - 1)
        limit = min(goal_percent, 100 * figures["limits"][name])
        rows.append(row(f"difference from {name}", difference, "%", limit))
        if abs(difference) > limit:  # a goal has only one side
            rows[-1]["note"] = f"This run misses the goal: at most {limit:g} % above or below {name}."
    return [*rows, row("early steps", 100 * figures["early_share"], "%"), row("rounds", figures["rounds"])]


if __name__ == "__main__":
    raise SystemExit(main())
