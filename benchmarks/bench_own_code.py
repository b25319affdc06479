"""A data scientist's own PyTorch code at four sites: Atoll, Flower and NVFlare on the same work.

Breast-cancer data that scikit-learn ships: 234, 119, 51 and 22 patients at four sites, 143 held out. Five rounds of
five epochs with BatchNorm and AdamW (`examples/breast_cancer`). A job is timed from the start of the command that
submits it to the end of the last round; Atoll's also evaluates the result. The first job after the sites have started
has a row of its own, and the row *5 rounds* has the later ones. `OMP_NUM_THREADS` is 1 for every framework.

Run: make bench-own_code      (or: python benchmarks/bench_own_code.py [--runs 3] [--only atoll])
"""

import os
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

import harness

os.environ.setdefault("OMP_NUM_THREADS", "1")

from daemon_cluster import Daemon, has_finished, that_met, wait_for
from own_code_peers import PEERS
from own_code_task import EXAMPLE, ROUNDS, ROWS, auc, lines, pooled, write_sites
from report import Row, publish, row
from safetensors.torch import load_file

SEEDS = 10
"""Trainings on the pooled data: their AUC varies more than the frameworks differ."""
PLACES = {"clinic-0": "DE", "clinic-1": "FR", "clinic-2": "IT", "clinic-3": "NL"}
RUN_S = 120.0


def main() -> int:
    """Measure and publish."""
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--only", nargs="+", choices=("atoll", *PEERS))
    asked = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        data = Path(scratch)
        write_sites(data)
        for name in asked.only or ("atoll", *PEERS):
            rows = ours(data, asked.runs) if name == "atoll" else _rows(PEERS[name](data, asked.runs))
            publish("own_code", {"Atoll" if name == "atoll" else name: rows})
    return 0


def ours(data: Path, runs: int) -> list[Row]:
    """Atoll, beside training on the pooled data."""
    found = atoll(data, runs)
    best = statistics.median(pooled(data, seed) for seed in range(SEEDS))
    less = abs(best - statistics.median(found["auc"]))
    return [
        *_rows(found, seconds_max=8.0),
        row("difference of the AUC from training on the pooled data", less, "", 0.002),
    ]


def _rows(found: dict[str, Any], seconds_max: float | None = None) -> list[Row]:
    return [
        row("lines that the author writes", found["lines"]),
        row(f"{ROUNDS} rounds", found["took_s"], "s", seconds_max),
        row(f"{ROUNDS} rounds, first job", found["first_s"], "s"),
        row("AUC on patients held out", found["auc"]),
    ]


def atoll(data: Path, runs: int) -> dict[str, Any]:
    """Seconds of the first job, seconds and AUC of each later one, and the lines that an author writes."""

    def bind(site: Daemon) -> None:
        path = data / f"{site.name.replace('clinic', 'site')}.csv"
        site.configure(f'[datasets.patients]\npath = "{path}"\ncode = "signers"')

    took, scores = [], []
    with that_met(PLACES, bind) as sites:
        text = (EXAMPLE / "job.toml").read_text().replace('"cancer.py"', f'"{EXAMPLE}/cancer.py"')
        job_file = data / "job.toml"
        for number in range(runs + 1):
            job_file.write_text(f"seed = {number}\nsites_min = {len(ROWS)}\n{text}")
            began = time.monotonic()
            job = sites[0].json("job", "submit", str(job_file))["id"]
            wait_for(lambda: _is_over(sites[0], job), RUN_S, "the job ends", sites)  # noqa: B023
            took.append(time.monotonic() - began)
            sites[0].cli("job", "result", job, "--out", str(data / job))
            scores.append(auc(load_file(data / job / "final.safetensors"), data / "held-out.csv"))
    author = lines(EXAMPLE / "cancer.py", EXAMPLE / "job.toml")
    return {"first_s": took[0], "took_s": took[1:], "auc": scores[1:], "lines": author}


def _is_over(site: Daemon, job: str) -> bool:
    return has_finished(site.get(f"/1/jobs/{job}"))


if __name__ == "__main__":
    raise SystemExit(main())
