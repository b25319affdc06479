"""DP-SGD (Abadi et al. 2016): each step draws rows by chance, clips the gradient of each, and adds noise to their sum.

The job's own ``train`` gets ``PrivateData`` in place of its rows. It runs in the same process as they are, so this
guards against mistakes and not against the code's author.
"""

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import NoReturn

import torch
from torch import Tensor, nn

from agent.training.budget.plan import Plan
from agent.training.code_report_filter import (
    CHANGES_BUFFERS,
    MORE_SAMPLES,
    NO_ROWS,
    STEPS_SPENT,
)
from agent.training.trainer_messages import AttemptFailed
from agent.wire.catalog_documents import Job
from agent.workers.system_noise import add_noise, poisson_sample
from agent.workers.training.default_loop import count_of, device_of, pairs_of, scaled
from agent.workers.training.model_outputs import prediction
from agent.workers.training.private.clipped_gradients import ClippedGradients

Loss = Callable[[Tensor, Tensor], Tensor]

ROWS_AT_ONCE = 256
"""A larger batch is computed in parts, because most layers need memory for a gradient of each row."""
TRIAL_ROWS = 4
"""Enough to show that a model mixes rows."""


class PrivateData:
    """A site's rows for one round, of which ``train`` gets only noisy gradients."""

    def __init__(
        self, model: nn.Module, data: object, rows: int, job: Job, plan: Plan,
        advanced: Callable[[float], object] = lambda _: None, *, is_strict: bool = False,
    ) -> None:  # fmt: skip
        """``data``: what ``load`` has made of ``rows`` rows. ``advanced``: gets the completed share of the steps.

        ``is_strict``: as for ``ClippedGradients``.

        Raises:
            AttemptFailed: the data are not ``(inputs, targets)``, or none, or more than the rows.
        """
        self._count = count_of(data)
        if not 0 < self._count <= rows:
            raise AttemptFailed(MORE_SAMPLES, summary=MORE_SAMPLES)
        self._model, self._data, self._job, self._plan = model, data, job, plan
        self._advanced, self._is_used, self._is_strict = advanced, False, is_strict
        # Neither the size of a batch nor the number of rows that ``load`` has kept may show in a gradient.
        self._expected_rows = plan.rate * rows
        self.steps = plan.steps
        """How often ``gradients`` gives some."""

    def gradients(self, loss: Loss | None = None) -> Iterator[int]:
        """For each step of the round, set the parameters' ``grad`` and give the step's number, from 0.

        ``loss``: gets the outputs and the targets of one row, as a batch; None: as in the default training.

        Raises:
            AttemptFailed: it was called before in this round, or the model keeps something of its inputs.
        """
        if self._is_used:
            raise AttemptFailed(STEPS_SPENT, summary=STEPS_SPENT)
        self._is_used = True
        return self._steps(partial(_losses, self._model, loss))

    def _steps(self, losses: Callable[[Tensor, Tensor], Tensor]) -> Iterator[int]:
        model, job, plan = self._model, self._job, self._plan
        trial = self._batch(torch.arange(min(TRIAL_ROWS, self._count)))
        with unchanged(model):
            clipped = ClippedGradients(
                model, job.privacy.clip, trial, losses, is_strict=self._is_strict
            )
        trained = clipped.trained
        starts = [one.detach().clone() for one in trained] if job.proximal else []
        with closing(clipped):
            for step in range(plan.steps):
                rows = torch.from_numpy(poisson_sample(self._count, plan.rate))
                totals = [torch.zeros(one.shape) for one in trained]
                with unchanged(model):
                    for some in torch.split(rows, ROWS_AT_ONCE) if len(rows) else ():
                        for total, one in zip(totals, clipped.of(*self._batch(some)), strict=True):
                            total.add_(one.cpu())
                for parameter, total in zip(trained, totals, strict=True):
                    add_noise(total.view(-1).numpy(), plan.deviation)
                    parameter.grad = total.div_(self._expected_rows).to(parameter)
                for parameter, start in zip(trained, starts, strict=bool(starts)):
                    parameter.grad.add_(parameter.detach() - start, alpha=job.proximal)  # type: ignore[union-attr]
                yield step
                self._advanced((step + 1) / plan.steps)

    def _batch(self, rows: Tensor) -> tuple[Tensor, Tensor]:
        inputs, targets = pairs_of(self._data, rows)
        device = device_of(self._model)
        return scaled(inputs.to(device)), targets.to(device)

    def _refuse(self, *_: object) -> NoReturn:
        raise AttemptFailed(NO_ROWS, summary=NO_ROWS)

    __iter__ = __getitem__ = __len__ = _refuse


def train_privately(model: nn.Module, data: PrivateData, learning_rate: float) -> None:
    """The default training: plain SGD."""
    trained = [one for one in model.parameters() if one.requires_grad]
    for _ in data.gradients():
        with torch.no_grad():
            for one in trained:
                one.add_(one.grad, alpha=-learning_rate)  # type: ignore[arg-type]


def _losses(model: nn.Module, loss: Loss | None, inputs: Tensor, targets: Tensor) -> Tensor:
    """Return the loss of each row. The job's own function sees one row at a time, so that it cannot mix them."""
    outputs = prediction(model(inputs))
    if loss is not None:
        rows = zip(torch.split(outputs, 1), torch.split(targets, 1), strict=True)
        return torch.stack([loss(*one).mean() for one in rows])
    if targets.is_floating_point():
        each = nn.functional.mse_loss(outputs.reshape(targets.shape), targets, reduction="none")
    else:
        each = nn.functional.cross_entropy(outputs, targets.long(), reduction="none")
    return each.reshape(len(targets), -1).mean(1)


@contextmanager
def unchanged(model: nn.Module) -> Iterator[None]:
    """Refuse a model that changes in this block, where it sees rows: the change would have no noise."""

    def tensors() -> list[Tensor]:
        return [one.detach() for one in (*model.parameters(), *model.buffers())]

    before = [one.clone() for one in tensors()]
    yield
    after = tensors()
    if len(after) != len(before) or not all(map(_is_same, before, after)):
        raise AttemptFailed(CHANGES_BUFFERS, summary=CHANGES_BUFFERS)


def _is_same(one: Tensor, other: Tensor) -> bool:
    other = other.to(one.device)
    return torch.equal(one, other) or torch.equal(one.nan_to_num(), other.nan_to_num())
