"""Refuses models that cannot learn with differential privacy, before any budget is spent on them."""

from collections.abc import Sequence

from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm, _NormBase

from agent.logic.training.code_report_filter import KEEPS_STATISTICS, NOISY_CONSTANTS, TRAINED_NOT_SHARED
from agent.logic.training.trainer_messages import AttemptFailed
from agent.wire.catalog_documents import Privacy
from agent.workers.training.state_dicts import frozen_statistics, is_shared, layer_named, tensor_named

NAMES_SHOWN = 5


def check_model(model: nn.Module, share: Sequence[str], privacy: Privacy) -> None:
    """Check a model; ``share``: patterns of the tensors that travel.

    Raises:
        AttemptFailed: it cannot have this privacy; the text names the tensors.
    """
    frozen = frozen_statistics(model, share)
    counting = [
        layer_named(name, module)
        for name, module in model.named_modules()
        if isinstance(module, _NormBase)
        and (module.running_mean is not None or (privacy.is_dp_sgd and isinstance(module, _BatchNorm)))
        and module not in frozen
    ]
    _refuse(counting, KEEPS_STATISTICS)
    trained = {
        name: parameter for name, parameter in model.named_parameters(remove_duplicate=False) if parameter.requires_grad
    }
    # They would carry over what a round has learnt that never left, and that no ledger has counted.
    shared = {id(parameter) for name, parameter in trained.items() if is_shared(name, share)}
    unshared = [name for name, parameter in trained.items() if id(parameter) not in shared]
    _refuse([tensor_named(model, name) for name in unshared], TRAINED_NOT_SHARED)
    if privacy.is_enforced:  # the gate cannot tell them from the others
        fixed = [name for name in model.state_dict() if name not in trained and is_shared(name, share)]
        _refuse([tensor_named(model, name) for name in fixed], NOISY_CONSTANTS)


def _refuse(names: Sequence[str], what: str) -> None:
    if names:
        raise AttemptFailed(what, why=f"see {', '.join(names[:NAMES_SHOWN])}", summary=what)
