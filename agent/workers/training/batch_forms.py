"""Counts, selects and moves the rows of the forms of data that a job's ``load`` may return."""

from collections.abc import Iterator, Mapping, Sized
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from agent.workers.data.column_table import ColumnTable
from agent.workers.data.images.image_dataset import ImageDataset
from agent.workers.data.samples import collated, is_dataset


def has_rows(data: object) -> bool:
    """Whether its samples can be asked for by number. Anything else is iterated over, and makes its own batches."""
    if isinstance(data, DataLoader | IterableDataset):
        return False
    return isinstance(data, Sized) and hasattr(data, "__getitem__")


def count_rows(data: Any) -> int:
    """Return the number of samples in data that ``has_rows``.

    Raises:
        ValueError: its columns differ in length.
    """
    if isinstance(data, ColumnTable):
        return data.count
    if not _is_columns(data):
        return len(data)
    counts = [count_rows(column) if has_rows(column) else None for column in _parts_of(data)]
    if len(set(counts)) != 1 or counts[0] is None:
        raise ValueError(
            f"run.batches needs columns of one length, and these have {counts or 'no'} rows;"
            " pass it only the columns, as in run.batches((inputs, targets))"
        )
    return counts[0]


def select_rows(data: Any, rows: Tensor) -> Any:
    """Return a batch of these rows. Columns keep their form, and samples are joined as by a ``DataLoader``."""
    if isinstance(data, ColumnTable):
        table = data.take(rows.tolist())
        table.reads, table.is_training = data.reads, data.is_training
        return table
    if isinstance(data, Tensor | np.ndarray) or _is_columns(data):
        return _select_cells(data, rows)
    numbers = rows.tolist()
    if isinstance(data, ImageDataset):
        return collated(data.batch(numbers))
    together = getattr(data, "__getitems__", None)
    return collated(together(numbers) if together else [data[number] for number in numbers])


def rows_of_tensor(tensor: Tensor, rows: Tensor | slice) -> Tensor:
    """Return ``tensor[rows]``."""
    if tensor.dtype == torch.uint16:  # which PyTorch 2.9 cannot index
        return tensor.view(torch.int16)[rows].view(torch.uint16)
    return tensor[rows]


def count_batch(batch: object) -> int:
    """Return the samples in a batch that the job's code has made: the length of its first tensor, or else its own."""
    if isinstance(batch, ColumnTable):
        return batch.count
    first = next(tensors_in(batch), None)
    if first is not None:
        return len(first)
    return len(batch) if isinstance(batch, list) else 1


def moved_to(batch: Any, device: torch.device) -> Any:
    """Return the batch with its tensors on the device."""
    if isinstance(batch, Tensor):
        return batch.to(device, non_blocking=True)
    if isinstance(batch, ColumnTable):
        return batch
    if callable(getattr(batch, "to", None)):  # such as what a tokenizer returns
        return batch.to(device)
    if isinstance(batch, Mapping | tuple | list):
        return _rebuilt(batch, [moved_to(part, device) for part in _parts_of(batch)])
    return batch


def _select_cells(column: Any, rows: Tensor) -> Any:
    if isinstance(column, Tensor):
        return rows_of_tensor(column, rows)
    if isinstance(column, np.ndarray):
        return column[rows.numpy()]
    if isinstance(column, ColumnTable) or is_dataset(column):
        return select_rows(column, rows)
    if _is_columns(column):
        return _rebuilt(column, [_select_cells(part, rows) for part in _parts_of(column)])
    return [column[row] for row in rows.tolist()]


def _is_columns(data: object) -> bool:
    """As in ``count_samples``, a list of two tensors is inputs and targets; any other list holds samples."""
    is_pair = isinstance(data, list) and len(data) == len(("inputs", "targets")) and all(map(torch.is_tensor, data))
    return is_pair or isinstance(data, tuple | Mapping)


def _parts_of(data: Any) -> list[Any]:
    return [*(data.values() if isinstance(data, Mapping) else data)]


def _rebuilt(like: Any, parts: list[Any]) -> Any:
    if isinstance(like, Mapping):
        return dict(zip(like, parts, strict=True))
    if hasattr(like, "_fields"):  # a named tuple
        return type(like)(*parts)
    return tuple(parts) if isinstance(like, tuple) else parts


def tensors_in(batch: object) -> Iterator[Any]:
    """Yield the tensors and arrays of a batch that have rows."""
    if isinstance(batch, Tensor | np.ndarray) and batch.ndim:
        yield batch
    elif isinstance(batch, Mapping | tuple | list):
        for part in _parts_of(batch):
            yield from tensors_in(part)
