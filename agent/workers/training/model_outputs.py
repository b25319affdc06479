"""Finds the tensors in what a model returns: a tensor, tuple, dict or dataclass, also nested."""

from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass

from torch import Tensor

from agent.logic.training.code_report_filter import NO_PREDICTION
from agent.logic.training.trainer_messages import AttemptFailed

PREDICTIONS = ("logits", "prediction", "output", "out")
"""Names of the output that is compared with the targets; the first is Hugging Face's, the last torchvision's."""


def named_tensors(output: object, name: str = "output") -> list[tuple[str, Tensor]]:
    """Return the tensors in order, named by their keys, or by ``name`` and their position.

    Other values are left out, such as None or the cache of a transformer.
    """
    return list(_tensors(output, "" if named_parts(output) is not None else name))


def prediction(output: object) -> Tensor:
    """Return the output that the default training and evaluation compare with the targets.

    Raises:
        AttemptFailed: it is not clear which one that is.
    """
    if isinstance(output, Tensor):
        return output
    found = dict(named_tensors(output))
    if known := next((name for name in PREDICTIONS if name in found), None):
        return found[known]
    if len(found) == 1 or (found and isinstance(output, tuple | list)):
        return next(iter(found.values()))
    raise AttemptFailed(
        NO_PREDICTION,
        why=f"the model returns {', '.join(found) or 'no tensor'}",
        mend='name it "logits" or "prediction", or define train and evaluate',
        summary=NO_PREDICTION,
    )


def _tensors(value: object, name: str) -> Iterator[tuple[str, Tensor]]:
    if isinstance(value, Tensor):
        yield name, value
        return
    parts = named_parts(value)
    if parts is None:
        parts = dict(enumerate(value)) if isinstance(value, tuple | list) else {}
    for key, part in parts.items():
        yield from _tensors(part, f"{name}_{key}" if name else str(key))


def named_parts(value: object) -> Mapping[object, object] | None:
    """Return the parts of a dict, dataclass or named tuple; None for anything else."""
    if isinstance(value, Mapping):
        return value
    if is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in fields(value)}
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return dict(zip(value._fields, value, strict=True))
    return None
