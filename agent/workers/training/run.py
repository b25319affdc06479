"""``Run``: what a job's ``train`` gets for its parameter ``run``."""

from collections.abc import Callable, Iterator
from typing import Any, TypeVar

import torch
from torch import Tensor, nn

from agent.logic.training.code_report_filter import STEPS_UNKNOWN
from agent.logic.training.trainer_messages import AttemptFailed, Rank
from agent.workers.training.batch_forms import moved_to
from agent.workers.training.kept_objects import KeptObjects
from agent.workers.training.parallel_model import follow_parameters, parallelize
from agent.workers.training.round_steps import RoundSteps
from agent.workers.training.saved_states import SavedStates
from agent.workers.training.sharded_tensors import reshard

KeptT = TypeVar("KeptT")


class Run:
    """The training of one job in one process. It is the same object in every round, so kept objects may refer to it."""

    def __init__(self, rank: Rank, device: torch.device, saved: SavedStates | None = None) -> None:
        """``device``: where the model is. ``saved``: None if nothing outlives this process."""
        self.device, self._saved = device, saved
        self.rank, self.processes = rank.number, rank.processes
        self.is_restarted = False
        """The job is past its first round, but this process has no objects of an earlier one."""
        self._kept = self._new_kept_objects()
        self._round: RoundSteps | None = None

    @property
    def round(self) -> int:
        """The round's number, counted from 1."""
        return self._current().round

    @property
    def rounds(self) -> int:
        """The most rounds that the job has; ``atoll job extend`` raises it."""
        return self._current().rounds

    @property
    def steps(self) -> int:
        """The steps of the whole job; raises ``AttemptFailed`` if they are not known in advance."""
        if (steps := self._current().steps) is None:
            raise AttemptFailed(STEPS_UNKNOWN, summary=STEPS_UNKNOWN, cause="code")
        return steps

    @property
    def progress(self) -> float:
        """The share of the job that is done, from 0 to 1; it grows with each step."""
        return self._current().progress

    @property
    def step(self) -> int:
        """The job's global step, counted from 0: in a loop that of the current batch, otherwise that of the next."""
        return self._current().step

    @property
    def epoch(self) -> int:
        """The pass over the data that the current batch's first row is from, counted from 0."""
        return self._current().epoch

    @property
    def is_early(self) -> bool:
        """Whether the model still lacks the last round's result, which happens only with ``overlap``."""
        return self._current().is_early

    def keep(self, name: str, make: Callable[[], KeptT], *, step: int | None = None) -> KeptT:
        """Return the object of this name; ``make`` is called if this process does not have it yet.

        An object with ``state_dict`` then gets the state that it had after the site's last round. A scheduler of the
        learning rate is brought to ``step``, by default the global one, and is made again when the job is extended.
        """
        given: object = make  # the job's code may pass anything
        if not callable(given) or isinstance(given, nn.Module):
            raise TypeError(f"run.keep needs a function that makes the object: write run.keep({name!r}, lambda: ...)")
        kept: KeptT = self._kept.get(name, make, step)
        return kept

    def batches(self, data: Any, size: int | None = None) -> Iterator[Any]:
        """Iterate over batches on ``device``, until the round's steps, seconds or samples are used.

        ``size``: the samples of a step, in all processes together; None: the job's ``batch``.
        """
        self._kept.begin_loop()
        batches = self._current().draw(data, size)
        if self.device.type == "cpu":
            return (batch.value for batch in batches)
        return (moved_to(batch.value, self.device) for batch in batches)

    def report(self, *, loss: Tensor | float | None = None, tokens: Tensor | int | None = None) -> None:
        """Note the mean loss and the tokens of what this process has computed since the last call.

        Tensors are not read, so the call does not wait for a GPU.
        """
        self._current().report(loss, tokens)

    def parallelize(self, model: nn.Module, **options: bool) -> nn.Module:
        """Spread the model over the site's processes, and return the module to train; see ``parallelize``."""
        reshard(model)  # optimizers have the shards, not the whole copies of a forward pass
        names = {parameter: name for name, parameter in model.named_parameters()}
        parallel = parallelize(model, self.device, **options)
        for optimizer in self._kept.optimizers:
            follow_parameters(optimizer, names, model)
        return parallel

    def begin_round(self, steps: RoundSteps) -> None:
        """For the trainer: begin an attempt at a round."""
        self.is_restarted = self._round is None and steps.round > 1
        self._round = steps
        self._kept.begin_round(steps)

    def end_round(self) -> None:
        """For the trainer: ``train`` has returned; raises as ``KeptObjects.end_round``."""
        self._kept.end_round()

    def drop_round(self) -> None:
        """For the trainer: ``train`` was stopped, and what it keeps stays."""
        self._kept.drop_round()

    def save(self, model: nn.Module, room_bytes: int) -> None:
        """For the trainer: the round's update is written, so save the state of what is kept."""
        if self._saved is not None:
            self._saved.save(self._kept.list_unscheduled(), model, room_bytes)

    def forget(self) -> None:
        """For the trainer: drop all objects that are kept."""
        self._kept = self._new_kept_objects()
        self._round = None

    def _new_kept_objects(self) -> KeptObjects:
        return KeptObjects(self._saved.restore if self._saved else lambda _: None)

    def _current(self) -> RoundSteps:
        if self._round is None:
            raise RuntimeError("this part of run belongs to a round, and only train can use it")
        return self._round


class SingleProcessRun(Run):
    """For the checks of an exported file, which each process makes alone, with the whole model."""

    def __init__(self, device: torch.device) -> None:
        """``device``: where the model is."""
        super().__init__(Rank(), device)

    def parallelize(self, model: nn.Module, **_options: bool) -> nn.Module:
        """Only move the model to the device."""
        return model.to(self.device)
