"""The objects of ``run.keep``. Schedulers of the learning rate among them follow the job's step and length.

PyTorch's schedulers can only step forward. One that is behind is stepped; one that is ahead, or was made for another
length of the job, is made again first.
"""

import warnings
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from agent.logic.training.code_report_filter import SCHEDULER_OUT_OF_STEP
from agent.logic.training.trainer_messages import AttemptFailed
from agent.workers.training.round_steps import RoundSteps
from agent.workers.training.saved_states import Part


@dataclass(slots=True)
class _Schedule:
    """The schedulers that one call of ``make`` has returned."""

    schedulers: list[LRScheduler]
    rounds: int
    """The job's, when they were made."""
    has_own_pace: bool
    """The code tells the step that they must be at."""


class KeptObjects:
    """Those of one process, by their names."""

    def __init__(self, restore: Callable[[Part], None]) -> None:
        """Nothing is kept yet. ``restore`` is called for each part of an object that was just made."""
        self._restore = restore
        self._objects: dict[str, Any] = {}
        self._schedules: dict[str, _Schedule] = {}
        self._round: RoundSteps | None = None
        """Only while ``train`` runs."""
        self._asked: set[str] = set()
        """The names that the code has asked for in this round."""
        self._uses_batches = False
        """Code that loops by itself has no global step."""

    @property
    def optimizers(self) -> list[Optimizer]:
        """The optimizers among the objects."""
        return [part for kept in self._objects.values() for part in _parts(kept) if isinstance(part, Optimizer)]

    def list_unscheduled(self) -> list[Part]:
        """Return the parts of all objects, without the schedulers whose state follows from the job's step."""
        schedules = [schedule for schedule in self._schedules.values() if schedule.has_own_pace or self._uses_batches]
        schedulers = [scheduler for schedule in schedules for scheduler in schedule.schedulers]
        following, scheduled = {*map(id, schedulers)}, {id(scheduler.optimizer) for scheduler in schedulers}
        return [
            Part(name, number, part, is_scheduled=id(part) in scheduled)
            for name, kept in self._objects.items()
            for number, part in enumerate(_parts(kept))
            if id(part) not in following
        ]

    def begin_round(self, steps: RoundSteps) -> None:
        """Begin an attempt at a round."""
        self._round, self._asked = steps, set()

    def get(self, name: str, make: Callable[[], Any], step: int | None) -> Any:
        """See ``Run.keep``."""
        steps, is_first_call = self._round, name not in self._asked
        self._asked.add(name)
        if steps is not None and is_first_call and self._is_outdated(name, steps, step):
            self._drop_schedules(self._schedules[name])
        if name not in self._objects:
            self._objects[name] = made = make()
            for number, part in enumerate(_parts(made)):
                self._restore(Part(name, number, part))
            if steps is not None and (schedulers := [*filter(_is_scheduler, _parts(made))]):
                self._schedules[name] = _Schedule(schedulers, steps.rounds, has_own_pace=step is not None)
        if steps is not None and is_first_call and name in self._schedules:
            if step is not None:
                self._advance(name, step)
            elif steps.has_looped:  # otherwise ``begin_loop`` does it
                self._advance(name, steps.step)
        return self._objects[name]

    def begin_loop(self) -> None:
        """Bring the schedulers to the global step. That waits until now, because one may become part of another."""
        self._uses_batches = True
        if self._round is not None and not self._round.has_looped:
            for name in self._following_batches():
                self._advance(name, self._round.step)

    def drop_round(self) -> None:
        """End an attempt that does not count. The next one moves the schedulers back."""
        self._round = None

    def end_round(self) -> None:
        """Check that the schedulers which follow the global step have been stepped with it.

        Raises:
            AttemptFailed: one has another pace, so the next round would move it to a wrong place.
        """
        steps, self._round = self._round, None
        if steps is None or not steps.has_looped:
            return
        for name in self._following_batches():
            for position in map(_position, self._outermost(name)):
                if position != steps.step:
                    why = f"{name!r} is at step {position}, and the job at step {steps.step}"
                    raise AttemptFailed(SCHEDULER_OUT_OF_STEP, why=why, summary=SCHEDULER_OUT_OF_STEP)

    def _following_batches(self) -> list[str]:
        return [name for name, schedule in self._schedules.items() if name in self._asked and not schedule.has_own_pace]

    def _is_outdated(self, name: str, steps: RoundSteps, step: int | None) -> bool:
        if name not in self._schedules or (step is None and not self._uses_batches):
            return False
        wanted = steps.step if step is None else step
        # Its parts are asked for before a scheduler that combines them, and must be made again with it.
        related = self._related(self._schedules[name]) if step is None else []
        names = {name, *(other for other in related if not self._schedules[other].has_own_pace)}
        is_ahead = any(_position(scheduler) > wanted for other in names for scheduler in self._outermost(other))
        return (is_ahead and not steps.drawn) or self._schedules[name].rounds != steps.rounds

    def _related(self, schedule: _Schedule) -> list[str]:
        """Return the names of all schedules of its optimizers."""
        optimizers = {scheduler.optimizer for scheduler in schedule.schedulers}
        return [
            name
            for name, other in self._schedules.items()
            if any(scheduler.optimizer in optimizers for scheduler in other.schedulers)
        ]

    def _drop_schedules(self, schedule: _Schedule) -> None:
        """Drop all schedulers of its optimizers, which get their first learning rates back."""
        for name in self._related(schedule):
            del self._objects[name], self._schedules[name]
        for scheduler in schedule.schedulers:
            for group in scheduler.optimizer.param_groups:
                first = group.get("initial_lr", group["lr"])
                group["lr"] = group["lr"].fill_(first) if isinstance(group["lr"], Tensor) else first

    def _outermost(self, name: str) -> list[LRScheduler]:
        """Return those of this name that no other kept scheduler steps."""
        every = (scheduler for schedule in self._schedules.values() for scheduler in schedule.schedulers)
        inner = {id(part) for scheduler in every for part in _combined_by(scheduler)}
        return [scheduler for scheduler in self._schedules[name].schedulers if id(scheduler) not in inner]

    def _advance(self, name: str, step: int) -> None:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # PyTorch warns that the optimizer has made no step
            for scheduler in self._outermost(name):
                for _ in range(_position(scheduler), step):
                    scheduler.step()


def _parts(kept: object) -> list[Any]:
    """One function may make both an optimizer and its scheduler."""
    if isinstance(kept, dict):
        return [*kept.values()]
    return [*kept] if isinstance(kept, tuple | list) else [kept]


def _is_scheduler(part: object) -> bool:
    """``ReduceLROnPlateau`` follows a metric, not the step."""
    return isinstance(part, LRScheduler) and not isinstance(part, ReduceLROnPlateau)


def _combined_by(scheduler: LRScheduler) -> list[LRScheduler]:
    """Return the parts of a ``SequentialLR`` or ``ChainedScheduler``."""
    return [*getattr(scheduler, "_schedulers", ())]


def _position(scheduler: LRScheduler) -> int:
    """Return how often it has been stepped. A ``ChainedScheduler`` does not count that itself."""
    return scheduler.last_epoch if hasattr(scheduler, "last_epoch") else _position(_combined_by(scheduler)[0])
