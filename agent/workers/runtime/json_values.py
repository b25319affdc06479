"""Writes what a model's code returns as JSON: plain values, and those of numpy, pandas, PyTorch, Pydantic and others.

The libraries are not imported: a value can only be of their classes if the code has loaded them.
"""

import dataclasses
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from types import NoneType
from typing import Any
from uuid import UUID

import numpy as np
import orjson

from agent.foundation.loaded_classes import is_a
from agent.logic.serving.datatypes import DATATYPES

_OPTIONS = orjson.OPT_SERIALIZE_NUMPY | orjson.OPT_NON_STR_KEYS
_PLAIN = (str, int, float, bool, NoneType, Enum, UUID)
_METHODS = ("to_pylist", "as_py", "to_dicts", "toarray")
"""What gives the values of Arrow's tables and scalars, Polars' tables, and sparse matrices."""


class NotAsDeclared(TypeError):
    """A value is not what the annotation says. The text has none of its content."""


def write_json_value(value: object) -> bytes:
    """Return the JSON of a value. Missing values, and numbers that are not finite, become null.

    Raises:
        NotAsDeclared: it holds something that has no JSON form; the text names the type.
    """
    converter = _Converter()
    try:
        text = orjson.dumps(value, converter.convert, _OPTIONS)
    except orjson.JSONEncodeError as error:
        if error.__cause__ is not None:  # a generator that has failed cannot be read again
            raise _refusal(error) from None
    else:
        if not _may_have_missing_time(text):
            return text
    try:
        return orjson.dumps(converter.convert_all(value), option=_OPTIONS)
    except RecursionError:
        raise NotAsDeclared(f"a {type(value).__name__} is nested too deep, or contains itself") from None
    except orjson.JSONEncodeError as error:
        raise _refusal(error) from None


def _may_have_missing_time(text: bytes) -> bool:
    """Depending on its unit, orjson writes numpy's NaT as one of these times."""
    return b"T" in text and (b'"1970-01-01T' in text or b'"1677-09-21T' in text)


def _refusal(error: orjson.JSONEncodeError) -> NotAsDeclared:
    return error.__cause__ if isinstance(error.__cause__, NotAsDeclared) else NotAsDeclared(str(error))


class _Converter:
    """Converts each object once, because a generator is empty the second time."""

    def __init__(self) -> None:
        self._iterated: dict[int, tuple[object, list[object]]] = {}
        """The items of each iterable by its id, which stays unique while the iterable is kept."""

    def convert(self, value: object) -> object:
        """Return something simpler for a value that orjson does not know."""
        simpler = _simplify(value)
        if simpler is not value:
            return simpler
        if id(value) not in self._iterated:
            self._iterated[id(value)] = value, _list_items(value)
        return self._iterated[id(value)][1]

    def convert_all(self, value: Any) -> object:
        """Convert also what orjson does not hand to ``convert``: keys, long integers and some arrays. This is slow."""
        if isinstance(value, int) and not DATATYPES["INT64"].low <= value <= DATATYPES["UINT64"].high:
            return orjson.Fragment(str(value))
        if isinstance(value, dict):
            return {_key(key): self.convert_all(item) for key, item in value.items()}
        if isinstance(value, list | tuple):
            return [*map(self.convert_all, value)]
        value = _write_floats(value)
        if _is_plain(value) or isinstance(value, orjson.Fragment):
            return value
        if dataclasses.is_dataclass(value):
            names = getattr(value, "__dict__", None) or [field.name for field in dataclasses.fields(value)]
            return {name: self.convert_all(getattr(value, name)) for name in names if not name.startswith("_")}
        return self.convert_all(self.convert(value))


def _write_floats(value: object) -> object:
    """Let orjson write numpy's floats where it can, so that they have the same digits as in any other result."""
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind == "f":
        with suppress(orjson.JSONEncodeError):
            return orjson.Fragment(orjson.dumps(value, option=_OPTIONS))
    return value


def _list_items(value: Any) -> list[object]:
    if isinstance(value, Iterable):
        items = list(value)
        if not _are_headings(items, getattr(value, "columns", None)):
            return items
    raise NotAsDeclared(
        f"a {type(value).__name__} has no JSON form; use numbers, texts, lists, dicts, arrays or DataFrames"
    )


def _are_headings(items: list[object], columns: object) -> bool:
    """Some tables yield their rows, and others only the names of their columns."""
    if not items or not isinstance(columns, Iterable):
        return False
    return all(isinstance(item, str | int) for item in items) and items == [*columns]


def _is_plain(value: object) -> bool:
    return isinstance(value, _PLAIN) and not isinstance(value, np.generic)


def _simplify(value: Any) -> object:
    """Return the value itself if it is of no known kind."""
    if isinstance(value, np.ndarray | np.generic):
        return _of_numpy(value)
    if "pandas" in sys.modules and (simpler := _of_pandas(value)) is not value:
        return simpler
    if is_a(value, "pydantic.main", "BaseModel") or is_a(value, "pydantic.v1.main", "BaseModel"):
        return _of_pydantic(value)
    if isinstance(value, Mapping):
        return dict(value)
    own = (getattr(value, name) for name in _METHODS if hasattr(type(value), name))
    for method in (getattr(value, "tolist", None), *own):  # that of tensors, Series, and what imitates them
        if callable(method):
            return method()
    return _of_scalar(value)


def _of_scalar(value: object) -> object:
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, timedelta):
        return _duration(Decimal(value // timedelta(microseconds=1)).scaleb(-6))
    if isinstance(value, Decimal):
        return orjson.Fragment(str(value)) if value.is_finite() else None
    if hasattr(value, "__array__") and (hasattr(value, "columns") or not _can_iterate(value)):
        return np.asarray(value)
    return value


def _can_iterate(value: Any) -> bool:
    """A tensor without dimensions has ``__iter__``, but refuses it."""
    try:
        iter(value)
    except TypeError:
        return False
    return isinstance(value, Iterable)


def _duration(seconds: Decimal) -> str:
    """Write it in ISO 8601."""
    return f"{'-' * (seconds < 0)}PT{abs(seconds).normalize():f}S"


def _of_numpy(value: Any) -> object:
    if value.dtype.kind == "M":
        return _of_numpy_times(value)
    if value.dtype.type is np.longdouble:
        return value.astype(float).tolist()
    return value.tolist()


def _of_numpy_times(value: Any) -> object:
    is_known_to_orjson = np.isscalar(value) or (type(value) is np.ndarray and value.ndim and value.flags.c_contiguous)
    if not is_known_to_orjson and np.can_cast(value.dtype, "datetime64[us]"):  # nanoseconds would become integers
        return value.tolist()
    if is_a(value, "numpy.ma", "MaskedArray"):
        value = value.filled(np.datetime64("NaT"))
    if value.ndim:
        return [*np.asarray(value)]
    if np.isnat(value):
        return None
    return str(value.astype("datetime64[us]").item().isoformat())  # as orjson writes it


def _of_pandas(value: Any) -> object:
    pandas = sys.modules["pandas"]
    if isinstance(value, pandas.DataFrame):
        return _records(value)
    if value is pandas.NA or value is pandas.NaT:
        return None
    return str(value) if isinstance(value, pandas.Period | pandas.Interval) else value


def _has_row_numbers(table: Any) -> bool:
    """An index of integers without a name is what sorting and filtering leave, and says nothing."""
    index = table.index
    return index.nlevels == 1 and index.name is None and index.dtype.kind in "iu"


def _records(frame: Any) -> list[dict[object, object]]:
    names = [*map(_column_name, frame.columns)]
    columns = [_cells(column) for _, column in frame.items()]
    if not _has_row_numbers(frame):
        for level, name in reversed([*enumerate(frame.index.names)]):
            cells = _cells(frame.index.get_level_values(level))
            unnamed = "index" if frame.index.nlevels == 1 else f"level_{level}"
            key = unnamed if name is None else _column_name(name)
            if key not in names or columns[names.index(key)] != cells:  # set_index may have kept the column
                names.insert(0, key)
                columns.insert(0, cells)
    if len({*map(str, names)}) < len(names):
        raise NotAsDeclared("a DataFrame has two columns of the same name; rename or drop one")
    return [dict(zip(names, row, strict=True)) for row in zip(*columns, strict=True)]


def _column_name(label: object) -> object:
    """Dots join the levels of a heading."""
    return ".".join(str(part) for part in label if part != "") if isinstance(label, tuple) else _key(label)


def _cells(column: Any) -> list[object]:
    """``tolist`` would write the float32 0.1 as 0.10000000149."""
    return [*column.to_numpy()] if column.dtype == np.float32 else [*column.tolist()]


def _of_pydantic(model: Any) -> object:
    if not hasattr(model, "model_dump"):  # Pydantic 1
        return model.dict()
    try:
        return model.model_dump(mode="json")
    except (TypeError, ValueError):  # a field has a type that Pydantic does not know, such as an array
        return model.model_dump()


def _key(key: object) -> object:
    if _is_plain(key):
        return key
    simpler = str(key) if isinstance(key, Decimal) else _simplify(key)
    if not _is_plain(simpler):
        raise NotAsDeclared(f"a {type(key).__name__} cannot be a key in JSON; use a text or a number")
    return simpler
