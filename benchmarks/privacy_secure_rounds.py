"""Rounds with secure sums at real sites on one machine.

The time of a round is that of `make bench-training`: 8 sites, MNIST, one epoch; a plain job and a secure one run at the
same sites in turn. Then five sites train a line, and in each round the aggregator is killed at another step of the sum.
Every round needs all five, so the dead site is started again at once if the survivors are not named yet, and otherwise
only after the others have committed the round. The parameters of each round are compared with those of a job without
kills.
"""

import statistics
from collections.abc import Sequence
from itertools import pairwise

from bench_training import eight_sites
from daemon_cluster import Daemon, check_not_failed, wait_for
from report import Row, row
from secure_sum_kills import STEPS, five_sites, run
from training_mnist import BATCH, RATE

TITLE = "Secure sums at real sites"


def rows(*, quick: bool) -> list[Row]:
    """Measure."""
    rounds, steps = (3, [*STEPS][-1:]) if quick else (7, [*STEPS])
    with eight_sites() as sites:
        plain = statistics.median(_rounds_s(sites, rounds, ""))
        secure = _rounds_s(sites, rounds, "[privacy]\nsecure_sum = true")
    with five_sites() as sites:
        wanted, found = run(sites, [""] * len(steps)), run(sites, steps)
    differ = sum(own != other for own, other in zip(wanted.parameters, found.parameters, strict=True))
    killed = f"aggregator killed at each of {len(found.killed)} steps"
    return [
        row("a round of 8 sites", secure, "s", 1.5 * plain, others={"a plain round": plain}),
        row(f"{killed}: rounds with another result", differ, "", 0),
        row(f"{killed}: updates that were trained again", found.trained_again, "", 0),
    ]


def _rounds_s(sites: Sequence[Daemon], rounds: int, privacy: str) -> list[float]:
    """The times between a job's commits."""
    file = sites[0].folder / "job.toml"
    file.write_text(
        f'name = "mnist"\nrecipe = "mnist-2nn"\ndataset = "mnist"\nrounds = {rounds}\nbatch = {BATCH}\n'
        f"learning_rate = {RATE}\nsites_min = {len(sites)}\n{privacy}"
    )
    job = sites[0].json("job", "submit", str(file))["id"]

    def done() -> list[dict]:
        found = sites[0].get(f"/1/jobs/{job}")
        check_not_failed(found)
        is_whole = found["state"] == "finished" and len(found["rounds_done"]) == rounds
        return found["rounds_done"] if is_whole else []

    at = [round_["committed_at"] for round_ in wait_for(done, 240, "the job ends", sites)]
    return [later - earlier for earlier, later in pairwise(at)]
