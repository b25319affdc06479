"""Checks the values of a JSON tensor, without numpy and without a Python loop over all elements.

A value must have the kind of the datatype: strings are not converted to numbers, booleans not to integers, and
fractions are not cut off. The notation of a number does not matter: ``3``, ``3.0`` and ``30e-1`` are the same. Among
floats, ``null`` is NaN, because that is how JavaScript and pandas write it.
"""

import re
from collections.abc import Callable
from decimal import Decimal
from itertools import chain
from math import isfinite, isnan, nan, prod
from types import NoneType
from typing import Any

from agent.foundation.errors import UsageError
from agent.logic.serving.datatypes import Datatype

_ALLOWED: dict[str, frozenset[type]] = {
    "bool": frozenset({bool}),
    "integer": frozenset({int, float, Decimal}),
    "float": frozenset({int, float}),
    "bytes": frozenset({str}),
}
_JSON_NAMES = {
    bool: "true or false",
    int: "a number",
    float: "a number",
    Decimal: "a number",
    str: "a string",
    list: "a list",
    dict: "an object",
    NoneType: "null",
}
_EXACT_BELOW = 2**53
"""Above this a float may differ from the number in the text."""
_LONG_FLOAT = re.compile(rb"(?<![\d.])-?\d(?:\d{15,19}\.\d{1,99}|[\d.]{0,99}[eE]\+?\d{1,2})(?![\d.eE])")
"""A number with a point or an exponent that may be above ``_EXACT_BELOW``."""
_DIGITS_AS_ZEROS = bytes.maketrans(b"123456789", b"000000000")


def flat_values(
    data: list[Any], name: str, datatype: Datatype, shape: tuple[int, ...], exact: Callable[[], list[Any]] | None = None
) -> list[Any]:
    """Return the elements in row-major order; ``data`` is flat or nested exactly as ``shape``.

    Args:
        data: the parsed JSON list.
        name: of the input.
        datatype: of the input.
        shape: of the input.
        exact: parses ``data`` again with ``Decimal`` instead of float; called only for large integers written
            with a point or an exponent.

    Raises:
        UsageError: wrong nesting, count, or kind of value; the text names the tensor.
    """
    values = _unnest(data, name, shape)
    elements = prod(shape)
    if len(values) != elements:
        raise UsageError(
            f"wrong number of elements of input {name!r}",
            why=f"shape {list(shape)} takes {elements}, given {len(values)}",
        )
    wrong = set(map(type, values)) - _ALLOWED[datatype.kind]
    if NoneType in wrong and datatype.kind == "float":
        wrong.remove(NoneType)
        values = [nan if value is None else value for value in values]
    if wrong:
        given = " and ".join(sorted({_JSON_NAMES[kind] for kind in wrong}))
        raise UsageError(f"wrong values of input {name!r}", why=f"{datatype.name} does not take {given}")
    if datatype.kind == "integer" and values:
        if float in map(type, values):
            if exact is not None and any(_may_be_rounded(value) for value in values):
                values = _unnest(exact(), name, shape)
            values = [_as_integer(value, name, datatype) for value in values]
        if not (datatype.low <= min(values) and max(values) <= datatype.high):
            raise _out_of_range(name, datatype)
    return values


def check_long_integers(written: bytes, sent: bytes, name: str) -> None:
    """Refuse an integer tensor that has lost digits between the JSON that was ``sent`` and the one that is ``written``.

    A parser reads ``9007199254740993.0`` as a float, which has no room for the last digit.
    """
    has_long_fraction = b"." in written and b"0" * 16 + b"." in written.translate(_DIGITS_AS_ZEROS)
    if not has_long_fraction and b"e" not in written:
        return
    suspects = {number for number in map(float, _LONG_FLOAT.findall(written)) if _may_be_rounded(number)}
    for text in _LONG_FLOAT.findall(sent) if suspects else ():
        if float(text) in suspects and Decimal(text.decode()) not in (Decimal(float(text)), Decimal(repr(float(text)))):
            raise UsageError(
                f"value {text.decode()} of input {name!r} would lose digits",
                why="a number with a point or an exponent is read as a float",
                mend="write it as an integer",
            )


def _may_be_rounded(value: Any) -> bool:
    return isinstance(value, float) and isfinite(value) and abs(value) >= _EXACT_BELOW


def _as_integer(value: float | Decimal, name: str, datatype: Datatype) -> int:
    """Convert a number without a fraction to int."""
    if isinstance(value, int):
        return value
    if not isnan(value):
        # Check the range first: a Decimal may have billions of digits.
        if not datatype.low <= value <= datatype.high:
            raise _out_of_range(name, datatype)
        if value == int(value):
            return int(value)
    raise UsageError(f"value {value} of input {name!r} is not a whole number", why=f"{datatype.name} takes integers")


def _out_of_range(name: str, datatype: Datatype) -> UsageError:
    return UsageError(
        f"value of input {name!r} is out of range", why=f"{datatype.name} goes from {datatype.low} to {datatype.high}"
    )


def _unnest(data: list[Any], name: str, shape: tuple[int, ...]) -> list[Any]:
    values = data
    given = [len(values)]
    while values and isinstance(values[0], list):
        lengths = {len(row) if isinstance(row, list) else -1 for row in values}
        if len(lengths) != 1 or len(given) >= len(shape):
            raise UsageError(
                f"data of input {name!r} is nested unevenly or too deep", why=f"its shape is {list(shape)}"
            )
        given.append(lengths.pop())
        values = list(chain.from_iterable(values))
    if len(given) > 1 and tuple(given) != shape:
        raise UsageError(
            f"data of input {name!r} does not fit its shape", why=f"shape {list(shape)}, nested as {given}"
        )
    return values
