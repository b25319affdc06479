"""The arguments that the site gives a job's functions by name, if they ask for them."""

import functools
import inspect
from collections.abc import Callable
from pathlib import Path
from typing import Any

from torch import nn

from agent.logic.bundles.code_bundle import CHECKPOINT, ROUND, RUN
from agent.workers.training.default_loop import device_of
from agent.workers.training.run import SingleProcessRun


def site_arguments(train: Callable[..., Any], checkpoint: Path, round_: int) -> dict[str, Any]:
    """What the site gives ``train`` after model and data; the job's own arguments replace these."""
    found: dict[str, Any] = {CHECKPOINT: checkpoint} if CHECKPOINT in inspect.signature(train).parameters else {}
    if asks_for(train, ROUND):
        found[ROUND] = round_
    return found


def asks_for(function: Callable[..., Any], name: str) -> bool:
    """Whether the function has a parameter of this name after model and data, and no default for it."""
    try:
        taken = inspect.signature(function).parameters
    except ValueError:  # some built-in callables have no signature
        return False
    return name in [*taken][2:] and taken[name].default is inspect.Parameter.empty


def surely_needs_run(function: object) -> bool:
    """Whether a call without ``run`` would fail. In older code, a decorator may pass one of its own."""
    return callable(function) and asks_for(function, RUN) and not hasattr(function, "__wrapped__")


def with_default_run(evaluate: Callable[..., Any], train: object) -> Callable[..., Any]:
    """Return ``evaluate`` such that exports, checks and serving sites can call it with only a model and data."""
    if not (surely_needs_run(evaluate) or (surely_needs_run(train) and asks_for(evaluate, RUN))):
        return evaluate

    @functools.wraps(evaluate)
    def call(model: nn.Module, data: object, **more: object) -> Any:
        return evaluate(model, data, **{RUN: SingleProcessRun(device_of(model)), **more})

    return call
