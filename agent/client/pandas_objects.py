"""Lets skops save the pandas objects that a pipeline's own step keeps, such as the Series of ``rows.median()``.

skops cannot save their inner parts. It can save a call of a constructor, so a copy of the model has such calls in their
place. The file then names only pandas' public constructors, and skops alone loads it, at sites of any release.
"""

from collections.abc import Callable
from copy import deepcopy
from typing import Any

import numpy as np
import pandas as pd
from pandas.api.extensions import ExtensionArray, ExtensionDtype

from agent.features.tables.workers.model_parts import library_of, walk_parts


class _Call:
    """skops saves it as a call of what has the name of its class."""

    def __init__(self, *arguments: object) -> None:
        self._arguments = arguments

    def __reduce__(self) -> tuple[Callable[..., object], tuple[object, ...]]:
        return type(self), self._arguments


def replace_pandas_objects(model: Any) -> Any:
    """Return a model for ``skops.io.dump``, from whose file skops loads the original."""
    parts = [part for part in walk_parts(model) if library_of(part) == "pandas"]
    calls = {id(part): call for part in parts if (call := _describe(part)) is not None}
    return deepcopy(model, calls) if calls else model  # it takes the calls for copies that it has made already


def _call(constructor: str, *arguments: object) -> _Call:
    module, _, name = constructor.rpartition(".")
    kind: type[_Call] = type(name, (_Call,), {"__module__": module})
    return kind(*map(replace_pandas_objects, arguments))


def _describe(part: Any) -> _Call | None:
    """Return the call that makes an equal object; None if this kind of object has none."""
    if isinstance(part, pd.DataFrame):
        return _describe_frame(part)
    if isinstance(part, pd.Series):
        return _call("pandas.Series", _read_cells(part), part.index, part.dtype, part.name)
    if isinstance(part, pd.Index):
        return _describe_index(part)
    if isinstance(part, ExtensionArray):
        return _call("pandas.array", [*part], part.dtype)
    if isinstance(part, ExtensionDtype):
        return _describe_dtype(part)
    return _describe_scalar(part)


def _describe_dtype(dtype: Any) -> _Call:
    if isinstance(dtype, pd.CategoricalDtype):
        return _call("pandas.CategoricalDtype", dtype.categories, dtype.ordered)
    return _call("pandas.api.types.pandas_dtype", str(dtype))


def _describe_frame(frame: Any) -> _Call:
    if not frame.columns.is_unique:
        raise ValueError("a DataFrame in it has a column twice")
    by_label = _call("builtins.dict", [*frame.items()])  # skops saves a dict only if its keys are texts or numbers
    return _call("pandas.DataFrame", by_label, frame.index, frame.columns)


def _describe_index(index: Any) -> _Call:
    if isinstance(index, pd.MultiIndex):
        codes = [*map(np.asarray, index.codes)]
        return _call("pandas.MultiIndex", [*index.levels], codes, None, [*index.names])
    if isinstance(index, pd.RangeIndex):
        return _call("pandas.RangeIndex", index.start, index.stop, index.step, None, False, index.name)
    return _call("pandas.Index", _read_cells(index), index.dtype, False, index.name, False)


def _read_cells(cells: Any) -> Any:
    return cells.to_numpy() if isinstance(cells.dtype, np.dtype) else cells.array


def _describe_scalar(value: Any) -> _Call | None:
    if value is pd.NA:
        return _call("pandas.api.typing.NAType")
    if isinstance(value, pd.Timestamp) or value is pd.NaT:
        year_to_microsecond = [None] * 7
        return _call("pandas.Timestamp", value.isoformat(), *year_to_microsecond, value.tzinfo)
    if isinstance(value, pd.Timedelta):
        return _call("pandas.Timedelta", value.isoformat())
    if isinstance(value, pd.Period):
        return _call("pandas.Period", str(value), value.freqstr)
    if isinstance(value, pd.Interval):
        return _call("pandas.Interval", value.left, value.right, value.closed)
    return None
