"""Turns the signature and input example of an MLflow model into the rows and types of a push.

``specs`` are the signature's inputs, and ``info`` is ``saved_input_example_info``. Damaged content raises Python's own
errors, which the caller reports.

Source: mlflow ``types/schema.py``, and ``_Example`` in ``models/utils.py``.
"""

import json
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any, Final, TypeAlias

ROWS_MAX: Final = 1000
CELLS_MAX: Final = 500_000
"""More would make a push slow, and hardly show more."""
DTYPES: Final = {
    "boolean": "bool",
    "integer": "int32",
    "long": "int64",
    "float": "float32",
    "double": "float64",
    "string": "object",
    "datetime": "datetime64[ns]",
}
"""The types of pandas for those of MLflow's columns."""
SPARSE: Final = ("sparse_matrix_csr", "sparse_matrix_csc")

Specs: TypeAlias = Sequence[Mapping[str, Any]]
_Rows: TypeAlias = list[dict[Any, Any]]


def list_types(info: Mapping[str, Any], specs: Specs, columns: Sequence[str]) -> tuple[str, ...]:
    """Return ``--types``; ``columns`` are the names that the push gives the signature's columns."""
    types = ["sparse"] if info.get("type") in SPARSE else []
    dtypes = [*map(_read_dtype, specs)]
    if len({*dtypes}) == 1 and str(dtypes[0]).startswith("float"):
        types.append(str(dtypes[0]))
    elif len(dtypes) > 1:
        names = columns or [f"x{index}" for index in range(len(dtypes))]
        types += [f"{name}={dtype}" for name, dtype in zip(names, dtypes, strict=False) if dtype]
    return tuple(types)


def write_sample(example: Any, info: Mapping[str, Any], specs: Specs) -> str:
    """Return the example as the workers' ``Sample`` reads it; empty if it has no usable row."""
    if "params" in info:
        example = example["inputs"]
    rows, container = _read_rows(example, info["type"])
    if not rows:
        return ""
    labels = [*dict.fromkeys(label for row in rows for label in row)]
    dtypes = {spec.get("name", index): _read_dtype(spec) for index, spec in enumerate(specs)}
    if len(specs) == 1 and specs[0]["type"] == "tensor":
        dtypes = dict.fromkeys(labels, _read_dtype(specs[0]))
    elif dtypes and dtypes.keys() <= {*labels}:  # MLflow gives the model these columns, in this order
        labels = [*dtypes]
    elif len(dtypes) == len(labels) and labels == [*range(len(labels))]:
        labels = [*dtypes]
        rows = [dict(zip(labels, row.values(), strict=True)) for row in rows]
    # MLflow writes null both for None and for NaN, which an encoder takes for different categories.
    texts = {label for row in rows for label in labels if isinstance(row.get(label), str)}
    texts |= {label for label in labels if dtypes.get(label) == "object"}
    rows = [row for row in rows if all(row.get(label) is not None for label in texts)]
    if not rows:
        return ""
    columns = [_describe_column(label, dtypes.get(label), rows) for label in labels]
    return json.dumps({"columns": columns, "container": container, "answers": None})


def _describe_column(label: object, dtype: str | None, rows: _Rows) -> dict[str, Any]:
    cells = [row.get(label) for row in rows]
    if None in cells and str(dtype).startswith(("int", "uint", "bool", "None")):
        dtype = "float64"
    return {"label": label, "dtype": dtype, "cells": cells}


def _read_dtype(spec: Mapping[str, Any]) -> str | None:
    if spec["type"] != "tensor":
        return DTYPES.get(spec["type"])
    dtype = str(spec["tensor-spec"]["dtype"])
    return "object" if dtype == "str" else dtype


def _read_rows(example: Any, form: str) -> tuple[_Rows, str]:
    """Return the first rows, and the name of the container in which the model gets them."""
    if form in SPARSE:
        return _read_sparse(example, is_by_row=form == SPARSE[0]), "sparse"
    if form == "dataframe":
        data = example["data"][:ROWS_MAX]
        return [dict(zip(example.get("columns") or range(len(row)), row, strict=True)) for row in data], "frame"
    if form == "ndarray" and isinstance(example, dict) and [*example] == ["inputs"]:  # as MLflow 2 wrote an array
        example = example["inputs"]
    if isinstance(example, dict) and all(isinstance(cells, list) for cells in example.values()):
        example = [dict(zip(example, row, strict=True)) for row in zip(*example.values(), strict=True)]
    data = example[:ROWS_MAX] if isinstance(example, list) else [example]
    if all(isinstance(row, dict) for row in data):
        return data, "frame"
    if all(isinstance(row, str) for row in data):
        return [{0: text} for text in data], "series"
    if not isinstance(data[0], list):  # a single row
        data = [data]
    return [dict(enumerate(row)) for row in data], "array"


def _read_sparse(matrix: Mapping[str, Any], *, is_by_row: bool) -> _Rows:
    count, width = matrix["shape"]
    rows = [dict.fromkeys(range(width), 0) for _ in range(min(count, ROWS_MAX, CELLS_MAX // max(1, width)))]
    for outer, (start, end) in enumerate(pairwise(matrix["indptr"])):
        for inner, value in zip(matrix["indices"][start:end], matrix["data"][start:end], strict=True):
            row = outer if is_by_row else inner
            column = inner if is_by_row else outer
            if row < len(rows):
                rows[row][column] = value
    return rows
