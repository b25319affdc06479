"""Sets a model's first parameters from the file that the job names as ``start``."""

from collections.abc import Collection, Mapping, Sequence

import torch
from torch import nn

from agent.foundation.errors import Malformed
from agent.logic.training.code_report_filter import START_DIFFERS
from agent.logic.training.parameter_header import is_marker
from agent.logic.training.safetensors_header import GUARD_TENSOR, parse_tensor_file
from agent.logic.training.trainer_messages import AttemptFailed
from agent.workers.training.mapped_tensors import view_of
from agent.workers.training.state_dicts import is_shared

NAMES_SHOWN = 3


def start_from(
    content: bytes | memoryview, model: nn.Module, share: Sequence[str], class_counts: Collection[int] = ()
) -> None:
    """Copy the tensors of a safetensors file into the model.

    The file must have exactly the tensors that the job shares. Others would not reach the sites, and missing ones would
    be random. Only a tensor with a row for each class, by ``class_counts``, may lack the rows of the last classes.

    Raises:
        AttemptFailed: names or shapes differ; the text says which.
    """
    try:
        header = parse_tensor_file(content)
        header.check_size(len(content))
    except Malformed as error:
        raise _differs(f"it is no safetensors file: {error}", "name another one") from None
    given = {name: view_of(content, stored) for name, stored in header.tensors.items() if not is_marker(name)}
    given.pop(GUARD_TENSOR, None)
    state = model.state_dict()
    shared = {name: tensor for name, tensor in state.items() if is_shared(name, share)}
    missing = _missing_names(given, shared)
    _narrow_to_given_classes(given, shared, class_counts)
    if why := _describe_faults(given, shared, state, missing):
        mend = "keep Model and share as they were; to train only a part, name the file as base"
        raise _differs(why, mend)
    with torch.no_grad():
        for name, tensor in given.items():
            place = shared[name]
            is_mean = tensor.is_floating_point() and not place.is_floating_point()
            place.copy_(tensor.round() if is_mean else tensor)


def _missing_names(given: Mapping[str, torch.Tensor], shared: Mapping[str, torch.Tensor]) -> list[str]:
    # Files have a tied weight under one of its names only.
    places = {tensor.data_ptr() for name, tensor in shared.items() if name in given}
    return [name for name, tensor in shared.items() if tensor.data_ptr() not in places]


def _narrow_to_given_classes(
    given: Mapping[str, torch.Tensor], shared: dict[str, torch.Tensor], class_counts: Collection[int]
) -> None:
    """Replace each shared tensor that has rows for more classes than the file by a view of its first rows."""
    for name in sorted(given.keys() & shared.keys()):
        old, new = given[name].shape, shared[name].shape
        if old and new and old[1:] == new[1:] and old[0] < new[0] and new[0] in class_counts:
            shared[name] = shared[name][: old[0]]
            print(f"start has {name} for the first {old[0]} of {new[0]} classes; the others begin untrained")  # noqa: T201 - into the job's log


def _describe_faults(
    given: Mapping[str, torch.Tensor],
    shared: Mapping[str, torch.Tensor],
    state: Mapping[str, torch.Tensor],
    missing: list[str],
) -> str:
    """Return all the ways in which the file does not fit the model; empty if it fits."""
    shapes = [
        f"{name} has {list(tensor.shape)} instead of {list(shared[name].shape)}"
        for name, tensor in sorted(given.items())
        if name in shared and tensor.shape != shared[name].shape
    ]
    not_finite = [name for name, tensor in given.items() if not tensor.isfinite().all()]
    faults = {
        "it lacks ": missing,
        "the model lacks ": sorted(given.keys() - state.keys()),
        "share leaves out ": sorted(given.keys() & state.keys() - shared.keys()),
        "": shapes,
        "not all numbers are finite in ": sorted(not_finite),
    }
    return "; ".join(start + _some(names) for start, names in faults.items() if names)


def _some(names: Collection[str]) -> str:
    more = f" and {len(names) - NAMES_SHOWN} more" if len(names) > NAMES_SHOWN else ""
    return ", ".join([*names][:NAMES_SHOWN]) + more


def _differs(why: str, mend: str) -> AttemptFailed:
    return AttemptFailed("start does not fit the model", why=why, mend=mend, summary=START_DIFFERS)
