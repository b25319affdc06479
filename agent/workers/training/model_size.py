"""Measures a job's model, so that the site can derive its limits (``agent.drivers.training.model_limits``)."""

from collections.abc import Sequence

import torch
from torch import Tensor, nn

from agent.foundation.disk_space import format_bytes
from agent.logic.training.trainer_messages import ModelSize
from agent.workers.training.state_dicts import buffers_of, is_shared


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
        frozen_bytes=sum(
            parameter.numel() * parameter.element_size() for parameter in parameters if not parameter.requires_grad
        ),
        buffer_values=sum(buffer.numel() for name, buffer in buffers_of(model).items() if is_shared(name, share)),
    )


def measure_gpus(size: ModelSize, processes: int, *, takes_run: bool, has_own_train: bool) -> int:
    """Return ``LoadReply.gpu_bytes``. Code that places its model itself only gets a warning, as it may offload it."""
    if not torch.cuda.is_available():
        return 0
    total: int = torch.cuda.get_device_properties(torch.cuda.current_device()).total_memory
    if takes_run:
        return processes * total  # ``run.parallelize`` may shard it
    if not has_own_train:
        return total
    if size.training_bytes > processes * total:
        needed, present = format_bytes(size.training_bytes), format_bytes(processes * total)
        print(f"warning: parameters and gradients take {needed}, and the job's GPUs here have {present}")  # noqa: T201 - into the job's log
    return 0
