"""Turns rows into columns and back, and columns into a model's input.

The gateway has no numpy, so loops over cells are left to ``struct``, ``array``, ``map`` and ``zip``.
"""

import struct
from array import array
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import chain, starmap
from math import isnan
from operator import itemgetter
from typing import Any, TypeAlias

from agent.foundation.errors import UsageError
from agent.logic.serving.named.model_names import ModelNames, Term
from agent.logic.serving.named.text_steps import prepared_text

Columns: TypeAlias = Mapping[str, Sequence[Any]]
"""The cells under the name of each column. All columns have the same length."""


class Matrix(Mapping[str, Sequence[float]]):
    """Columns of numbers that are stored row by row, which is how most models take them."""

    def __init__(self, names: list[str], numbers: "array[float]") -> None:
        self.names = names
        self.numbers = numbers

    @cached_property
    def _places(self) -> dict[str, int]:
        return {name: place for place, name in enumerate(self.names)}

    def __getitem__(self, name: str) -> Sequence[float]:
        """Copy a column."""
        return self.numbers[self._places[name] :: len(self.names)]

    def __iter__(self) -> Iterator[str]:
        """Yield the names."""
        return iter(self.names)

    def __len__(self) -> int:
        """Count the columns."""
        return len(self.names)


def to_columns(rows: Sequence[Mapping[str, Any]]) -> Columns | None:
    """Return the columns of some rows; None if the rows differ in their names."""
    names = [*rows[0]]
    if {*map(len, rows)} != {len(names)}:
        return None
    try:
        if len(names) <= 1:  # itemgetter would return no tuple
            return {name: [row[name] for row in rows] for name in names}
        return dict(zip(names, zip(*map(itemgetter(*names), rows), strict=True), strict=True))
    except KeyError:
        return None


def to_matrix(rows: Sequence[Mapping[str, Any]]) -> "array[float] | None":
    """Return all cells as float64, one row after the other; None unless all rows have numbers under the same names."""
    names = [*rows[0]]
    if len(names) <= 1 or {*map(len, rows)} != {len(names)}:
        return None
    pack_row = struct.Struct(f"{len(names)}d").pack
    try:
        return array("d", b"".join(starmap(pack_row, map(itemgetter(*names), rows))))
    except (KeyError, struct.error):
        return None


def to_rows(columns: Columns) -> Iterator[dict[str, Any]]:
    """Yield each row."""
    for cells in zip(*columns.values(), strict=True):
        yield dict(zip(columns, cells, strict=True))


def count_rows(columns: Columns) -> int:
    """Return the length of the columns."""
    return len(next(iter(columns.values()), ()))


def to_doubles(numbers: Sequence[Any]) -> "array[float]":
    """Return the numbers as float64; raise ``struct.error`` if one is something else."""
    if isinstance(numbers, array) and numbers.typecode == "d":
        return numbers
    return array("d", struct.pack(f"{len(numbers)}d", *numbers))  # five times as fast as array's own conversion


def pack_numbers(names: ModelNames, input_name: str, columns: Columns, code: str) -> bytes:
    """Return an input tensor whose elements have this type code of ``array``.

    Raises:
        UsageError: a value does not fit the type.
    """
    if code == "d" and type(columns) is Matrix and columns.names == names.unchanged_inputs.get(input_name):
        return columns.numbers.tobytes()
    terms = names.terms[input_name]
    count = count_rows(columns)
    width = len(terms)
    if code == "f" and count == 1:  # the usual request needs only one conversion
        with suppress(OverflowError, struct.error):  # the loop below names the column
            return struct.pack(f"<{width}f", *[_compute_term(term, columns, 1)[0] for term in terms])
    tensor: array[Any] = array(code, [0]) * (count * width)
    for place, term in enumerate(terms):
        values = _compute_term(term, columns, count)
        try:
            if code == "d":
                tensor[place::width] = to_doubles(values)
            elif code == "f":  # array's own conversion would turn a large number into infinity
                tensor[place::width] = array(code, struct.pack(f"<{count}f", *values))
            else:
                tensor[place::width] = array(code, map(round, values))
        except (OverflowError, ValueError, struct.error):
            raise UsageError(
                "a value is out of range for the model's input",
                why=f"column {term.column!r} does not fit the datatype of input {input_name!r}",
            ) from None
    return tensor.tobytes()


def _compute_term(term: Term, columns: Columns, count: int) -> Sequence[float]:
    """Return ``Term.value`` for each row."""
    if not term.column:
        return [term.offset] * count
    cells = columns[term.column]
    if term.by_class:
        return [*map(term.by_class.__getitem__, map(int, cells))]
    values = cells
    if term.scale != 1 or term.offset:  # otherwise long integers keep their digits
        values = [term.scale * cell + term.offset for cell in cells]
    if term.missing is None:
        return values
    return [term.missing if isnan(cell) else value for cell, value in zip(cells, values, strict=True)]


def pack_texts(terms: Sequence[Term], columns: Columns) -> bytes:
    """Return an input tensor of prepared texts."""
    prepared = [[prepared_text(str(cell), term.text_steps) for cell in columns[term.column]] for term in terms]
    texts = map(str.encode, chain.from_iterable(zip(*prepared, strict=True)))
    return b"".join(len(text).to_bytes(4, "little") + text for text in texts)
