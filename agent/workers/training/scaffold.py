"""SCAFFOLD: corrects local training for the difference between a site's data and all others'.

Karimireddy et al. 2020, Algorithm 1 with option II. A site with the parameters x, its own control variate c_i
and the mean c of all sites' makes K steps of rate e, ``y = y - e (g(y) - c_i + c)``. Its new control variate is
``c_i - c + (x - y) / (K e)``. At first c and c_i are 0.

There are two differences to the paper. A site sends its new control variate, not the change, and c is the
weighted mean over the round's updates. If every site takes part in every round, the result is the same;
otherwise a lost update or disk cannot distort c for ever. A site without a control variate uses c, so its first
steps are plain SGD.

The mean c is committed with the round (``agent.workers.aggregation.outer_optimizer``); c_i leaves the site only as part
of its update.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

from agent.logic.training.parameter_header import CONTROL
from agent.workers.aggregation.parameter_files import Parameters, check_finite, check_like
from agent.workers.training.tensors_kept_between_rounds import KeptTensors

KIND = "control"
"""Start of the names of the files in which a site keeps its control variate."""

Controls = Mapping[str, Tensor]


@dataclass(frozen=True, slots=True)
class Correction:
    """The control variates for one round of local training."""

    own: Controls
    mean: Controls

    def gradients(self, model: nn.Module) -> list[Tensor]:
        """Return the correction of each trained parameter's gradient, in the model's order; 0 if it stays here."""
        return [
            (self.mean[name] - self.own[name]).to(parameter.device)
            if name in self.mean
            else torch.zeros_like(parameter)
            for name, parameter in model.named_parameters()
            if parameter.requires_grad
        ]

    def after(self, before: Parameters, now: Parameters, steps: int, rate: float) -> dict[str, Tensor]:
        """Compute the site's new control variate after ``steps`` steps from ``before`` to ``now``."""
        if not steps:  # too few samples for a batch
            return dict(self.own)
        return {
            name: self.own[name]
            - self.mean[name]
            + torch.from_numpy(np.asarray(before.tensors[name] - tensor)) / (steps * rate)
            for name, tensor in now.tensors.items()
        }


def correction(like: Parameters, carried: Parameters | None, own: Parameters | None) -> Correction:
    """Make the correction for a site's training.

    Args:
        like: the parameters.
        carried: the state after the previous round; None in the first.
        own: the site's control variate; ignored if it belongs to other parameters.

    Raises:
        Malformed: ``carried`` belongs to other parameters, or is not finite.
    """
    mean = _zeros(like) if carried is None else _controls(carried, like)
    if own is not None and own.outline() == like.outline():
        return Correction({n: torch.from_numpy(tensor.copy()) for n, tensor in own.tensors.items()}, mean)
    return Correction(mean, mean)


def with_own(parameters: Parameters, controls: Controls) -> Parameters:
    """Combine parameters and the site's control variate into an update."""
    found = {CONTROL + name: control.numpy() for name, control in controls.items()}
    return Parameters(parameters.label, {**parameters.tensors, **found})


def newest(folder: Path, round_: int) -> Parameters | None:
    """Read the site's control variate of its last round before ``round_``."""
    return KeptTensors(folder, KIND).newest(round_)


def keep(folder: Path, round_: int, label: str, controls: Controls) -> None:
    """Store the site's control variate for later rounds."""
    tensors = {name: control.numpy() for name, control in controls.items()}
    KeptTensors(folder, KIND).keep(round_, Parameters(label, tensors))


def _zeros(like: Parameters) -> Controls:
    return {name: torch.zeros(tensor.shape) for name, tensor in like.tensors.items()}


def _controls(carried: Parameters, like: Parameters) -> Controls:
    """Extract the mean control variate from the state, which may also contain an optimizer's."""
    found = {name.removeprefix(CONTROL): tensor for name, tensor in carried.tensors.items() if name.startswith(CONTROL)}
    return _checked(Parameters(carried.label, found), like)


def _checked(controls: Parameters, like: Parameters) -> Controls:
    check_like(controls, like)
    check_finite(controls)
    return {name: torch.from_numpy(tensor.copy()) for name, tensor in controls.tensors.items()}
