"""How the tensors of a request become the rows that a model's library takes. It is published beside the model."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from typing import Any, Final, Self

import numpy as np
import pandas as pd
from scipy.sparse import csr_matrix

from agent.features.tables.workers.answer_form import AnswerForm
from agent.features.tables.workers.columns import (
    INPUT,
    MISSING_CODE,
    TEXT_INPUT,
    are_numbers,
    codes_of,
    named_categories,
)
from agent.foundation.errors import UsageError
from agent.logic.bundles.cell_values import OTHERS
from agent.logic.bundles.column_kinds import column_name
from agent.logic.serving.named.model_names import CLASS, DATE, INTEGER, NUMBER, TEXT, Column, ModelNames, Term
from agent.logic.serving.named.spelling import IN_UTC, UNKNOWN_SPELLING, Spelling, read_spelling

# What holds the rows.
FRAME: Final = "frame"
ARRAY: Final = "array"
SPARSE: Final = "sparse"
SERIES: Final = "series"
RECORDS: Final = "records"

UNREAD: Final = "unread"
CATEGORY: Final = "category"
CODES: Final = "codes"
"""In the place of a type: the library gets each category's place in the list."""
DAYS: Final = "days"
"""In the place of a type: objects of ``datetime.date``, as from a database."""
GAPS: Final[Mapping[str, Any]] = {"nan": np.nan, "none": None, "na": pd.NA, "empty": ""}
"""The ways to write a missing text, which libraries tell apart."""
MICROSECONDS_PER_DAY: Final = 86_400e6


@dataclass(frozen=True, slots=True)
class InputColumn:
    """One column of the library's input."""

    name: str
    label: str | int
    """Its name for the library."""
    type: str = NUMBER
    """How requests have it: ``NUMBER``, ``DATE``, ``CLASS``, ``TEXT`` or ``UNREAD``."""
    dtype: str = "float64"
    """Its type in pandas, ``CODES`` or ``DAYS``."""
    categories: Sequence[Any] = ()
    categories_dtype: str | None = None
    is_ordered: bool = False
    is_prose: bool = False
    """A vectorizer reads it, so a text such as ``NA`` is not missing."""
    gap: str = "nan"
    may_be_missing: bool = True
    may_be_unseen: bool = True
    refuses_truth: bool = False
    """Nothing has shown whether the model knows True as a text or as the number 1."""
    needs_integers: bool = False
    """The model answers differently for 2.0 than for 2, so one row's gap or fraction would change all other rows."""
    notation: int = 0
    spelling: Spelling = UNKNOWN_SPELLING
    """This and ``notation`` say how the user's rows write it."""

    def name_classes(self) -> dict[str, Any]:
        """Return what the library gets for each class of a request."""
        gap = GAPS[self.gap]
        named = named_categories([gap if value is None else value for value in self.categories], self.name, gap)
        if not self.may_be_missing:
            del named[""]
        if not self.may_be_unseen:
            del named[OTHERS]
        return named

    def describe(self) -> Column:
        """Return it for the model's note."""
        return self.add_spelling(self._describe_type())

    def add_spelling(self, column: Column) -> Column:
        """Tell a column of the model's note how the user's rows write it."""
        spelling = self.spelling
        if self.type == DATE and not spelling.zone:  # a stored layout names only the other two
            spelling = replace(spelling, zone=IN_UTC)
        return replace(column, notation=self.notation, spelling=spelling)

    def _describe_type(self) -> Column:
        name = column_name(self.name)
        if self.type == CLASS:
            classes = self.name_classes()
            is_exact = all(isinstance(value, str | None) for value in self.categories)
            return Column(name, CLASS, classes=tuple(classes), is_exact=is_exact)
        if self.type == TEXT:
            return Column(name, TEXT, "file", may_be_missing=self.may_be_missing, is_exact=not self.is_prose)
        if self.needs_integers:
            return Column(name, INTEGER)
        return Column(name, self.type, may_be_missing=self.may_be_missing, may_be_infinite=self.type == NUMBER)

    def make_term(self) -> Term:
        """Return its element of the tensor of numbers."""
        if self.type in (TEXT, UNREAD):
            return Term()
        codes = codes_of(self.name_classes()) if self.type == CLASS else ()
        return Term(column_name(self.name), by_class=codes)

    def decode(self, cells: Any) -> Any:
        """Return its part of a tensor as the library takes it."""
        if self.type == DATE:
            times = pd.to_datetime((cells * MICROSECONDS_PER_DAY).round(), unit="us", utc=True)
            if self.dtype == DAYS:
                return pd.Series(times.date, dtype=object)
            zone = getattr(pd.api.types.pandas_dtype(self.dtype), "tz", None)
            return pd.Series(times.tz_convert(zone)).astype(self.dtype)
        if self.type == CLASS:
            cells = self._decode_classes(cells)
        elif self.type == TEXT:
            if self.refuses_truth and has_truth_words(cells):
                what = f"column {self.name!r} has true or false, which the model may know as a text or as a number"
                raise UsageError(what, mend="push it with rows that have these values")
            cells = np.array([cell or GAPS[self.gap] for cell in cells], object)
        if self.dtype in (CATEGORY, CODES):
            return self._make_categorical(cells)
        if cells.dtype == object:
            return pd.Series(cells, dtype=self.dtype)
        return self._cast_numbers(cells)

    def _decode_classes(self, codes: Any) -> Any:
        classes = self.name_classes()
        if are_numbers(classes):
            return np.where(codes == MISSING_CODE, np.nan, codes)
        values = dict(enumerate(classes.values()))
        gap = GAPS[self.gap]
        try:
            cells = [gap if np.isnan(code) else values[code] if code in values else classes[OTHERS] for code in codes]
        except KeyError:
            raise UsageError(f"column {self.name!r}: expected a code from 0 to {len(values) - 1}") from None
        return np.array(cells, object)

    def _make_categorical(self, cells: Any) -> Any:
        places = {value: at for at, value in enumerate(self.categories)}
        codes = [-1 if pd.isna(cell) else places.setdefault(cell, len(places)) for cell in cells.tolist()]
        if self.dtype == CODES:
            return np.array(codes)
        has_unseen = len(places) > len(self.categories)
        if has_unseen and not self.may_be_unseen:
            raise UsageError(f"column {self.name!r} has a category that the model does not know")
        categories = pd.Index([*places], dtype=None if has_unseen else self.categories_dtype)
        if has_unseen and "int" in str(self.categories_dtype) and (categories == categories.round()).all():
            categories = categories.astype("int64")
        return pd.Categorical.from_codes(codes, categories, ordered=self.is_ordered)

    def _cast_numbers(self, numbers: Any) -> Any:
        """A fraction or a gap makes floats of a column of integers, as it does in pandas."""
        dtype = pd.api.types.pandas_dtype(self.dtype)
        if dtype.kind == "O":
            return pd.Series([GAPS[self.gap] if np.isnan(cell) else cell for cell in numbers.tolist()], dtype=object)
        if dtype.kind in "iu" and (abs(numbers) >= -MISSING_CODE).any():
            raise UsageError(f"column {self.name!r} has an integer of 2^53 or more, which would lose digits")
        if isinstance(dtype, np.dtype):
            with np.errstate(invalid="ignore", over="ignore"):
                cast = numbers.astype(dtype)
            if dtype.kind == "f" or (cast == numbers).all():
                return cast
            if self.needs_integers:
                raise UsageError(f"column {self.name!r} takes only values of the type {self.dtype}")
            return numbers
        try:
            return pd.Series(numbers).astype(dtype)
        except (TypeError, ValueError):
            return pd.Series(numbers).astype("Float64")


@dataclass(frozen=True)
class InputForm:
    """The library's input."""

    columns: Sequence[InputColumn]
    container: str

    def name_inputs(self) -> ModelNames:
        """Return the part of a model's note that makes tensors of rows."""
        terms = {INPUT: tuple(column.make_term() for column in self.columns)}
        texts = [column for column in self.columns if column.type == TEXT]
        for at, column in enumerate(texts):
            terms[TEXT_INPUT.format(at)] = (Term(column_name(column.name), text_steps=("word",)),)
        return ModelNames(
            tuple(column.describe() for column in self.columns if column.type != UNREAD),
            terms=terms,
            unread=tuple(column_name(column.name) for column in self.columns if column.type == UNREAD),
        )

    def decode(self, tensors: Mapping[str, Any]) -> Any:
        """Return the rows of these tensors for the library."""
        numbers = tensors[INPUT]
        if any(len(tensor) != len(numbers) for tensor in tensors.values()):
            raise UsageError("the inputs have different numbers of rows")
        labels = [column.label for column in self.columns]
        kinds = {(column.type, column.dtype) for column in self.columns}
        if kinds in ({(NUMBER, "float64")}, {(NUMBER, "float32")}):  # pandas is slow with many single columns
            return fill_container(pd.DataFrame(numbers.astype(self.columns[0].dtype), columns=labels), self.container)
        texts = (tensors[TEXT_INPUT.format(at)][:, 0] for at in range(len(tensors) - 1))
        cells = {}
        for at, column in enumerate(self.columns):
            cells[column.label] = column.decode(next(texts) if column.type == TEXT else numbers[:, at])
            if self._is_float32 and column.type == NUMBER and cells[column.label].dtype == np.float64:
                cells[column.label] = cells[column.label].astype(np.float32)
        return fill_container(pd.DataFrame(cells), self.container)

    @cached_property
    def _is_float32(self) -> bool:
        """Whether the numbers together are float32. One row's gap among small integers must not change that for all."""
        dtypes = {column.dtype for column in self.columns if column.type == NUMBER}
        return "float32" in dtypes and dtypes <= {"float32", "float16", "int8", "uint8", "int16", "uint16", "bool"}


@dataclass(frozen=True, slots=True)
class Layout:
    """All that a site needs to know beside the saved model."""

    library: str
    """The format of the saved model."""
    inputs: InputForm
    answers: AnswerForm
    missing: float | None = None
    """See ``Predictor``."""
    mixes_rows: bool = False
    """See ``ModelNames``."""

    def add_types(self, names: ModelNames) -> ModelNames:
        """Have the note of a converted model read numbers and write answers as that of the library does."""
        inputs = {column_name(column.name): column for column in self.inputs.columns}
        columns = tuple(
            inputs[column.name].add_spelling(column) if column.name in inputs else column for column in names.columns
        )
        return self.answers.add_types(replace(names, columns=columns))

    def write(self) -> bytes:
        """Return it as JSON."""
        found = asdict(self)
        for column in found["inputs"]["columns"]:
            if not column["spelling"]["has_crlf"]:  # so the file stays that of release 0.5
                del column["spelling"]["has_crlf"]
        return json.dumps(found).encode()

    @classmethod
    def read(cls, content: bytes) -> Self:
        """Read the result of ``write``. An unknown field raises ``TypeError``, since it may change the answers."""
        found = json.loads(content)
        inputs = found.pop("inputs")
        for column in inputs["columns"]:
            column["spelling"] = read_spelling(column["spelling"])
        inputs["columns"] = [InputColumn(**column) for column in inputs["columns"]]
        answers = AnswerForm(**found.pop("answers"))
        return cls(inputs=InputForm(**inputs), answers=answers, **found)


def has_truth_words(cells: Any) -> bool:
    """Whether a cell is true or false."""
    return any(str(cell).lower() in ("true", "false") for cell in set(cells))


def fill_container(frame: Any, container: str) -> Any:
    """Return a copy of a DataFrame's rows in this kind of container; a step may change what it gets."""
    if container == ARRAY:
        return np.array(frame.to_numpy(), order="C")
    if container == SPARSE:
        return csr_matrix(frame.to_numpy())
    if container == SERIES:
        return frame.iloc[:, 0].copy()
    if container == RECORDS:
        return [{key: cell for key, cell in row.items() if not pd.isna(cell)} for row in frame.to_dict("records")]
    return frame.copy()
