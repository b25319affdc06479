"""Takes batches from a PyTorch ``Dataset`` that a job's ``load`` has returned."""

from collections.abc import Iterable, Mapping, Sized
from contextlib import suppress
from typing import Any, TypeGuard

from torch import Tensor, is_tensor
from torch.utils.data import DataLoader, Dataset, IterableDataset, default_collate

from agent.workers.data.column_table import ColumnTable

UNEQUAL = "the samples of a batch must have one shape: resize the images in the transform"


def is_dataset(data: object) -> TypeGuard[Any]:
    """Whether it is a ``Dataset`` whose samples can be asked for by number."""
    return isinstance(data, Dataset) and not isinstance(data, IterableDataset) and isinstance(data, Sized)


def collated(parts: Iterable[Any]) -> Any:
    """Join the inputs or the targets of some samples, as a ``DataLoader`` does."""
    parts = list(parts)
    if len({part.shape for part in parts if isinstance(part, Tensor)}) > 1:
        raise ValueError(UNEQUAL)
    return default_collate(parts)


def first_inputs(data: object, rows: int) -> Any:
    """Return the inputs of the first samples as a batch; None unless ``data`` is a ``Dataset`` of tensors or pairs."""
    if not is_dataset(data) or not len(data):
        return None
    inputs = []
    for row in range(min(rows, len(data))):
        match data[row]:
            case (Tensor() as one) | (one, _):
                inputs.append(one)
            case _:
                return None
    found = collated(inputs)
    return tuple(found) if isinstance(found, list) else found


def count_samples(data: Any) -> int | None:
    """Return how many samples ``load`` has returned; None if their form does not tell."""
    if isinstance(data, ColumnTable):
        return data.count
    data = data.dataset if isinstance(data, DataLoader) else data
    if isinstance(data, tuple | Mapping):  # columns, perhaps beside something shorter, such as the classes' weights
        counts = [count_samples(part) for part in (data.values() if isinstance(data, Mapping) else data)]
        return max((count for count in counts if count is not None), default=None)
    if isinstance(data, list) and len(data) == len(("inputs", "targets")) and all(map(is_tensor, data)):
        return count_samples(tuple(data))
    with suppress(TypeError):
        return len(data)
    return None


def measure_samples(data: Any) -> int:
    """As ``count_samples``, but only for forms whose length is sure to count samples; 0 for any other."""
    data = data.dataset if isinstance(data, DataLoader) else data
    if isinstance(data, ColumnTable):
        return 0
    if isinstance(data, tuple | Mapping) and not isinstance(data, Dataset):
        return max(map(measure_samples, data.values() if isinstance(data, Mapping) else data), default=0)
    if isinstance(data, list):  # two tensors are inputs and targets, or the contents of two files
        return 0 if len(data) == len(("inputs", "targets")) and all(map(_count_rows, data)) else len(data)
    return len(data) if is_dataset(data) else _count_rows(data)


def _count_rows(array: object) -> int:
    """Return the first dimension of a tensor, an array or a data frame; 0 for anything else."""
    match getattr(array, "shape", None):
        case (int(rows), *_):
            return rows
        case _:
            return 0
