"""Runs a job's code from a table up to the first call of the model, and takes the model's inputs from that call."""

import inspect
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from agent.workers.data.column_table import ColumnTable
from agent.workers.training import default_loop
from agent.workers.training.site_arguments import with_default_run


class _Called(BaseException):
    """Ends ``evaluate`` at its first call of the model; no ``Exception``, which the code might catch."""


class Preprocessing:
    """The functions of one import of a job's code."""

    def __init__(self, function: Callable[[str], Any], inputs: Sequence[str]) -> None:
        """``function`` returns what the code defines under a name. ``inputs``: the names of the exported model's."""
        load, evaluate = (hook if callable(hook) else None for hook in map(function, ("load", "evaluate")))
        self.load: Callable[[ColumnTable], Any] = load or (lambda table: table)
        self.evaluate: Callable[[nn.Module, Any], Any] | None = evaluate and with_default_run(
            evaluate, function("train")
        )
        self._inputs = inputs
        self._stand_in = nn.Linear(1, 1).eval()  # code may ask a parameter for its device

    def first_call(self, model: nn.Module, data: object) -> dict[str, Any] | None:
        """Return the arguments with which ``evaluate`` first calls the model; None if it does not.

        Raises what the code does.
        """
        names = self._inputs if model is self._stand_in else inspect.signature(model.forward).parameters
        try:
            with replaced_forward(model, _stop), torch.no_grad():
                (self.evaluate or default_loop.evaluate)(model, data)
        except _Called as called:
            args, kwargs = called.args
            return {**dict(zip(names, args, strict=False)), **kwargs}
        return None

    def of_table(self, table: ColumnTable, model: nn.Module) -> dict[str, Tensor] | None:
        """Return the first batch that ``model`` gets; None if it gets none. Raises what the code does."""
        with torch.no_grad():
            given = self.first_call(model, self.load(table)) or {}
        found = {name: given.get(name) for name in self._inputs}
        batch = {name: tensor for name, tensor in found.items() if isinstance(tensor, Tensor) and tensor.dim()}
        return batch if len(batch) == len(found) and all(map(len, batch.values())) else None

    def of_row(self, table: ColumnTable) -> dict[str, Tensor] | None:
        """As ``of_table`` for a table of one row, and without the model, which a serving site does not build."""
        found = self.of_table(table, self._stand_in)
        return found if found and all(len(tensor) == 1 for tensor in found.values()) else None


@contextmanager
def replaced_forward(model: nn.Module, forward: Callable[..., Any]) -> Iterator[None]:
    """Let ``forward`` answer the calls of the model."""
    original, model.forward = model.forward, forward
    try:
        yield
    finally:
        model.forward = original


def _stop(*args: object, **kwargs: object) -> None:
    raise _Called(args, kwargs)
