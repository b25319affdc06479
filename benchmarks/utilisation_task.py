"""The training code of ``bench_utilisation.py``. It pretends a GPU: each step sleeps, and prints when it ran."""

import time
from collections.abc import Iterable
from typing import Any

import torch

LAYERS = 25
"""Each has a million parameters. The benchmark changes this in its copy of the file."""
WIDTH = 1000
STEP_S = 0.2
CHANGE = 1e-3


def model() -> torch.nn.Module:
    """Return the job's model."""
    return make_model(LAYERS)


def make_model(layers: int) -> torch.nn.Module:
    """Return a model with so many layers."""
    return torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(layers)))


def train(model: torch.nn.Module, data: Any, run: Any) -> None:  # noqa: ARG001 - Atoll passes it
    """Make a round's steps. Atoll may pause between two of them."""
    make_steps(model, run.batches(torch.zeros(100, 1)))


def make_steps(model: torch.nn.Module, batches: Iterable[object]) -> None:
    """Each of the first steps changes one layer at random, so that no update can be compressed."""
    unchanged = list(model.parameters())
    for _ in batches:
        began = time.monotonic()
        if unchanged:
            weights = unchanged.pop()
            weights.data.add_(torch.randn_like(weights), alpha=CHANGE)
        time.sleep(max(0.0, began + STEP_S - time.monotonic()))
        # A GPU would not be slowed by other sites, which here take the CPU. So a step never counts for longer.
        print(f"step from {began:.3f} to {began + STEP_S:.3f}", flush=True)


def evaluate(model: torch.nn.Module, data: Any) -> dict[str, float]:  # noqa: ARG001 - Atoll passes them
    """Take no time."""
    return {"loss": 1.0}
