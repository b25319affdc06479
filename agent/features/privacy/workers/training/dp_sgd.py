"""DP-SGD (Abadi et al. 2016): each step draws rows by chance, clips the gradient of each, and adds noise to their sum.

With ``group_column``, a step draws persons, and each adds the mean of their rows' clipped gradients. Neither a person
nor one of their rows then changes the sum by more than ``clip``; if only the mean were clipped, a row could reverse it.

The job's own ``train`` gets ``PrivateData`` in place of its rows. It runs in the same process that holds the rows, so
this guards against mistakes and not against the code's author.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from random import SystemRandom
from typing import NoReturn

import torch
from torch import Tensor, nn

from agent.features.privacy.workers.system_noise import add_noise, poisson_sample
from agent.features.privacy.workers.training.clipped_gradients import ClippedGradients
from agent.features.privacy.workers.training.row_samples import Pair, RowSamples
from agent.logic.training.code_report_filter import NO_ROWS, NOT_WEIGHTS, STEPS_SPENT
from agent.logic.training.trainer_messages import AttemptFailed, Plan
from agent.wire.catalog_documents import Job
from agent.workers.data.persons import rows_by_person
from agent.workers.training.default_loop import device_of, logits_and_classes, scaled
from agent.workers.training.model_outputs import prediction

Loss = Callable[[Tensor, Tensor], Tensor]

ROWS_AT_ONCE = 256
"""A larger batch is computed in parts, to limit the memory for its samples. A step takes no more of a person."""


class PrivateData:
    """A site's rows for one round, of which ``train`` gets only noisy gradients."""

    def __init__(
        self,
        model: nn.Module,
        samples: RowSamples,
        job: Job,
        plan: Plan,
        advanced: Callable[[float], object] = lambda _: None,
        *,
        is_strict: bool = False,
    ) -> None:
        """``advanced``: gets the completed share of the steps. ``is_strict``: as for ``ClippedGradients``."""
        self._model, self._samples, self._job, self._plan = model, samples, job, plan
        self._advanced, self._is_used, self._is_strict = advanced, False, is_strict
        self._persons = rows_by_person(samples.table) if samples.table.is_by_person else None
        # Neither the size of a batch nor the number of rows that ``load`` keeps may show in a gradient.
        self._expected_rows = plan.rate * max(1, samples.count)
        self.steps = plan.steps
        """How often ``gradients`` gives some."""

    def gradients(
        self, loss: Loss | None = None, class_weights: Sequence[float] | Tensor | None = None
    ) -> Iterator[int]:
        """For each step of the round, set the parameters' ``grad`` and give the step's number, from 0.

        ``loss``: gets the outputs and the targets of one row, as a batch; None: as in the default training.
        ``class_weights``: one for each class. A row's clipped gradient is multiplied by its class's, divided by the
        largest.

        Raises:
            AttemptFailed: it was called before in this round, the weights are unfit, or the model keeps something of
                its inputs.
        """
        if self._is_used:
            raise AttemptFailed(STEPS_SPENT, summary=STEPS_SPENT)
        self._is_used = True
        weights = [] if class_weights is None else [float(weight) for weight in class_weights]
        if class_weights is not None and not (any(weights) and all(0 <= weight < math.inf for weight in weights)):
            raise AttemptFailed(NOT_WEIGHTS, summary=NOT_WEIGHTS)
        shares = {number: weight / max(weights) for number, weight in enumerate(weights)}
        return self._steps(partial(loss_of_row, self._model, loss), shares)

    def _steps(self, losses: Callable[[Tensor, Tensor], Tensor], shares: dict[int, float]) -> Iterator[int]:
        job, plan, samples = self._job, self._plan, self._samples
        trial = None if samples.trial is None else self._joined([samples.trial])
        if shares and trial is not None and trial[1].numel() != 1:
            raise AttemptFailed(NOT_WEIGHTS, summary=NOT_WEIGHTS)
        clipped = ClippedGradients(self._model, job.privacy.clip, trial, losses, is_strict=self._is_strict)
        trained = clipped.trained
        starts = [tensor.detach().clone() for tensor in trained] if job.proximal else []
        for step in range(plan.steps):
            totals = [torch.zeros(tensor.shape) for tensor in trained]
            for (inputs, targets), parts in self._batches(poisson_sample(samples.count, plan.rate).tolist()):
                weights = parts * self._weights(targets, shares) if shares else parts
                for total, gradient in zip(totals, clipped.of(inputs, targets, weights), strict=True):
                    total.add_(gradient.cpu())
            for parameter, total in zip(trained, totals, strict=True):
                add_noise(total.view(-1).numpy(), plan.deviation)
                parameter.grad = total.div_(self._expected_rows).to(parameter)
            for parameter, start in zip(trained, starts, strict=bool(starts)):
                parameter.grad.add_(parameter.detach() - start, alpha=job.proximal)  # type: ignore[union-attr]
            yield step
            self._advanced((step + 1) / plan.steps)

    def _batches(self, drawn: list[int]) -> Iterator[tuple[Pair, Tensor]]:
        """Yield the samples of the drawn rows or persons in batches, with each sample's part of ``clip``.

        Only samples of one shape and type are joined, because padding would make one row depend on another.
        """
        for owners in self._owners(drawn):
            pairs = dict(self._samples.with_rows(owners, is_strict=self._is_strict))
            kept = Counter(owners[row] for row in pairs)
            alike: dict[object, list[int]] = {}
            for row, pair in pairs.items():
                alike.setdefault(tuple((tensor.shape, tensor.dtype) for tensor in pair), []).append(row)
            for rows in alike.values():
                yield self._joined([pairs[row] for row in rows]), torch.tensor([1 / kept[owners[row]] for row in rows])

    def _owners(self, drawn: list[int]) -> Iterator[dict[int, int]]:
        """Yield the rows to compute at once, each with its entry of ``drawn``. A person's rows are never divided."""
        owners: dict[int, int] = {}
        for unit in drawn:
            rows = [unit] if self._persons is None else self._persons[unit]
            if len(owners) + len(rows) > ROWS_AT_ONCE:
                yield owners
                owners = {}
            owners |= dict.fromkeys(SystemRandom().sample(rows, ROWS_AT_ONCE) if rows[ROWS_AT_ONCE:] else rows, unit)
        yield owners

    def _joined(self, pairs: Sequence[Pair]) -> Pair:
        inputs, targets = (torch.cat(some).to(device_of(self._model)) for some in zip(*pairs, strict=True))
        return scaled(inputs), targets

    def _weights(self, targets: Tensor, shares: dict[int, float]) -> Tensor:
        """Return each row's share of the largest weight; 0 if its target is not one of the classes."""
        rows = targets.reshape(len(targets), -1).tolist()
        found = [shares.get(row[0]) if len(row) == 1 else None for row in rows]
        if self._is_strict and None in found:
            raise AttemptFailed(NOT_WEIGHTS, summary=NOT_WEIGHTS)
        return torch.tensor([share or 0.0 for share in found])

    def _refuse(self, *_: object) -> NoReturn:
        raise AttemptFailed(NO_ROWS, summary=NO_ROWS)

    __iter__ = __getitem__ = __len__ = _refuse


def train_privately(model: nn.Module, data: PrivateData, learning_rate: float) -> None:
    """The default training: plain SGD."""
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    for _ in data.gradients():
        with torch.no_grad():
            for parameter in trained:
                parameter.add_(parameter.grad, alpha=-learning_rate)  # type: ignore[arg-type]


def loss_of_row(model: nn.Module, loss: Loss | None, inputs: Tensor, targets: Tensor) -> Tensor:
    """Return the job's ``loss``, or that of the default training."""
    outputs = prediction(model(inputs))
    if loss is not None:
        return loss(outputs, targets).mean()
    if targets.is_floating_point():
        return nn.functional.mse_loss(outputs.reshape(targets.shape), targets)
    return nn.functional.cross_entropy(*logits_and_classes(outputs, targets), reduction="none").mean()
