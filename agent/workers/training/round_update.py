"""Writes a site's update after training, and stores what stays at the site for its next round."""

from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path

import numpy as np
from torch import nn

from agent.logic.training.parameter_header import is_statistic
from agent.logic.training.trainer_messages import TrainRequest
from agent.wire.catalog_documents import Job
from agent.workers.aggregation.parameter_files import Parameters, check_finite, read, write
from agent.workers.training import scaffold
from agent.workers.training.state_dicts import personal_of, trained_state, update_of, write_state
from agent.workers.training.tensors_kept_between_rounds import KeptTensors

PERSONAL = "personal"
"""The ``KeptTensors`` with the parameters that are trained at a site and do not travel."""


class RoundUpdate:
    """The update of one attempt at a round. Every process makes it, and the first one writes it."""

    def __init__(
        self, job: Job, request: TrainRequest, start: Parameters, share: Sequence[str], folder: Path, carried: list[int]
    ) -> None:
        """``start``: the round's parameters. ``carried``: the descriptor of SCAFFOLD's state, if there is one."""
        self._job, self._round, self._start, self._share, self._folder = job, request.round, start, share, folder
        self.correction: scaffold.Correction | None = None
        if job.correction == "scaffold":
            state = read(carried[0]) if carried else None
            self.correction = scaffold.correction(start, state, scaffold.newest(folder, request.round))

    def is_unchanged(self, model: nn.Module) -> bool:
        """Whether the model still has the round's parameters."""
        before, now = self._start.tensors, update_of(model, self._start, self._share, self._start).tensors
        return all(name in before and np.array_equal(now[name], before[name]) for name in now)

    def write(self, model: nn.Module, steps: int, path: Path | None) -> None:
        """Write the update after so many steps of the default loop; without a path, only check it.

        Raises:
            Malformed: training has diverged.
        """
        start = self._start
        # Older sites keep no master copy, and all sites of a job must compute the same.
        master = _without_statistics(start) if self._job.is_split else None
        personal = personal_of(model, start.label, self._share)
        check_finite(personal)
        with nullcontext() if path is None else path.open("wb") as file:
            if self.correction is None:
                write_state(trained_state(model, start, self._share), start.label, file, master)
            else:
                update = update_of(model, start, self._share, master)
                check_finite(update)
                controls = self.correction.after(start, update, steps, self._job.learning_rate)
                if file is not None:
                    write(scaffold.with_own(update, controls), file)
                    scaffold.keep(self._folder, self._round, start.label, controls)
        if personal.tensors and path is not None:
            KeptTensors(self._folder, PERSONAL).keep(self._round, personal)


def _without_statistics(start: Parameters) -> Parameters:
    """A statistic has no master copy: a variance that has shrunk much, plus the rounding error, could be negative."""
    learned = {name: tensor for name, tensor in start.tensors.items() if not is_statistic(name, start.tensors)}
    return Parameters(start.label, learned)
