"""Sums the gradients of a batch's rows, each computed from its row alone and cut to a largest norm.

The model and the loss only ever see a batch of one. ``torch.vmap`` computes many such batches at once, and has no
operation that could mix them. A model that it cannot take gets the rows one by one, which is slower and gives the same
sum. What the code remembers of a call is undone before the next.
"""

import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

import torch
from torch import Tensor, nn
from torch.func import functional_call, grad_and_value

from agent.features.privacy.workers.training.row_samples import ROW_ERRORS, Pair
from agent.features.privacy.workers.training.saved_state import SavedState
from agent.logic.training.code_report_filter import CHANGES_BUFFERS
from agent.logic.training.trainer_messages import AttemptFailed

Losses = Callable[[Tensor, Tensor], Tensor]
"""Runs the model on the inputs of one row, and returns its loss for the targets."""

VALUES_AT_ONCE = 1 << 23
"""The most values of the rows' gradients that are held at once: 32 MiB."""
GPU_VALUES_AT_ONCE = 1 << 26
"""256 MiB: a GPU takes nearly as long for one row as for many."""
NORM_MIN = 1e-6
"""Added to a norm before dividing by it, as in Opacus."""
ONE_BY_ONE = "DP-SGD takes the rows one by one, which is slow, because torch.vmap cannot take this model"


class ClippedGradients:
    """For one model and one loss."""

    def __init__(
        self, model: nn.Module, clip: float, trial: Pair | None, losses: Losses, *, is_strict: bool = False
    ) -> None:
        """``trial``: made-up inputs and targets, on which the model is tried.

        ``is_strict``: a row that fails, or has no finite gradient, spoils the sum. Otherwise it counts as zero: the
        aggregator could hand out parameters that overflow for one person's row, and learn from the failure that it is
        here.

        Raises:
            AttemptFailed: ``trial`` changes a buffer or a parameter.
        """
        self._model, self._clip, self._losses = model, clip, losses
        self._is_strict, self._has_told = is_strict, False
        self._module = _LossModule(model, losses)
        self._named = {
            name: parameter for name, parameter in self._module.named_parameters() if parameter.requires_grad
        }
        self.trained = [*self._named.values()]
        is_on_gpu = any(parameter.device.type == "cuda" for parameter in self.trained)
        values = GPU_VALUES_AT_ONCE if is_on_gpu else VALUES_AT_ONCE
        self._at_once = values // max(1, sum(parameter.numel() for parameter in self.trained))
        if trial is not None:
            state = SavedState(model, losses)
            with unchanged(model), suppress(*ROW_ERRORS):
                losses(trial[0][:1].clone(), trial[1][:1].clone())
            state.restore()

    def of(self, inputs: Tensor, targets: Tensor, weights: Tensor | None = None) -> list[Tensor]:
        """Return the sum of these rows' clipped gradients, in the order of ``trained``.

        ``weights``: a factor from 0 to 1 for each row, which applies after clipping.
        """
        state = SavedState(self._model, self._losses)
        totals = [torch.zeros_like(parameter, dtype=torch.float32) for parameter in self.trained]
        weights = (torch.ones(len(inputs)) if weights is None else weights).to(inputs.device)
        for rows in torch.split(torch.arange(len(inputs)), max(1, self._at_once)):
            for some, gradients in self._gradients(inputs, targets, rows, state):
                self._add(totals, gradients, weights[some])
        return totals

    def _gradients(
        self, inputs: Tensor, targets: Tensor, rows: Tensor, state: SavedState
    ) -> Iterator[tuple[Tensor, Sequence[Tensor]]]:
        """Yield rows with their gradients, whose first dimension is the row; leave out rows that fail."""
        why = ""
        found: Sequence[Tensor] = ()
        if self._at_once > 1:
            try:
                found = self._vectorized(inputs[rows], targets[rows])
            except ROW_ERRORS as error:
                why = f"{error!r:.200}"
            finally:
                state.restore()
            if not why:
                yield rows, found
                return
        for row in torch.split(rows, 1):
            try:
                loss = self._losses(inputs[row], targets[row]).sum()
                found = torch.autograd.grad(loss, self.trained, materialize_grads=True)
            except ROW_ERRORS as error:
                if self._is_strict:
                    raise
                self._tell(f"{error!r:.200}")
                why, found = "", ()  # the row was at fault
            finally:
                state.restore()
            if found:
                yield row, [gradient.to_dense()[None] for gradient in found]
        if why:
            self._at_once = 1
            print(f"{ONE_BY_ONE}: {why}")  # noqa: T201 - into the job's log

    def _vectorized(self, inputs: Tensor, targets: Tensor) -> Sequence[Tensor]:
        def loss(values: dict[str, Tensor], *row: Tensor) -> Tensor:
            found: Tensor = functional_call(self._module, values, row)
            return found.sum()

        values = {name: parameter.detach() for name, parameter in self._named.items()}
        each = torch.vmap(grad_and_value(loss), (None, 0, 0), randomness="different")
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "There is a performance drop")
            gradients, losses = each(values, inputs[:, None], targets[:, None])
        if losses.requires_grad:  # that part of the gradient would be missing
            raise ValueError("the code holds a parameter outside its layer")
        return [*gradients.values()]

    def _add(self, totals: list[Tensor], gradients: Sequence[Tensor], weights: Tensor) -> None:
        flat = [gradient.reshape(len(weights), -1).float() for gradient in gradients]
        norms = torch.stack([gradient.norm(dim=1) for gradient in flat]).norm(dim=0)
        factors = weights * (self._clip / (norms + NORM_MIN)).clamp(max=1.0)
        if not (self._is_strict or (is_finite := norms.isfinite()).all()):
            self._tell("its gradient is not finite")
            factors, flat = factors[is_finite], [gradient[is_finite] for gradient in flat]
        for total, gradient in zip(totals, flat, strict=True):
            total.add_((factors @ gradient).view(total.shape))

    def _tell(self, why: str) -> None:
        if not self._has_told:
            print(f"a row counts as blank, and perhaps more: {why}")  # noqa: T201 - into the job's log
        self._has_told = True


class _LossModule(nn.Module):
    """Lets ``functional_call`` replace the model's parameters for the loss, too."""

    def __init__(self, model: nn.Module, losses: Losses) -> None:
        super().__init__()
        self.model, self._losses = model, losses

    def forward(self, inputs: Tensor, targets: Tensor) -> Tensor:
        return self._losses(inputs, targets)


@contextmanager
def unchanged(model: nn.Module) -> Iterator[None]:
    """Refuse a model that changes in this block, where it sees a made-up row.

    A model must not keep anything of real rows.
    """

    def tensors() -> list[Tensor]:
        return [tensor.detach() for tensor in (*model.parameters(), *model.buffers())]

    before = [tensor.clone() for tensor in tensors()]
    yield
    after = tensors()
    if len(after) != len(before) or not all(map(_is_same, before, after)):
        raise AttemptFailed(CHANGES_BUFFERS, summary=CHANGES_BUFFERS)


def _is_same(one: Tensor, other: Tensor) -> bool:
    other = other.to(one.device)
    return torch.equal(one, other) or torch.equal(one.nan_to_num(), other.nan_to_num())
