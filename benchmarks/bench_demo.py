"""The steps of ``atoll demo``: discovery, serving, federated training and recovery, compared with plain PyTorch.

Run: make bench-demo        (or: python benchmarks/bench_demo.py [--runs 3])

The job uses secure sums; plain PyTorch masks nothing. The aggregator is killed when some of a round's updates are
trained, and its successor uses them, so the next commit can come sooner than a whole round would.
"""

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import harness
from report import CONTROL_MEMORY_GOAL_MIB, Row, publish, row

os.environ.setdefault("OMP_NUM_THREADS", "1")

ROUNDS = 10
"""The first four, before the kill, have all five sites; only these are compared with plain PyTorch."""


def main() -> int:
    """Measure and publish."""
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--runs", type=int, default=3)
    asked = parser.parse_args()
    demos = [_demo() for _ in range(asked.runs)]
    publish("demo", {"": _rows(demos, _plain_training())})
    return 0


def _demo() -> dict[str, Any]:
    with tempfile.NamedTemporaryFile(suffix=".json") as file:
        subprocess.run(
            [sys.executable, "-m", "agent", "demo", "--figures", file.name, "--rounds", str(ROUNDS)],
            check=True,
            stdout=subprocess.DEVNULL,
            cwd=harness.ROOT,
        )
        return dict(json.loads(Path(file.name).read_text()))


def _rows(demos: list[dict[str, Any]], plain: dict[str, float]) -> list[Row]:
    def of(key: str) -> list[float]:
        return [float(demo[key]) for demo in demos]

    overheads = [value - plain["two"] for value in of("round_s")]
    rows = [
        row("first discovery: four processes started to all see all", of("discovery_s"), "s"),
        row("model pushed to served at two other sites", of("model_spread_s"), "s"),
        row("job submitted to aggregator elected", of("election_s"), "s"),
        row(
            "round, 5 sites, MNIST 2NN, TLS + sandbox + register",
            of("round_s"),
            "s",
            others={"plain PyTorch, 2 processes": plain["two"], "1 process": plain["one"]},
        ),
        row("round overhead over plain PyTorch, 2 processes", overheads, "s", 0.5),
        row("aggregator SIGKILL in mid-round to next commit", of("kill_to_commit_s"), "s", 3.0),
        row("the same, relative to an ordinary round", [d["kill_to_commit_s"] / d["round_s"] for d in demos], "x", 1.2),
        row("killed site restarted to serving the same digest", of("return_s"), "s"),
        row("job submitted to served at every living site", of("submit_to_served_s"), "s"),
        row("the whole demo", of("total_s"), "s", 180.0),
    ]
    for name, goal in (("control", CONTROL_MEMORY_GOAL_MIB), ("gateway", None), ("model-worker", None)):
        values = [float(demo["memory_mib"][name]) for demo in demos if name in demo["memory_mib"]]
        rows.append(row(f"memory of {name} at the end (PSS)", values, "MiB", goal))
    for name in sorted({name for demo in demos for name in demo["memory_training_mib"]}):
        training = [demo["memory_training_mib"] for demo in demos]
        values = [float(memory[name]) for memory in training if name in memory]
        rows.append(row(f"memory of {name} while training (PSS)", values, "MiB"))
    accuracy = row("accuracy on 2,000 held-out images", of("accuracy"), "")
    return [*rows, accuracy]


# --- plain PyTorch -------------------------------------------------------------------------------
_SHARES: list[tuple[Any, Any]] = []


def _shares() -> list[tuple[Any, Any]]:
    import torch

    from agent.features.demo.cli import mnist_partitioning
    from agent.features.demo.cli.story import SEED

    if not _SHARES:
        torch.set_num_threads(1)
        images = mnist_partitioning.read(mnist_partitioning.find(None), "train")
        pixels = torch.frombuffer(bytearray(images.pixels), dtype=torch.uint8).reshape(-1, 784)
        labels = torch.frombuffer(bytearray(images.labels), dtype=torch.uint8).long()
        for share in mnist_partitioning.split(images, 5, SEED):
            kept = torch.tensor(share[: len(share) * 9 // 10])
            _SHARES.append((pixels[kept].float().div_(255), labels[kept]))
    return _SHARES


def _network() -> Any:
    from torch import nn

    return nn.Sequential(nn.Linear(784, 200), nn.ReLU(), nn.Linear(200, 200), nn.ReLU(), nn.Linear(200, 10))


def _local(task: tuple[int, dict[str, Any]]) -> tuple[dict[str, Any], int]:
    import torch
    from torch import nn

    index, state = task
    images, labels = _shares()[index]
    net = _network()
    net.load_state_dict(state)
    parameters = list(net.parameters())
    for batch in torch.randperm(len(labels)).split(32):
        loss = nn.functional.cross_entropy(net(images[batch]), labels[batch])
        with torch.no_grad():
            for parameter, gradient in zip(parameters, torch.autograd.grad(loss, parameters), strict=True):
                parameter.sub_(gradient, alpha=0.1)
    return net.state_dict(), len(labels)


def _plain_training() -> dict[str, float]:
    """Median seconds of a round of the same work in plain PyTorch."""
    _shares()
    net = _network()

    def rounds(run: Callable[[list[Any]], list[Any]]) -> float:
        state, times = net.state_dict(), []
        for _ in range(5):
            began = time.perf_counter()
            updates = run([(index, state) for index in range(5)])
            total = sum(count for _, count in updates)
            state = {key: sum(u[key] * (n / total) for u, n in updates) for key in state}
            times.append(time.perf_counter() - began)
        return statistics.median(times[1:])

    one = rounds(lambda tasks: [_local(task) for task in tasks])
    with get_context("fork").Pool(2) as pool:
        two = rounds(lambda tasks: pool.map(_local, tasks, 1))
    return {"one": one, "two": two}


if __name__ == "__main__":
    sys.exit(main())
