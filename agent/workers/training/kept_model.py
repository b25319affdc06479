"""A model that stays on its device between rounds, so that optimizers and wrappers of it stay valid."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from torch import nn

from agent.workers.aggregation.parameter_files import Parameters
from agent.workers.training.default_loop import device_of
from agent.workers.training.parallel_model import is_placed
from agent.workers.training.sharded_tensors import reshard
from agent.workers.training.state_dicts import fill, personal_of, set_parameters


class KeptModel:
    """The model, and what is needed to give it the values that a new one would have."""

    def __init__(self, model: nn.Module, label: str, share: Sequence[str]) -> None:
        """``model``: as it was built. ``label``, ``share``: of its parameters."""
        self.model, self._label, self._share = model, label, share
        self._first_personal = personal_of(model, label, share)

    def load(self, parameters: Parameters, personal: Parameters | None) -> None:
        """Copy the values into the model's own tensors; ``personal``: those that do not travel, if any were trained.

        Raises:
            Malformed: they belong to another model, or are not finite.
        """
        fill(self.model, self._first_personal if personal is None else personal)
        set_parameters(self.model, parameters, self._label, self._share)  # last: a tied weight is in both

    @contextmanager
    def borrowed(self) -> Iterator[None]:
        """Restore each layer's mode after the block, and the device unless the block has parallelized the model."""
        modes, device = [(layer, layer.training) for layer in self.model.modules()], device_of(self.model)
        try:
            yield
        finally:
            for layer, is_training in modes:
                layer.training = is_training
            reshard(self.model)
            if device_of(self.model) != device and not is_placed(self.model):
                self.model.to(device)
