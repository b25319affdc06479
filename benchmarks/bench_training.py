"""Federated training on MNIST at eight sites: Atoll, plain PyTorch, Flower, NVFlare and p2pfl on the same work.

Run: make bench-training      (or: python benchmarks/bench_training.py [--runs 3] [--only atoll nvflare])
Also kills a process of each other framework in the second round, and measures the time to its next round.
``--no-kills`` leaves that out.

The time of a round is the median of all rounds but each job's first, and its range is that of single rounds. Atoll and
plain PyTorch run three jobs by default, and each other framework one. `OMP_NUM_THREADS` is 1 for all of them.
"""

import os
import statistics
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib import import_module
from itertools import pairwise
from pathlib import Path
from typing import Any

import harness
import numpy as np
import psutil

os.environ.setdefault("OMP_NUM_THREADS", "1")

from daemon_cluster import Daemon, admit, check_not_failed, found, running, scratch, submit_job, wait_for
from report import CONTROL_MEMORY_GOAL_MIB, Row, publish, row
from training_mnist import BATCH, RATE, ROUNDS, SITES, load, plain, write_sites
from training_processes import AFTER_KILL_S, Peer

PARTS = {"atoll": "Atoll", "flower": "Flower", "nvflare": "NVFlare", "p2pfl": "p2pfl"}
ROUNDS_WITH_KILL = 4


def main() -> int:
    """Measure and publish."""
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--only", nargs="+", choices=PARTS)
    parser.add_argument("--no-kills", action="store_true", help="do not measure how other frameworks recover")
    asked = parser.parse_args()
    for name in asked.only or PARTS:
        title = PARTS[name]
        if name == "atoll":
            publish("training", {title: ours(asked.runs)})
            continue
        peer: Peer = import_module(f"training_{name}").PEER
        publish("training", {title: peer_rows(peer)})
        if not asked.no_kills:
            publish("training", {f"{title} after a kill": recovery_rows(peer)})
    return 0


def ours(runs: int) -> list[Row]:
    """Atoll, beside the same work in plain PyTorch."""
    plains = [plain() for _ in range(runs)]
    plain_rounds_s = [value for took, _ in plains for value in took[1:]]
    plain_s = statistics.median(plain_rounds_s)
    with eight_sites() as sites:
        results = [measured(sites, number) for number in range(runs)]

    def of(key: str) -> list[float]:
        return [float(result[key]) for result in results]

    rounds_s = [value for job in results for value in job["rounds_s"]]
    later_jobs = []
    if runs > 1:
        later_jobs.append(row("from submission to the first commit, later jobs", of("first_s")[1:], "s", 5.0))
    beside = "plain PyTorch, 2 processes"
    return [
        row("a round, with TLS, sandbox and register", rounds_s, "s", 2.1, others={beside: plain_rounds_s}),
        row("overhead over plain PyTorch", [value - plain_s for value in rounds_s], "s", 0.5),
        row(
            "accuracy on MNIST's 10,000 test images after 10 rounds",
            of("accuracy"),
            "",
            0.950,
            is_least=True,
            others={beside: statistics.median(right for _, right in plains)},
        ),
        row("distinct final parameters among the sites", of("digests"), "", 1.0),
        row("from submission to the first commit, first job", of("first_s")[:1], "s", 15.0),
        *later_jobs,
        row("memory of control while training (PSS), largest of 8", of("control_mib"), "MiB", CONTROL_MEMORY_GOAL_MIB),
        row("memory of a site while training (PSS), largest of 8", of("site_mib"), "MiB", 550.0),
    ]


def peer_rows(peer: Peer) -> list[Row]:
    """The same work by another framework."""
    whole = peer.run(ROUNDS)
    told = f"{peer.package}, {peer.sites}"
    rows = [
        row(f"{told}: a round", whole["round_s"], "s"),
        row(f"{told}: accuracy after {whole['rounds']} rounds", whole["accuracy"]),
    ]
    if "first_s" in whole:
        rows.append(row(f"{told}: from submission to the end of the first round, first job", whole["first_s"], "s"))
    if whole["server_mib"] is not None:
        rows.append(row(f"{told}: memory of the server (RSS)", whole["server_mib"], "MiB"))
    rows.append(row(f"{told}: memory of a {peer.client} (RSS), largest of 8", whole["client_mib"], "MiB"))
    return rows


def recovery_rows(peer: Peer) -> list[Row]:
    """How long another framework takes to end a round after one of its processes is killed."""
    told = f"{peer.package}, {peer.sites}"
    rows = []
    for who in peer.kills:
        after = peer.run(ROUNDS_WITH_KILL, kill=who)["after_kill_s"]
        within = f"within {AFTER_KILL_S:.0f} s{peer.reason and f'; {peer.reason}'}"
        rows.append(row(f"{told}: SIGKILL of a {who} to the next round ({within})", after, "s"))
    return rows


@contextmanager
def eight_sites() -> Iterator[list[Daemon]]:
    """Eight real daemons, each with its part of MNIST, that see each other."""
    with scratch() as folder:
        binds = [f'[datasets.mnist]\npath = "{place}"' for place in write_sites(folder)]
        first = found(folder, "site-0", extra=binds[0])
        with running(first):
            first.start().wait_ready()
            others = [admit(first, f"site-{n}", extra=binds[n]) for n in range(1, SITES)]
            with running(*others):
                for site in others:
                    site.start()
                sites = [first, *others]
                wait_for(lambda: all(len(s.alive()) == SITES for s in sites), 90, "all see all", sites)
                yield sites


def measured(sites: Sequence[Daemon], number: int) -> dict[str, Any]:
    """Run one job, from its submission to its model."""
    began = time.time()  # noqa: TID251 - beside the sites' own "committed_at"
    job = submit_job(
        sites[0],
        name=f"mnist-{number}",
        dataset="mnist",
        rounds=ROUNDS,
        batch=BATCH,
        learning_rate=RATE,
        sites_min=SITES,
        seed=number,
        publish=f"mnist-{number}",
    )
    control = site_mib = 0.0
    while True:
        view = sites[0].get(f"/1/jobs/{job}")
        if view["phase"] != "running" and view["round"] >= ROUNDS:
            break
        check_not_failed(view)
        if view["round"] in (3, 7):
            used = [_memory_mib(site) for site in sites]
            control = max(control, *(usage[0] for usage in used))
            site_mib = max(site_mib, *(usage[1] for usage in used))
        time.sleep(0.1)
    wait_for(lambda: all(s.get(f"/1/jobs/{job}")["state"] == "finished" for s in sites), 120, "finished", sites)
    views = [site.get(f"/1/jobs/{job}") for site in sites]
    at = [round_["committed_at"] for round_ in views[0]["rounds_done"]]
    exported = views[0]["value"]["exported"]
    holder = next(s for s in sites if (s.state_dir / "blobs" / "data" / exported).exists())
    return {
        "rounds_s": [b - a for a, b in pairwise(at)],
        "first_s": at[0] - began,
        "control_mib": control,
        "site_mib": site_mib,
        "digests": len({shown["value"]["parameters"] for shown in views}),
        "accuracy": _accuracy(holder.state_dir / "blobs" / "data" / exported),
    }


def _memory_mib(site: Daemon) -> tuple[float, float]:
    """Memory of the control process, and of all of the site's processes."""
    assert site.process is not None
    every = [psutil.Process(site.process.pid), *site.children()]
    sizes = []
    for process in every:
        try:
            sizes.append(process.memory_full_info().pss / 2**20)
        except psutil.Error:
            sizes.append(0.0)
    return sizes[0], sum(sizes)


def _accuracy(model: Path) -> float:
    import onnxruntime

    session = onnxruntime.InferenceSession(model.read_bytes(), providers=["CPUExecutionProvider"])
    images, labels = load("t10k")
    (logits,) = session.run(["logits"], {"image": images.astype(np.float32) / 255.0})
    return float((logits.argmax(1) == labels).mean())


if __name__ == "__main__":
    raise SystemExit(main())
