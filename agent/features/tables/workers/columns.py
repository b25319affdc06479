"""The columns of a model, with what the conversion finds out about them."""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from numbers import Real
from typing import Any, Final

import numpy as np
import pandas as pd

from agent.foundation.errors import UsageError
from agent.logic.bundles.cell_values import OTHERS, trim_label
from agent.logic.bundles.column_kinds import column_name
from agent.logic.serving.named.model_names import CLASS, NUMBER, TEXT, Column, Term
from agent.logic.serving.named.rows import Row
from agent.logic.serving.named.text_steps import prepared_text

INPUT: Final = "features"
TEXT_INPUT: Final = "prepared_text_{}"
MISSING_CODE, UNSEEN_CODE = -(2.0**53), 1 - 2.0**53
"""Stand for these two classes in the input tensor, since a model's note cannot hold NaN."""
UNSEEN_TEXT: Final = "a category that is not in the training data"


@dataclass
class TableColumn:
    """One column of the original's input."""

    name: str
    stated: Sequence[Any] = ()
    """The categories that the user has named, in the order of their codes."""
    has_categories: bool | None = None
    """What the user's rows show; None if there are none, or their file has no types."""
    seen: Collection[str] = ()
    """The texts that the user's rows have in it."""
    categories: dict[str, Any] = field(default_factory=dict)
    """What the original gets for each class of a request; empty for numbers."""
    dtype: Any = float
    """Its type in the original's data frame."""
    is_read: bool = False
    is_read_as_number: bool = False
    may_be_missing: bool = False
    landmarks: list[float] = field(default_factory=list)
    """Thresholds and typical values, at which the conversion is compared."""
    words: list[str] = field(default_factory=list)
    """What its vectorizers know, if it has texts."""

    @property
    def is_number(self) -> bool:
        """Whether it has neither categories nor texts."""
        return not self.categories and not self.words

    def keep_as_number(self) -> None:
        """Take plain numbers if one step computes with what another encodes; a class would lose an unseen value."""
        if self.is_read_as_number and are_numbers(self.categories) and self.categories.keys() & {"", OTHERS}:
            self.landmarks += (float(value) for name, value in self.categories.items() if name not in ("", OTHERS))
            self.categories = {}
            self.dtype = float

    def describe(self) -> Column:
        """Return it for the model's note."""
        if self.words:
            if self.categories:
                raise UsageError(f"{self.name!r} is read both as a text and as a category", mend="copy the column")
            return Column(column_name(self.name), TEXT, "file")
        is_exact = bool(self.categories) and all(
            isinstance(value, str) for name, value in self.categories.items() if name
        )
        kind = CLASS if self.categories else NUMBER
        return Column(
            column_name(self.name),
            kind,
            classes=(*self.categories,),
            may_be_missing=self.may_be_missing,
            is_exact=is_exact,
        )

    def term(self) -> Term:
        """Return its element of the input tensor."""
        return (
            Term(column_name(self.name), by_class=codes_of(self.categories))
            if self.is_read and not self.words
            else Term()
        )

    def usual_cell(self) -> Any:
        """Return a cell that the original accepts."""
        return next(iter(self.words or self.categories.values()), 1.0)


def class_name(value: Any) -> str:
    """Return a category or class as requests and answers spell it; a text stays as it is."""
    if pd.isna(value):
        return ""
    is_whole = isinstance(value, float | np.floating) and float(value).is_integer()
    return str(int(value) if is_whole else value)


def trim_names(values: Iterable[Any]) -> list[str]:
    """Return categories or classes as the command line and release 0.5 spell them."""
    return [trim_label(class_name(value)) for value in values]


def named_categories(values: Sequence[Any], column: str, missing: Any = np.nan) -> dict[str, Any]:
    """Return the categories by name, followed by a missing and an unseen one."""
    named = {class_name(value): value for value in values}
    if len(named) < len(values) or OTHERS in named:
        raise UsageError(
            f"requests could not tell the categories of {column!r} apart",
            why=f"one is {OTHERS!r}, two are empty, or a number is also there as a text",
            mend="rename them, and fit the model again",
        )
    return {**named, "": named.get("", missing), OTHERS: UNSEEN_CODE if are_numbers(named) else UNSEEN_TEXT}


def are_numbers(categories: dict[str, Any]) -> bool:
    """Whether the categories are numbers, such as months."""
    return all(isinstance(value, Real | np.bool_) for name, value in categories.items() if name)


def codes_of(categories: dict[str, Any]) -> tuple[float, ...]:
    """Return what a tensor has for each category: a number itself, so that lists of numbers keep their meaning."""
    if are_numbers(categories):
        return tuple(float(value) if name else MISSING_CODE for name, value in categories.items())
    return tuple(range(len(categories)))


def build_input(terms: Sequence[Term], rows: Sequence[Row]) -> Any:
    """Return one input of the model: a column of texts, or a table of numbers."""
    first = terms[0]
    if first.text_steps:
        texts = [str(row[first.column]) for row in rows]
        prepared = [[prepared_text(text, first.text_steps)] for text in texts]
        return np.array(prepared, object)
    numbers = [[term.value(row) for term in terms] for row in rows]
    return np.array(numbers, float)


def frame_of(columns: Sequence[TableColumn], rows: Sequence[Sequence[Any]], labels: Sequence[str] | None) -> Any:
    """Return rows for the original; ``labels``: its own names of the columns, if it has any."""
    pairs = zip(columns, zip(*rows, strict=True), strict=True)
    frame = pd.DataFrame({at: pd.Series(cells, dtype=column.dtype) for at, (column, cells) in enumerate(pairs)})
    if labels is None and len(columns) == 1 and columns[0].words:
        return frame[0]
    return frame if labels is None else frame.set_axis(labels, axis=1)
