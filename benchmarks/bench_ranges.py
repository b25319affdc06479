"""Rounds of a 10 MB model at eight sites on links of 200 Mbit/s: one aggregator, and parameters split into ranges.

Run: make bench-ranges      (or: python benchmarks/bench_ranges.py)
Needs root: each daemon runs in a network namespace whose interface sends and receives at 200 Mbit/s (TBF).

The model is ``mnist-2nn`` for images of 112 x 112 (2.5 million parameters). Training takes a tenth of a second, so a
round is mostly transfer and aggregation. Bytes are counted at each site's interface, from the second commit on.
"""

import time
from itertools import pairwise
from pathlib import Path
from typing import Any

import harness  # noqa: F401 - sets the import path
import numpy as np
from daemon_cluster import Daemon, check_not_failed, submit_job, wait_for
from limited_links import count_bytes, limited_sites
from mesh_network import Network
from report import Row, publish, row
from training_mnist import load, write_idx

SITES, ROUNDS, RANGES = 8, 7, 7
TIMES = 4
"""Each pixel of MNIST becomes a square of so many pixels a side."""
SAMPLES = 64
RATE = "200mbit"
MODEL_BYTES = 4 * ((28 * TIMES) ** 2 * 200 + 200 + 200 * 200 + 200 + 2000 + 10)


def main() -> int:
    """Measure and publish."""
    rows: list[Row] = []
    with limited_sites(SITES, RATE, bind_digits) as (net, sites):
        for ranges in (1, RANGES):
            made = measured(net, sites, ranges)
            how = "one aggregator" if ranges == 1 else f"{ranges} ranges"
            rows += [
                row(f"{how}: a round", made["round_s"], "s"),
                row(f"{how}: received by the busiest site in a round", made["most"], "models"),
                row(f"{how}: received by all sites in a round", made["all"], "models"),
            ]
    publish("ranges", {"": rows})
    return 0


def measured(net: Network, sites: list[Daemon], ranges: int) -> dict[str, Any]:
    """Run one job; measure from its second round on."""
    job = submit_job(
        sites[0],
        name="large",
        rounds=ROUNDS,
        sites_min=SITES,
        seed=1,
        ranges=ranges,
        round_timeout_s=120.0,
        learning_rate=0.01,
    )

    def view() -> dict[str, Any]:
        found: dict[str, Any] = sites[0].get(f"/1/jobs/{job}")
        check_not_failed(found)
        return found

    wait_for(lambda: view()["round"] >= 2, 120, "two rounds", sites)
    before = count_bytes(net, SITES, "rx")
    began = view()["round"]
    while (seen := view())["state"] != "finished":
        if seen["round"] < ROUNDS:
            after, ended = count_bytes(net, SITES, "rx"), seen["round"]
        time.sleep(0.1)
    at = [round_["committed_at"] for round_ in view()["rounds_done"]]
    rounds = max(1, ended - began)
    models = [(b - a) / rounds / MODEL_BYTES for a, b in zip(before, after, strict=True)]
    return {"round_s": [b - a for a, b in pairwise(at[1:])], "most": max(models), "all": sum(models)}


def bind_digits(folder: Path, index: int) -> str:
    """Write a site's data, and return the settings that name it."""
    data = write_large(folder / f"data-{index}", index)
    return f'[datasets.digits]\npath = "{data}"\n'


def write_large(folder: Path, part: int) -> Path:
    """Some of MNIST's images, each pixel as a square."""
    images, labels = load("train")
    folder.mkdir(parents=True)
    for name, start in (("train", part * SAMPLES), ("t10k", 0)):
        chosen = images[start : start + SAMPLES].reshape(-1, 28, 28)
        large = np.repeat(np.repeat(chosen, TIMES, axis=1), TIMES, axis=2)
        write_idx(folder, name, large, labels[start : start + SAMPLES], 28 * TIMES)
    return folder


if __name__ == "__main__":
    raise SystemExit(main())
