"""The task of ``own_code_task`` in Flower and NVFlare: a server and four clients, each a process, on loopback.

A run is timed from its submission to the parameters of its last round.
Lines are those of the applications and of ``cancer.py``. Not counted are those that read a site's file or only measure,
and settings that the frameworks generate.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import training_flower
import training_nvflare
from own_code_task import EXAMPLE, ROUNDS, ROWS, lines
from training_processes import ROOT, Run, until

APPS = ROOT / "benchmarks" / "training_peers"
FLOWER, NVFLARE = APPS / "flower_own_code", APPS / "nvflare_own_code"
COMMON = EXAMPLE / "cancer.py"
RUN_S, SUBMIT_S = 600.0, 240.0


def flower(data: Path, runs: int) -> dict[str, Any]:
    """Seconds of the first job, seconds and AUC of each later one, and the lines that an author writes."""
    with training_flower.running_flower(HELD_OUT=f"{data}/held-out.csv") as run:
        training_flower.start_server(run)
        for n in range(len(ROWS)):
            training_flower.start_client(run, n, f'data="{data}/site-{n}.csv"')
        found = _timed(run, runs, ["flwr", "run", str(FLOWER), "bench"], FLOWER)
    return {**found, "lines": lines(COMMON, *FLOWER.glob("*/*_app.py"))}


def nvflare(data: Path, runs: int) -> dict[str, Any]:
    """Return the same figures for NVFlare as ``flower`` does for Flower."""
    held_out = f"{data}/held-out.csv"
    with training_nvflare.running_nvflare(NVFLARE, SITES=str(data), HELD_OUT=held_out) as run:
        for who in (training_nvflare.SERVER, *(f"site-{n}" for n in range(len(ROWS)))):
            training_nvflare.start(run, who)
        training_nvflare.wait_for_clients(run, len(ROWS))
        admin_kit = training_nvflare.startup_kit(run, training_nvflare.ADMIN)
        words = ["python", str(NVFLARE / "submit.py"), str(admin_kit)]
        found = _timed(run, runs, words, NVFLARE)
    return {**found, "lines": lines(COMMON, NVFLARE / "client.py", NVFLARE / "submit.py")}


def _timed(run: Run, runs: int, submit: list[str], folder: Path) -> dict[str, Any]:
    took, scores = [], []
    for _ in range(runs + 1):
        run.log.unlink(missing_ok=True)
        began = run.submit(submit, SUBMIT_S, folder)
        until(lambda: len(run.ended()) >= ROUNDS, RUN_S, f"{ROUNDS} rounds; see {run.work}")
        last = run.ended()[-1]
        took.append(last["at"] - began)
        scores.append(last["accuracy"])
    return {"first_s": took[0], "took_s": took[1:], "auc": scores[1:]}


PEERS: dict[str, Callable[[Path, int], dict[str, Any]]] = {
    training_flower.PACKAGE: flower,
    training_nvflare.PACKAGE: nvflare,
}
