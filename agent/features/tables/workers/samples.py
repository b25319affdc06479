"""The user's own rows and answers. They stay on the pushing machine."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import date
from decimal import Decimal
from typing import Any, Final, Self

import numpy as np
import pandas as pd
from scipy.sparse import issparse

from agent.features.tables.workers.column_uses import name_gap
from agent.features.tables.workers.layout import ARRAY, CATEGORY, DAYS, FRAME, GAPS, RECORDS, SERIES, SPARSE
from agent.features.tables.workers.predictor import Predictor
from agent.foundation.errors import UsageError

ROWS_MAX: Final = 5000
CELLS_MAX: Final = 500_000
"""More would make a push slow, and hardly show more."""
USUAL_MARKS: Final = (0, -1, -9, -99, -999, -9999, -99999, 999, 9999)
"""Numbers that often stand for a missing value."""


@dataclass(frozen=True, slots=True)
class Sample:
    """Some rows, as the user gives them to her model."""

    frame: Any
    container: str = FRAME
    answers: Any = None
    """An array with a row for each row: the result of ``predict``, of ``predict_proba``, or both side by side."""
    texts: Any = None
    """For a file without types: its cells as they are written."""
    answer_names: Sequence[str] = ()
    """Those of the answers' columns, if they have any."""

    def write(self) -> str:
        """Return it as JSON, which keeps the types across versions of pandas."""
        columns = [{"label": label, **_write_column(cells)} for label, cells in self.frame.items()]
        found = {"columns": columns, "container": self.container, "answers": None, "names": self.answer_names}
        if self.answers is not None:
            found["answers"] = self.answers.tolist()
        return json.dumps(found, default=_write_cell)

    @classmethod
    def read(cls, text: bytes) -> Self:
        """Read the result of ``write``."""
        found = json.loads(text, object_hook=lambda value: GAPS[value["gap"]] if "gap" in value else value)
        frame = pd.DataFrame({column["label"]: _read_column(column) for column in found["columns"]})
        answers = None if found["answers"] is None else np.array(found["answers"], object)
        return cls(frame, found["container"], answers, answer_names=found.get("names", ()))


def take_sample(rows: Any, answers: Any = None, texts: Any = None) -> Sample:
    """Return a sample of a DataFrame, an array, a sparse matrix, or a list of texts, rows or dicts."""
    table, container = _as_table(rows)
    count, width = table.shape
    if not count or not width:
        raise UsageError("the rows are empty", mend="give some hundred rows that the model takes")
    if answers is not None and len(answers) != count:
        raise UsageError(
            f"there are {count} rows, but {len(answers)} predictions", mend="give one prediction for each row"
        )
    chosen = np.linspace(0, count - 1, min(count, ROWS_MAX, max(2, CELLS_MAX // width))).astype(int)
    if container == SPARSE:
        frame = pd.DataFrame(table[chosen].toarray())
    else:
        chosen = np.union1d(chosen, table.isna().to_numpy().argmax(axis=0))  # each column's first gap
        frame = table.iloc[chosen].reset_index(drop=True)
    if not frame.columns.is_unique:
        raise UsageError("the rows have a column twice", mend="rename or remove one")
    for label, cells in frame.items():
        if cells.dtype.kind == "O" and {*map(type, cells.dropna())} == {Decimal}:  # requests have these as floats
            frame[label] = cells.astype(float)
    answer_names = [*map(str, getattr(answers, "columns", ()))]
    if answers is not None:
        answers = np.asarray(answers, object).reshape(count, -1)[chosen]
    if texts is not None:
        texts = texts.iloc[chosen].reset_index(drop=True)
    return Sample(frame, container, answers, texts, answer_names)


def add_answers(sample: Sample, predictor: Predictor, rows: Any) -> Sample:
    """Ask the model for ``rows``, which are those of the sample as the model takes them."""
    answers = predictor.answer(rows)
    pairs = zip(predictor.classes, answers.places.T, strict=True)
    labels = [np.array(classes, object)[places] for classes, places in pairs]
    return replace(sample, answers=np.column_stack([*labels, answers.numbers.astype(object)]))


def find_usual_marks(sample: Sample) -> list[int]:
    """Return those of ``USUAL_MARKS`` that the rows have."""
    numbers = sample.frame.select_dtypes("number").to_numpy(float, na_value=np.nan)
    return [mark for mark in USUAL_MARKS if mark in numbers]


def name_dtype(dtype: Any) -> str:
    """Return a type's name as every version of pandas knows it, also without pyarrow."""
    name = str(dtype)
    if name == "str":
        return "object"
    if "string" in name:
        return "string"
    if name.endswith("[pyarrow]"):
        return str(pd.array(np.zeros(0, dtype.numpy_dtype)).dtype)
    return name


def name_type(cells: Any) -> str:
    """As ``name_dtype`` for a column, whose objects may be dates."""
    if cells.dtype == object and {*map(type, cells.dropna())} == {date}:
        return DAYS
    return name_dtype(cells.dtype)


def _as_table(rows: Any) -> tuple[Any, str]:
    if issparse(rows):
        return rows.tocsr(), SPARSE
    if hasattr(rows, "to_pandas"):
        rows = rows.to_pandas()
    if isinstance(rows, pd.DataFrame):
        return rows, FRAME
    if not isinstance(rows, pd.Series | np.ndarray | list | tuple):
        mend = "give a DataFrame, an array, a sparse matrix or a list"
        raise UsageError(f"the rows cannot be a {type(rows).__name__}", mend=mend)
    first: Any = next(iter(rows), None)
    if isinstance(first, Mapping):
        return pd.DataFrame([*rows]), RECORDS
    if np.ndim(first) > 1:
        raise UsageError("the rows have more than two dimensions", mend="give a table")
    if np.ndim(first):
        return pd.DataFrame(rows), ARRAY
    cells = pd.Series(rows)
    is_named_number = cells.dtype.kind in "fiu" and isinstance(cells.name, str)  # a list of texts is called ``text``
    return cells.to_frame(cells.name if is_named_number else 0), SERIES


def _write_column(cells: Any) -> dict[str, Any]:
    if cells.dtype != CATEGORY:
        return {"dtype": name_type(cells), "cells": cells.tolist()}
    categories = _write_column(cells.cat.categories)
    return {"categories": categories, "is_ordered": cells.cat.ordered, "cells": cells.cat.codes.tolist()}


def _write_cell(cell: Any) -> Any:
    if isinstance(cell, np.generic):
        return cell.item()
    return {"gap": name_gap(cell)} if pd.isna(cell) is True else str(cell)


def _read_column(column: Mapping[str, Any]) -> Any:
    if "categories" in column:
        return pd.Categorical.from_codes(column["cells"], _read_column(column["categories"]), column["is_ordered"])
    if column["dtype"] == DAYS:
        return pd.Series(pd.to_datetime(column["cells"]).date)
    return pd.Series(column["cells"], dtype=column["dtype"])
