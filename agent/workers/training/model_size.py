"""Measures a job's model, so that the site can derive its limits (``agent.drivers.training.model_limits``)."""

from collections.abc import Sequence

from torch import Tensor, nn

from agent.logic.training.trainer_messages import ModelSize
from agent.workers.training.state_dicts import is_shared


def size_of_model(model: nn.Module, share: Sequence[str], *, ties_once: bool) -> ModelSize:
    """Return the model's size. A state that cannot travel is refused later, with its own message."""
    parameters = [*model.parameters()]
    trained = [parameter for parameter in parameters if parameter.requires_grad]
    first_names = {name for name, _ in model.named_parameters()}
    further_names = {name for name, _ in model.named_parameters(remove_duplicate=False)} - first_names
    shared_values = sum(
        tensor.numel()
        for name, tensor in model.state_dict().items()
        if isinstance(tensor, Tensor) and is_shared(name, share) and not (ties_once and name in further_names)
    )
    return ModelSize(
        values=sum(parameter.numel() for parameter in parameters),
        shared_values=shared_values,
        trained_values=sum(parameter.numel() for parameter in trained),
        trained_bytes=sum(parameter.numel() * parameter.element_size() for parameter in trained),
    )
