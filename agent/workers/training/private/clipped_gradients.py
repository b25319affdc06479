"""Sums the gradients of a batch's rows, each cut to a largest norm.

Opacus finds the norms of all rows in one backward pass (ghost clipping), and a second pass gives the weighted sum. For some
models its norms are too small, without any error: if a weight is used outside its layer, if the rows are not the
first dimension of a layer's input, or if the model mixes rows. So they are first compared with those of single rows. A model
that fails this, or that Opacus refuses, gets its rows one by one, which is slow and right for every model.
"""

import warnings
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.dropout import _DropoutNd

Losses = Callable[[Tensor, Tensor], Tensor]
"""Runs the model on inputs, and returns a loss for each of the targets."""

TOLERANCE = 1e-3
"""Share by which two ways to compute a norm may differ in float32."""
NORM_MIN = 1e-6
"""Added to a norm before dividing by it, as in Opacus."""
ONE_BY_ONE = "DP-SGD takes the rows one by one, which is slow, because Opacus"


class ClippedGradients:
    """For one model; ``close`` removes what Opacus has attached to it."""

    def __init__(
        self, model: nn.Module, clip: float, trial: tuple[Tensor, Tensor], losses: Losses, *, is_strict: bool = False
    ) -> None:  # fmt: skip
        """``trial``: inputs and targets of a few rows, on which Opacus is checked; their gradients are not used.

        ``is_strict``: a row that fails, or has no finite gradient, spoils the sum. Otherwise it counts as zero: the aggregator
        could hand out parameters that overflow for one person's row, and learn from the failure that it is here.
        """
        self._model, self._clip, self._losses, self._trial = model, clip, losses, trial
        self._is_strict, self._is_checked, self._has_told = is_strict, False, False
        self.trained = [one for one in model.parameters() if one.requires_grad]
        self._hooks: Any = None
        try:
            self._attach_opacus()
        except Exception as error:  # noqa: BLE001 - an error of the model itself comes again without Opacus
            self._give_up_opacus(error)

    def of(self, inputs: Tensor, targets: Tensor) -> Sequence[Tensor]:
        """Return the sum of these rows' clipped gradients, in the order of ``trained``."""
        if self._hooks is not None:
            try:
                self._check_opacus()
                losses, norms = self._norms_by_opacus(inputs, targets)
                found = self._gradients((losses * self._factor(norms.norm(dim=0))).sum())
                if norms.isfinite().all() and _norms(found).isfinite().all():
                    return found
            except Exception as error:  # noqa: BLE001 - as above
                self._give_up_opacus(error)
        totals = [torch.zeros_like(one) for one in self.trained]
        for row in zip(torch.split(inputs, 1), torch.split(targets, 1), strict=True):
            if gradients := self._of_row(*row):
                factor = float(self._factor(_norms(gradients).norm()))
                for total, one in zip(totals, gradients, strict=True):
                    total.add_(one, alpha=factor)
        return totals

    def _of_row(self, inputs: Tensor, targets: Tensor) -> Sequence[Tensor]:
        """Return one row's gradients; none if it counts as zero."""
        try:
            found = self._gradients(self._losses(inputs, targets).sum())
        except Exception as error:
            if self._is_strict:
                raise
            why = repr(error)[:200]
        else:
            if self._is_strict or _norms(found).norm().isfinite():
                return found
            why = "its gradient is not finite"
        if not self._has_told:
            print(f"a row counts as blank, and perhaps more: {why}")  # noqa: T201 - into the job's log
        self._has_told = True
        return ()

    def close(self) -> None:
        """Leave the model as it was."""
        if self._hooks is not None:
            self._hooks.cleanup()
        self._hooks = None

    def _attach_opacus(self) -> None:
        from opacus.grad_sample import GradSampleHooksFastGradientClipping  # noqa: PLC0415 - a second, and optional

        for layer in self._model.modules():
            if getattr(layer, "inplace", False) is True:
                layer.inplace = False  # type: ignore[assignment]  # hooks forbid changing a layer's output
        self._hooks = GradSampleHooksFastGradientClipping(self._model, loss_reduction="sum")
        self._hooks.disable_hooks()
        self._check_opacus()

    def _check_opacus(self) -> None:
        if self._is_checked:
            return
        random = [
            one for one in self._model.modules() if isinstance(one, _DropoutNd) and one.training
        ]
        try:
            for layer in random:
                layer.eval()
            rows = zip(*(torch.split(one, 1) for one in self._trial), strict=True)
            exact = torch.stack(
                [_norms(self._gradients(self._losses(*one).sum())) for one in rows], 1
            )
            found = self._norms_by_opacus(*self._trial)[1]
        finally:
            for layer in random:
                layer.train()
        if not torch.allclose(found, exact, rtol=TOLERANCE, atol=NORM_MIN * float(exact.max())):
            raise ValueError("its norms are not those of single rows")
        # Behind a layer that starts at zero, as in LoRA, there is nothing to compare yet.
        self._is_checked = bool(exact.any(1).all())

    def _give_up_opacus(self, error: Exception) -> None:
        self.close()
        reason = "is not installed" if isinstance(error, ImportError) else "cannot take this model"
        print(f"{ONE_BY_ONE} {reason}: {str(error)[:200]}")  # noqa: T201 - into the job's log

    def _norms_by_opacus(self, inputs: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        """Return the rows' losses, and the norms of their gradients with the shape (parameters, rows)."""
        for one in self.trained:
            vars(one).pop("_norm_sample", None)
        self._hooks.enable_hooks()
        try:
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", "Full backward hook is firing")
                losses = self._losses(inputs, targets)
                used = torch.autograd.grad(
                    losses.sum(), self.trained, retain_graph=True, allow_unused=True
                )
        finally:
            self._hooks.disable_hooks()
        norms = losses.new_zeros(len(self.trained), len(inputs))
        for at, (one, gradient) in enumerate(zip(self.trained, used, strict=True)):
            if gradient is not None:
                if (found := vars(one).get("_norm_sample")) is None or found.shape != (
                    len(inputs),
                ):
                    raise ValueError("a parameter has no norm for each row")
                norms[at] = found
        return losses, norms

    def _gradients(self, loss: Tensor) -> Sequence[Tensor]:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Full backward hook is firing")
            found = torch.autograd.grad(
                loss, self.trained, allow_unused=True, materialize_grads=True
            )
        return [one.to_dense() for one in found]

    def _factor(self, norms: Tensor) -> Tensor:
        return (self._clip / (norms + NORM_MIN)).clamp(max=1.0)


def _norms(gradients: Sequence[Tensor]) -> Tensor:
    return torch.stack([one.norm() for one in gradients])
