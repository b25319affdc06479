"""Turns whatever a job's ``load`` returns into a short vector for each row, so that rows can be compared."""

from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from statistics import mode
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import DataLoader

Prints = NDArray[np.float64]
"""Shape (rows, ``WIDTH``)."""
WIDTH = 32
ROWS_MAX = 20_000
"""Thirty times the rows of the sample; more take too long to compare."""
DEPTH_MAX = 6
MISSING = -0.7311
"""Stands for NaN and infinity."""


class Incomparable(Exception):
    """The rows of the result cannot be found, or are too many."""


class Fingerprints:
    """Makes the fingerprints of one ``load``'s results."""

    def __init__(self) -> None:
        self._paddings: dict[int, tuple[int, bool] | None] = {}
        """By part, as in the first result; see ``_padding``."""
        self.widths: list[int] = []
        """The numbers in the longest row of each part of the latest result."""

    def of(self, result: object) -> list[Prints]:
        """Return the fingerprints of each part, such as inputs and targets.

        A sequence with fewer rows does not count as a part.

        Raises:
            Incomparable: there is none.
        """
        parts = list(_parts(result, DEPTH_MAX))
        if not (rows := max(map(len, parts), default=0)):
            raise Incomparable
        parts = [part for part in parts if len(part) == rows]
        self.widths = []
        return [self._part(at, part) for at, part in enumerate(parts)]

    def _part(self, at: int, part: Sequence[Any] | NDArray[Any]) -> Prints:
        rows = [_numbers(row) for row in part]
        self.widths.append(max(map(len, rows)))
        if at not in self._paddings:
            self._paddings[at] = _padding(rows)
        if (padding := self._paddings[at]) is not None:
            # Padding to the longest text changes no row, and zeros at the end change no fingerprint.
            value, is_left = padding
            rows = [np.trim_zeros(row - value, "f") if is_left else row - value for row in rows]
        return np.stack([_folded(row) for row in rows])


def _padding(rows: Sequence[NDArray[Any]]) -> tuple[int, bool] | None:
    """Return the value that rows of integers may be padded with, and whether it stands before their tokens."""
    if not all(row.dtype.kind == "i" and len(row) > 1 for row in rows):
        return None
    first, last = (int(mode(int(row[end]) for row in rows)) for end in (0, -1))
    is_left = any(row[1] == first for row in rows) and all(np.trim_zeros(row - first, "f").all() for row in rows)
    return first if is_left else last, is_left


def _parts(value: Any, depth: int) -> Iterator[Sequence[Any] | NDArray[Any]]:
    """Yield the sequences of rows in a value."""
    value = _plain(value)
    if not depth or isinstance(value, (str, bytes)):
        return
    if isinstance(value, DataLoader):
        yield from _parts(value.dataset, depth - 1)
    elif isinstance(value, np.ndarray):
        if value.ndim:
            yield _limited(value)
    elif isinstance(value, Mapping) or _is_record(value):
        for child in value.values() if isinstance(value, Mapping) else value:
            yield from _parts(child, depth - 1)
    elif hasattr(value, "__len__") and hasattr(value, "__getitem__"):
        yield from _fields([value[at] for at in _limited(range(len(value)))])
    elif hasattr(value, "__dict__"):
        yield from _parts(vars(value), depth - 1)


def _fields(rows: list[Any]) -> Iterator[Sequence[Any]]:
    """Yield each field of rows such as ``(input, target)``, and other rows as they are."""
    rows = [tuple(row.values()) if isinstance(row, Mapping) else row for row in rows]
    if all(isinstance(row, tuple) and len(row) == len(rows[0]) for row in rows):
        yield from zip(*rows, strict=True)
    else:
        yield rows


def _is_record(value: object) -> bool:
    """Whether it is like ``inputs, targets``, and not a list of rows."""
    if not isinstance(value, (tuple, list)):
        return False
    return len(value) <= WIDTH // 4 and not all(isinstance(cell, (str, int, float)) for cell in value)


def _limited(rows: Any) -> Any:
    if len(rows) > ROWS_MAX:
        raise Incomparable
    return rows


def _plain(value: Any) -> Any:
    """Return tensors, sparse matrices and data frames as arrays."""
    if isinstance(value, Tensor):
        dense = value.detach().cpu().to_dense()
        return (dense.double() if dense.is_floating_point() else dense).numpy()
    for method in ("toarray", "to_numpy"):
        if hasattr(type(value), method):
            return getattr(value, method)()
    return value


def _numbers(row: Any, depth: int = DEPTH_MAX) -> NDArray[Any]:
    """Return all numbers in a row; a text counts as its bytes."""
    row = _plain(row)
    if isinstance(row, str):
        return np.frombuffer(row.encode(errors="replace"), np.uint8).astype(np.float64)
    if isinstance(row, (np.ndarray, np.generic, int, float)):
        found = np.ravel(row)
        if found.dtype.kind in "biuf":
            return found.astype(np.float64 if found.dtype.kind == "f" else np.int64)
        row = found.tolist()
    if isinstance(row, Mapping):
        row = list(row.values())
    if not depth or not isinstance(row, (tuple, list)) or not row:
        return np.zeros(0)
    if all(isinstance(cell, (int, float)) for cell in row):
        return np.array(row)
    # Each item has weights of its own, and its length does not move the others.
    items = [_folded(_numbers(cell, depth - 1)) for cell in row]
    return np.concatenate([np.roll(numbers, at) for at, numbers in enumerate(items)])


def _folded(numbers: NDArray[Any]) -> NDArray[np.float64]:
    """Return ``WIDTH`` weighted sums, each of every ``WIDTH``th number."""
    padded = np.zeros(-(-len(numbers) // WIDTH) * WIDTH)
    padded[: len(numbers)] = np.nan_to_num(numbers, nan=MISSING, posinf=MISSING, neginf=MISSING)
    return np.asarray((padded * _weights(len(padded))).reshape(-1, WIDTH).sum(0))


@lru_cache(maxsize=16)
def _weights(count: int) -> NDArray[np.float64]:
    """Irregular weights from 1 to 2; the weights of a longer row begin with the weights of a shorter row."""
    return np.asarray(1 + np.sqrt(np.arange(count) * 1009.0 + 2) % 1)
