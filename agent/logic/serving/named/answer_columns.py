"""Holds the answers for many rows by column, and writes them as JSON without making an object for each row."""

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any, TypeAlias

import orjson

AnswerColumns: TypeAlias = dict[str, Any]
"""Nested like the answer for one row, but in place of each value stands the list of that value for all rows."""


def first_answer(columns: AnswerColumns) -> dict[str, Any]:
    """Return the answer for the first row."""
    return {key: first_answer(part) if isinstance(part, dict) else part[0] for key, part in columns.items()}


def list_columns(columns: AnswerColumns, prefix: str = "") -> Iterator[tuple[str, list[Any]]]:
    """Yield each column with its name, in which dots join the keys."""
    for key, part in columns.items():
        if isinstance(part, dict):
            yield from list_columns(part, f"{prefix}{key}.")
        else:
            yield prefix + key, part


def write_answers(columns: AnswerColumns, count: int) -> bytes:
    """Return a JSON list with the answer for each of ``count`` rows."""
    if count == 1:
        return orjson.dumps([first_answer(columns)])
    written = [_write_values(values) for _, values in list_columns(columns)]
    template = b"[" + b",".join([_make_template(columns)] * count) + b"]"
    return template % tuple(chain.from_iterable(zip(*written, strict=True)))


def _make_template(part: AnswerColumns | list[Any]) -> bytes:
    if not isinstance(part, dict):
        return b"%b"
    items = [orjson.dumps(key).replace(b"%", b"%%") + b":" + _make_template(inner) for key, inner in part.items()]
    return b"{" + b",".join(items) + b"}"


def _write_values(values: list[Any]) -> Iterable[bytes]:
    pieces = orjson.dumps(values)[1:-1].split(b",")
    if len(pieces) == len(values):  # no value has a comma of its own
        return pieces
    return map(orjson.dumps, values)
