"""Finds out whether a job's ``load`` and ``evaluate`` compute across rows.

It runs them repeatedly, each time from a fresh module.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from functools import cached_property, partial
from pathlib import Path

import torch
from torch import Tensor, nn

from agent.logic.bundles.code_bundle import CodeBundle, words
from agent.logic.training.trainer_messages import LoadCheckReply
from agent.workers.data.column_table import ColumnTable
from agent.workers.data.row_independence import are_inputs_dependent, check_rows
from agent.workers.training.job_code import JobCode, imported_anew
from agent.workers.training.model_outputs import named_tensors
from agent.workers.training.seeding import seed_everything

GENERATORS = ("default_rng", "RandomState", "Random", "Generator", "manual_seed", "seed", "random_state")
"""Words in code that has random numbers of its own."""


class _Called(BaseException):
    """Ends ``evaluate`` at its first call of the model; no ``Exception``, which the code might catch."""


def check_load(bundle: CodeBundle, folder: Path, table: ColumnTable) -> LoadCheckReply:
    """Check what the bundle's code makes of this table before the model gets it; ``folder``: for its files.

    Raises:
        AttemptFailed: the code cannot be imported.
    """
    runs = _Runs(bundle, folder, table)
    code, has_generator = runs.started(0), _has_generator(bundle)
    found = LoadCheckReply("independent")
    if code.function("load") is not None:
        found = LoadCheckReply(check_rows(table, runs.load, has_generator=has_generator))
    if found.verdict == "dependent" or code.function("evaluate") is None:
        return found
    is_dependent = are_inputs_dependent(table, runs.inputs, has_generator=has_generator)
    return LoadCheckReply("in evaluate") if is_dependent else found


def check_load_of_batches(bundle: CodeBundle, folder: Path, table: ColumnTable) -> LoadCheckReply:
    """As ``check_load``, for a ``load`` that gets each batch of a shared dataset. It builds no model."""
    runs = _Runs(bundle, folder, table)
    with _silenced():
        if runs.started(0).function("load") is None:
            return LoadCheckReply("independent")
        check = partial(check_rows, table, runs.load, has_generator=_has_generator(bundle))
        verdict = check()
        is_proven = verdict == "dependent" and check(needs_proof=True) == "dependent"
    return LoadCheckReply("proven" if is_proven else verdict)


def check_load_of_site(bundle: CodeBundle, folder: Path, table: ColumnTable) -> LoadCheckReply:
    """Look only for proof that ``load`` fits something to a site's own rows, be it only to those for training."""
    runs, has_generator = _Runs(bundle, folder, table), _has_generator(bundle)
    loads = [runs.load, runs.load_for_training] if "is_training" in words(bundle) else [runs.load]
    with _silenced():
        if runs.started(0).function("load") is None:
            return LoadCheckReply("independent")
        verdicts = (check_rows(table, load, has_generator=has_generator, needs_proof=True) for load in loads)
        return LoadCheckReply("proven" if "dependent" in verdicts else "unknown")


@contextmanager
def _silenced() -> Iterator[None]:
    """What the code prints about made-up rows would mislead the reader of the job's log."""
    with Path(os.devnull).open("w", encoding="utf-8") as nowhere, redirect_stdout(nowhere), redirect_stderr(nowhere):
        yield


def _has_generator(bundle: CodeBundle) -> bool:
    known = words(bundle)
    return any(generator in known for generator in GENERATORS)


class _Runs:
    """Runs the code from its start each time."""

    def __init__(self, bundle: CodeBundle, folder: Path, table: ColumnTable) -> None:
        self._bundle, self._folder, self._table = bundle, folder, table

    def started(self, seed: int) -> JobCode:
        """Import the code anew."""
        seed_everything("load", seed)
        return imported_anew(self._bundle, self._folder)

    def load(self, sample: ColumnTable, seed: int) -> object:
        """Return what ``load`` makes of the sample."""
        return _function(self.started(seed), "load")(sample)

    def load_for_training(self, sample: ColumnTable, seed: int) -> object:
        """As ``load``, for rows that are not held out."""
        sample.is_training = True
        return self.load(sample, seed)

    def inputs(self, sample: ColumnTable, seed: int) -> list[Tensor]:
        """Return the tensors with which ``evaluate`` first calls the model, or one of its layers."""
        model, code = self._model, self.started(seed)
        try:
            with torch.no_grad():
                _function(code, "evaluate")(model, _function(code, "load")(sample))
        except _Called as called:
            return [tensor for _, tensor in named_tensors(called.args)]
        return []

    @cached_property
    def _model(self) -> nn.Module:
        model = self.started(0).model(self._table).eval()
        for layer in model.modules():
            layer.register_forward_pre_hook(_stop, prepend=True, with_kwargs=True)
        return model


def _function(code: JobCode, name: str) -> Callable[..., object]:
    return code.function(name) or (lambda table: table)


def _stop(_layer: nn.Module, args: object, kwargs: object) -> None:
    raise _Called(args, kwargs)
