"""Finds out on generated inputs whether a trained model ignores its input.

Only the shapes of the inputs are used. So the verdict tells nothing about a site that the exported file does not tell.
"""

from collections.abc import Callable
from typing import Final

import torch
from torch import Tensor, nn

from agent.logic.bundles.answer_checks import CONSTANT, FAINT
from agent.workers.training.answers.comparison import quietly
from agent.workers.training.export import Inputs, call
from agent.workers.training.model_outputs import named_tensors

SCALES: Final = (1.0, 1e-3, 10.0, 100.0, 1e3, 1e4, 1e6, 1e9)
"""Sizes of inputs: standardized numbers first, then up to pixels, prices and timestamps."""
ROWS_MIN, ROWS_MAX, VALUES_MAX = 4, 256, 1 << 18
"""For each scale: many rows of a table, or a few pictures."""
SPREAD_MAX: Final = 0.1
"""Outputs that move more for standardized inputs need no second look, which spares most models all further work."""
FAINT_SHARE: Final = 0.05
"""Of the untrained model's reaction. After too much weight decay, the noise of epsilon 1 leaves about 0.01."""
ROUNDING: Final = 1e-6
SATURATED: Final = 1e-3
"""This near to its limit, a sigmoid hides what happens before it."""


def find_reaction(model: nn.Module, inputs: Inputs, build_untrained: Callable[[], nn.Module]) -> str:
    """Return the model's ``Reaction`` to inputs with the shapes of ``inputs``.

    The untrained model shows that the generated inputs are of a kind that this code can react to.
    """
    if not all(tensor.is_floating_point() for tensor in inputs.values()):
        return ""  # nothing tells which token ids or codes occur
    with quietly():  # the code may refuse generated inputs
        if _spread(_run(model, inputs, SCALES[0])).max() <= SPREAD_MAX:
            pair = (model, build_untrained())
            return _compare(*(torch.stack([_run(module, inputs, scale) for scale in SCALES]) for module in pair))
    return ""


def _compare(trained: Tensor, untrained: Tensor) -> str:
    """Judge outputs by scale, row and position."""
    if not (trained.isfinite().all() and untrained.isfinite().all()):
        return ""
    if not (_spread(untrained.flatten(0, 1)) > SPREAD_MAX * untrained.abs().amax((0, 1))).any():
        return ""
    is_at_limit = ((trained - trained.round()).abs() < SATURATED).flatten(0, 1).all(0)
    if (is_at_limit & (untrained.abs().amax((0, 1)) <= 1)).any():
        return ""
    if not _spread(trained.flatten(0, 1)).any():
        return CONSTANT
    room = FAINT_SHARE * _spread(untrained).amax(1) + ROUNDING * trained.abs().amax((1, 2))
    return FAINT if (_spread(trained).amax(1) <= room).all() else ""


def _spread(outputs: Tensor) -> Tensor:
    return outputs.amax(-2) - outputs.amin(-2)


def _run(model: nn.Module, inputs: Inputs, scale: float) -> Tensor:
    """Return all outputs of each generated row. Half of the rows have no negative number."""
    generator = torch.Generator().manual_seed(1)
    values = sum(tensor.shape[1:].numel() for tensor in inputs.values())
    rows = min(max(VALUES_MAX // values, ROWS_MIN), ROWS_MAX)
    batch = {name: scale * torch.randn(rows, *tensor.shape[1:], generator=generator) for name, tensor in inputs.items()}
    for tensor in batch.values():
        tensor[::2].abs_()
    with torch.no_grad():
        outputs = [output for _, output in named_tensors(call(model.eval().float().cpu(), batch))]
    if not all(output.is_floating_point() and len(output) == rows for output in outputs):
        raise TypeError("only numbers for each row can be compared: generated inputs may never reach a rare class")
    return torch.cat([output.reshape(rows, -1) for output in outputs], 1)
