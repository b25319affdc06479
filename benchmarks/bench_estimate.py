"""The estimate of `atoll job submit --dry-run` beside real rounds at four sites on links of 40 Mbit/s.

Run: make bench-estimate      (or: python benchmarks/bench_estimate.py)
Needs root: each daemon runs in a network namespace whose interface sends and receives at that rate (TBF).

The model has 4 million parameters, and each round has 8 s of training, in which a site mostly sleeps, as if it waited
for a GPU. The command measures the links itself. Real rounds are timed from the first commit on.
"""

import time
from pathlib import Path
from statistics import fmean
from typing import Any

import harness  # noqa: F401 - sets the import path
from daemon_cluster import Daemon, check_not_failed, wait_for
from limited_links import bind_rows, count_bytes, limited_sites
from mesh_network import Network
from report import Row, publish, row

SITES, RATE = 4, "40mbit"
FIRST, LAST = 1, 4
"""The commits between which a job is measured."""
ERROR_GOAL = 25.0
MODEL_BYTES = 16e6
JOB = 'name = "estimate"\ndataset = "rows"\ncode = "own.py"\nrounds = 100\nround_seconds = 8\nsites_min = 4\n'
DILOCO = 'outer = "nesterov"\nouter_rate = 0.7\n'
FOUR_BITS = f"{DILOCO}update_bits = 4\nresult_bits = 4\n"
VARIANTS = {
    "FedAvg": "",
    "DiLoCo": DILOCO,
    "DiLoCo, 4 ranges": f"{DILOCO}ranges = 4\n",
    "DiLoCo, 4 bits": FOUR_BITS,
    "DiLoCo, 8 bits, 4 ranges": f"{DILOCO}update_bits = 8\nresult_bits = 8\nranges = 4\n",
    "DiLoCo, 4 bits, 4 ranges": f"{FOUR_BITS}ranges = 4\n",
    "DiLoCo, 4 bits, 4 ranges, overlap": f"{FOUR_BITS}ranges = 4\noverlap = 0.2\n",
}
CODE = """
import time, torch
def model():
    return torch.nn.Sequential(*(torch.nn.Linear(1000, 1000, bias=False) for _ in range(4)))
def train(model, data, run):
    optimizer = torch.optim.SGD(model.parameters(), lr=3e-5)
    for weights in model.parameters():
        weights.grad = torch.randn_like(weights)
    for _ in run.batches(torch.zeros(100, 1)):
        optimizer.step()
        time.sleep(0.2)
def evaluate(model, data):
    return {"loss": 1.0}
"""


def main() -> int:
    """Measure and publish."""
    rows: list[Row] = []
    with limited_sites(SITES, RATE, bind_rows) as (net, sites):
        (sites[0].folder / "own.py").write_text(CODE)
        for name, keys in VARIANTS.items():
            (file := sites[0].folder / "job.toml").write_text(JOB + keys)
            estimate = sites[0].json("job", "submit", str(file), "--dry-run")
            round_s, sent_bytes = measure(net, sites, file)
            error = 100 * abs(estimate["round_s"] / round_s - 1)
            estimated_models = {"the estimate": estimate["sent_bytes"] / MODEL_BYTES}
            rows += [
                row(f"{name}: a round", round_s, "s", others={"the estimate": estimate["round_s"]}),
                row(f"{name}: error of that estimate", error, "%", ERROR_GOAL),
                row(f"{name}: sent by the busiest site", sent_bytes / MODEL_BYTES, "models", others=estimated_models),
            ]
            print(f"{name}: {round_s:.1f} s, estimated {estimate['round_s']:.1f} s; {estimate['rests_on']['links']}")
    publish("estimate", {"": rows})
    return 0


def measure(net: Network, sites: list[Daemon], file: Path) -> tuple[float, float]:
    """Run the job; return the seconds of a round, and the bytes that the busiest site sends in it."""
    job = sites[0].json("job", "submit", str(file))["id"]

    def show() -> dict[str, Any]:
        found: dict[str, Any] = sites[0].get(f"/1/jobs/{job}")
        check_not_failed(found)
        return found

    def count_at(round_: int) -> tuple[float, list[int]]:
        wait_for(lambda: show()["round"] >= round_, 300, f"round {round_}", sites)
        return time.monotonic(), count_bytes(net, SITES, "tx")

    (began, before), (ended, after) = count_at(FIRST), count_at(LAST)
    sites[0].cli("job", "cancel", job)
    wait_for(lambda: is_idle(net), 60, "the links are idle", sites)
    sent_bytes = max(last - first for first, last in zip(before, after, strict=True))
    return (ended - began) / (LAST - FIRST), sent_bytes / (LAST - FIRST)


def is_idle(net: Network) -> bool:
    """Whether the sites send little more than gossip for a second, so that the next test of the links is alone."""
    before = fmean(count_bytes(net, SITES, "tx"))
    time.sleep(1)
    return fmean(count_bytes(net, SITES, "tx")) - before < MODEL_BYTES / 1000


if __name__ == "__main__":
    raise SystemExit(main())
