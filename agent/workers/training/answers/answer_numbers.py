"""An answer as a short list of numbers, which one process writes for each row and another compares."""

from collections.abc import Iterable, Sequence
from hashlib import sha256
from typing import Any, NamedTuple, TypeAlias

import msgpack
import numpy as np
from numpy.typing import NDArray

Numbers: TypeAlias = NDArray[np.float64]

NUMBERS_MAX = 256
"""A longer array, such as a mask, is compared by the means of this many parts, so that a row takes 2 kB and not
megabytes.
"""
FORM_BYTES = 8


class Served(NamedTuple):
    """The result of a request with one row."""

    form: bytes = b""
    """A digest of everything in the answer that is not a number."""
    numbers: Numbers | None = None
    """The numbers in the answer; None if there is no answer."""
    outputs: Numbers | None = None
    """The model's outputs; None if the model was not called."""
    target: Sequence[float] = ()
    """The row's raw target: its values, or the place of its class among the answer's."""
    refusal: str = ""
    """Why there is no answer. It may quote a cell."""


def shortened(numbers: Any) -> Numbers:
    """Return at most ``NUMBERS_MAX`` numbers along the last dimension."""
    found: Numbers = np.asarray(numbers, np.float64)
    if (count := found.shape[-1]) <= NUMBERS_MAX:
        return found
    starts = np.arange(NUMBERS_MAX) * count // NUMBERS_MAX
    means: Numbers = np.add.reduceat(found, starts, -1) / np.diff(starts, append=count)
    return means


def outputs_by_row(outputs: Iterable[Any], count: int) -> Numbers:
    """Return a row of numbers for each of the ``count`` rows in a model's outputs; a loss is not among them."""
    arrays = [np.asarray(output, np.float64) for output in outputs if output.shape[:1] == (count,)]
    rows = (np.where(np.isinf(array), 0, array).reshape(count, -1) for array in arrays)
    return shortened(np.concatenate([np.zeros((count, 0)), *map(shortened, rows)], 1))


def flattened(answer: Any) -> tuple[bytes, Numbers]:
    """Return ``Served.form`` and ``Served.numbers`` for a value of JSON."""
    words: list[object] = []
    parts = [np.zeros(0)]

    def add(value: Any) -> None:
        if isinstance(value, dict):
            words.append([*value])
            children = [*value.values()]
        elif (array := _array(value)) is not None:
            words.append(array.shape)
            parts.append(shortened(array.reshape(-1)))
            return
        else:
            children = value if isinstance(value, list) else []
            words.append(len(value) if isinstance(value, list) else value)
        for child in children:
            add(child)

    add(answer)
    return sha256(repr(words).encode()).digest()[:FORM_BYTES], shortened(np.concatenate(parts))


def _array(value: Any) -> NDArray[Any] | None:
    try:
        array = np.array(value)
    except ValueError:  # lists of several lengths
        return None
    return array if array.dtype.kind in "biuf" else None


def packed(shape: Sequence[int], tables: Sequence[Sequence[Served]]) -> bytes:
    """Return the file with the rows of several tables.

    ``shape`` is the shape of the model's first input, which generated rows follow.
    """
    content: bytes = msgpack.packb((shape, tables), default=lambda numbers: numbers.tobytes())
    return content


def unpacked(content: memoryview) -> tuple[list[int], list[list[Served]]]:
    """Read what ``packed`` has written."""

    def served(form: bytes, numbers: bytes | None, outputs: bytes | None, *rest: Any) -> Served:
        first, second = (None if data is None else np.frombuffer(data) for data in (numbers, outputs))
        return Served(form, first, second, *rest)

    shape, tables = msgpack.unpackb(content)
    return shape, [[served(*row) for row in rows] for rows in tables]
