"""Checks the rows of a request against a model's columns, and converts their cells as a data set's are."""

import math
import re
import struct
from array import array
from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from difflib import get_close_matches
from itertools import compress, filterfalse
from types import NoneType
from typing import Any, Final, TypeAlias

from agent.foundation.errors import UsageError
from agent.logic.bundles.cell_values import OTHERS, composed
from agent.logic.bundles.column_kinds import FLOAT32_EXACT_MAX, column_name, toml_key
from agent.logic.bundles.column_values import ValueReader
from agent.logic.bundles.number_and_date_parsing import count_days
from agent.logic.serving.input_file_type_detection import describe, may_be_image, text_of
from agent.logic.serving.named.columns import Columns, Matrix, to_columns, to_doubles, to_matrix, to_rows
from agent.logic.serving.named.model_names import (
    ANY_COLUMN,
    CLASS,
    DATE,
    IMAGE,
    INTEGER,
    NUMBER,
    TEXT,
    Cell,
    Column,
    ModelNames,
)
from agent.logic.serving.named.spelling import WITH_ZONE, WITHOUT_ZONE
from agent.logic.serving.named.written_cells import read_written, refuse_shortened_code
from agent.logic.serving.plain_input_conversion import file_in_json

Row: TypeAlias = dict[str, Cell | bytes]
"""By the names of the columns; an image is its file."""

NAMES_SHOWN: Final = 30
SHOWN_CHARS: Final = 40
FLOAT32_MAX: Final = 3.4e38
EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
MILLISECOND: Final = 1 / 86_400_000
"""In days."""
_SURROGATE: Final = re.compile("[\ud800-\udfff]")
"""JSON can encode half of a surrogate pair, which UTF-8 cannot."""
_IS_HUGE: Final = bytes(byte & 0x7F >= struct.pack(">d", FLOAT32_MAX)[0] for byte in range(256))
"""By the highest byte of a float64: 1 if it may be NaN or beyond ``FLOAT32_MAX``."""
_IS_LARGE: Final = bytes(byte & 0x7F >= struct.pack(">d", FLOAT32_EXACT_MAX)[0] for byte in range(256))
"""Likewise for ``FLOAT32_EXACT_MAX``."""
_EXPECTED: Final = {
    NUMBER: "a number",
    INTEGER: "a whole number",
    DATE: "a date such as 2024-12-31 or 2024-12-31T23:59:00",
    TEXT: "a text",
    IMAGE: "an image file (in JSON as base64)",
}


class RowReader:
    """Reads rows for one model."""

    def __init__(self, names: ModelNames) -> None:
        self._columns = names.columns_by_name
        self._types = names.column_types
        self._refuses_rounding = names.refuses_rounding
        self._unused = {column.name for column, _ in names.unused}
        self._unread = {*names.unread}
        self._person_fields = names.person_fields
        self._renamed = {names.argument: names.columns[0].name} if names.argument else {}

    def knows(self, name: str) -> bool:
        """Whether the model or the site expects this column."""
        name = self._own_name(name)
        return any(name in known for known in (self._columns, self._unused, self._renamed)) or self._is_unread(name)

    def find_column(self, written: str) -> Column | None:
        """Return the column of this name, if the model needs it."""
        name = written if written in self._columns else self._own_name(written)
        return self._columns.get(self._renamed.get(name, name))

    def count_named(self, cells: Iterable[str]) -> int:
        """Count the cells of a line that are names in the model's note."""
        names = {*map(column_name, cells)}
        names |= {name.replace(" ", "_") for name in names}
        return len(names & {*self._columns, *self._unused, *self._unread, *self._renamed} - {ANY_COLUMN})

    def has_all_columns(self, names: Iterable[str]) -> bool:
        """Whether a row with these names has every column that the model needs."""
        return self._columns.keys() <= {self._renamed.get(name, name) for name in map(self._own_name, names)}

    def _own_name(self, written: str) -> str:
        """A blank may stand for an underscore, because LightGBM saves the names of columns in that way."""
        name = column_name(written)
        spellings, known = (name, name.replace(" ", "_")), (self._columns, self._unused, self._unread, self._renamed)
        return next((spelling for spelling in spellings for names in known if spelling in names), name)

    def _is_unread(self, name: str) -> bool:
        is_other = name not in self._columns and name not in self._unused and name not in self._renamed
        return is_other and (name in self._unread or ANY_COLUMN in self._unread)

    def unread(self, given: Mapping[str, Any]) -> dict[str, Any]:
        """Return the cells that only the replaced version has read. A data set goes on collecting them."""
        cells = {}
        for spelling, value in given.items():
            name = self._own_name(spelling)
            if not self._is_unread(name):
                continue
            if name == column_name(spelling):
                name = spelling
            cells[name] = value
        return {name: text_of(value) if isinstance(value, bytes) else value for name, value in cells.items()}

    def read(self, given: Mapping[str, Any]) -> Row:
        """Return the cells of a row; ``given``: values of JSON, or the bytes of a form's fields.

        Raises:
            UsageError: a column is missing or there twice, or a value does not fit its column.
        """
        row: Row = {}
        for written, value in given.items():
            name = written if written in self._columns else self._own_name(written)
            name = self._renamed.get(name, name)
            if name in row:
                raise UsageError(f"column {name!r} is given twice", why="letter case does not matter")
            if (column := self._columns.get(name)) is not None:
                row[name] = _cell(column, value)
        if len(row) < len(self._columns):
            raise self._describe_missing([column for column in self._columns.values() if column.name not in row], given)
        self._check_person_field(given)
        return row

    def _describe_missing(self, missing: Sequence[Column], given: Iterable[str]) -> UsageError:
        names = [column.name for column in missing]
        unknown = next(filterfalse(self.knows, given), None)
        similar = get_close_matches(column_name(unknown)[: 2 * SHOWN_CHARS], names, 1) if unknown else []
        if similar:
            what = f"unknown column {unknown!r:.80}"
            return UsageError(what, why=self.describe_columns(), mend=f"did you mean {similar[0]!r}?")
        are_nullable = all(column.may_be_missing for column in missing)
        return UsageError(
            f"missing column{'s' * (len(missing) > 1)} {_listed(names)}",
            why=self.describe_columns(),
            mend="send null for a value that is not known" if are_nullable else "",
        )

    def _check_person_field(self, given: Collection[str]) -> None:
        """A key under a misspelt name would be ignored, and an erasure could then not find the collected row."""
        if not self._person_fields or any(column_name(name) in self._person_fields for name in given):
            return
        if (unknown := next(filterfalse(self.knows, given), None)) is not None:
            raise UsageError(
                f"unknown column {unknown!r:.80}",
                why=f"it may be the person's key, which this site expects in {_listed([*self._person_fields])}",
                mend="rename it, leave it out, or add that column",
            )

    def read_single(self, given: Mapping[str, Any]) -> Columns:
        """As ``read``, but return columns of one cell."""
        return self._read_matrix([given]) or {name: [cell] for name, cell in self.read(given).items()}

    def read_rows(self, given: Sequence[Mapping[str, Any]]) -> Columns:
        """Return the cells of several rows by column.

        Raises:
            UsageError: as ``read``, for the first wrong row and with its number.
        """
        return self._read_matrix(given) or self._read_at_once(to_columns(given) or {}) or self._read_each(given)

    def read_columns(self, given: Columns) -> Columns:
        """As ``read_rows``, for values that are given by column."""
        return self._read_at_once(given) or self._read_each(to_rows(given))

    def _read_matrix(self, given: Sequence[Mapping[str, Any]]) -> Columns | None:
        """Check all cells in one step; return None unless they are nothing but the model's numbers, without gaps."""
        if self._types != {NUMBER} or self._renamed:
            return None
        names = [*given[0]]
        if len(names) != len(self._columns):
            return None
        if names != [*self._columns]:
            names = [name if name in self._columns else self._own_name(name) for name in names]
            if {*names} != self._columns.keys():
                return None
        numbers = to_matrix(given)
        if numbers is None or 1 in _mark_huge(numbers) or (self._refuses_rounding and _has_long(numbers)):
            return None
        return Matrix(names, numbers)

    def _read_at_once(self, given: Columns) -> Columns | None:
        """Return None if anything is wrong, because only reading row by row finds the first mistake."""
        cells = {}
        for written, values in given.items():
            name = written if written in self._columns else self._own_name(written)
            name = self._renamed.get(name, name)
            if name in cells:
                return None
            if name in self._columns:
                try:
                    cells[name] = _read_column(self._columns[name], values)
                except UsageError:
                    return None
        if len(cells) < len(self._columns):
            return None
        self._check_person_field(given)
        return cells

    def _read_each(self, given: Iterable[Mapping[str, Any]]) -> Columns:
        rows = []
        for number, row in enumerate(given, 1):
            try:
                rows.append(self.read(row))
            except UsageError as error:
                raise UsageError(f"row {number}: {error.what}", why=error.why, mend=error.mend) from None
        return {name: [row[name] for row in rows] for name in rows[0]}

    def convert_fields(self, fields: Mapping[str, Any], stated: int) -> dict[str, Any]:
        """Return a row in which a form's fields are read in the notation that the client has named."""
        row = dict(fields)
        for name, content in fields.items():
            column = self.find_column(name)
            if column and column.type != IMAGE and isinstance(content, bytes):
                row[name] = _of_field(column, content, stated)
        return row

    def describe_columns(self) -> str:
        """Say which columns the model takes."""
        return f"the model takes {_listed([*self._columns])}"


def _listed(names: list[str]) -> str:
    more = f" and {len(names) - NAMES_SHOWN} more" if len(names) > NAMES_SHOWN else ""
    return ", ".join(map(repr, names[:NAMES_SHOWN])) + more


def fits_column(column: Column, value: Any) -> bool:
    """Whether a request may have this value in the column."""
    try:
        _cell(column, value)
    except UsageError:
        return False
    return True


def _read_column(column: Column, values: Sequence[Any]) -> Sequence[Cell | bytes]:
    """Return ``_cell`` of each value."""
    if column.type == NUMBER:
        numbers = _read_plain_numbers(column, values)
        if numbers is not None:
            return numbers
    # Classes and dates repeat. Values of mixed types are not looked up, since 1, 1.0 and True are the same key.
    if {*map(type, values)} - {NoneType} in ({str}, {bytes}, {int}, {bool}):
        cells = {value: _cell(column, value) for value in dict.fromkeys(values)}
        return [*map(cells.__getitem__, values)]
    return [_cell(column, value) for value in values]


def _read_plain_numbers(column: Column, values: Sequence[Any]) -> Sequence[float] | None:
    """Return None unless each value is a number of usual size, or a gap that the column allows."""
    try:
        numbers = to_doubles(values)
    except struct.error:
        if None not in values:
            return None
        return _read_plain_numbers(column, [math.nan if value is None else value for value in values])
    if column.refuses_rounding and _has_long(numbers):
        return None
    are_huge = _mark_huge(numbers)
    if 1 not in are_huge:
        return numbers
    if column.may_be_missing and all(map(math.isnan, compress(numbers, are_huge))):
        return numbers
    return None


def _mark_huge(numbers: "array[float]") -> bytes:
    return numbers.tobytes()[7::8].translate(_IS_HUGE)


def _has_long(numbers: "array[float]") -> bool:
    """Whether a number lies beyond the integers that float32 holds."""
    are_large = numbers.tobytes()[7::8].translate(_IS_LARGE)
    return 1 in are_large and any(abs(number) > FLOAT32_EXACT_MAX for number in compress(numbers, are_large))


def _cell(column: Column, given: Any) -> Cell | bytes:
    if column.type == IMAGE:
        return _image(column, given)
    value = _of_field(column, given) if isinstance(given, bytes) else given
    if isinstance(value, float) and math.isnan(value):
        value = None
    found: Cell | None = None
    if column.type == CLASS:
        refuse_shortened_code(column, value)
        found = _class(column, value)
    elif column.type == TEXT:
        if column.is_exact:
            refuse_shortened_code(column, value)
            value = _spell_category(column, value)
        if isinstance(value, str) and not _SURROGATE.search(value):
            found = value if column.form == "file" else composed(value).strip()
    elif value is None:
        if not column.may_be_missing:
            raise _wrong(column, None, "the model cannot respond without it")
        found = math.nan
    else:
        found = _days(column, value) if column.type == DATE else _number(column, value)
    if found is None:
        raise _wrong(column, value)
    return found


def _of_field(column: Column, content: bytes, stated: int = 0) -> Any:
    """Return the value of JSON that a form's field stands for."""
    if (text := text_of(content)) is None:
        raise _wrong(column, content)
    return read_written(column, [text], ValueReader(stated=stated))[0]


def _spell_category(column: Column, value: Any) -> Any:
    """Return the text for a category that is missing or a whole number; pandas often turns 17 into 17.0."""
    if value is None and column.may_be_missing:
        return ""
    if isinstance(value, str) and (doubt := column.spelling.find_doubt(value)):
        raise UsageError(
            f"column {column.name!r}: the model may know {value[:SHOWN_CHARS]!r} in another spelling",
            why=f"its rows had such codes only {doubt}",
            mend="write it as they did; if it is a category of its own, push the model with rows that have it",
        )
    if column.spelling.has_word_classes and not isinstance(value, bool):
        return value
    if column.spelling.has_float_texts and isinstance(value, int | float) and abs(value) <= FLOAT32_MAX:
        return str(float(value))
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    if not isinstance(value, int):
        return value
    digits = column.spelling.digits
    if len(str(value)) < digits:
        raise _wrong(column, value, f"its categories have {digits} digits, so leading zeros may have been lost")
    return str(value)


def _number(column: Column, value: Any) -> float | None:
    if column.may_be_infinite and isinstance(value, float):
        return value
    if not isinstance(value, int | float) or not abs(value) <= FLOAT32_MAX:
        return None
    if column.type == NUMBER:
        if column.refuses_rounding and value % 1 == 0 and value != (rounded := _to_float32(value)):
            raise _would_round(column, str(int(value)), "float64", f"send {rounded:.0f} if that will do")
        return float(value)
    # JSON's integers just below the range arrive as the float that equals its lower end.
    fits = abs(value) < 2**63 or (isinstance(value, int) and value == -(2**63))
    return int(value) if fits and value == int(value) else None


def _days(column: Column, value: Any) -> float | None:
    try:
        moment = datetime.fromisoformat(value.strip())
    except (AttributeError, ValueError):
        return None
    zone = column.spelling.zone
    if zone == WITHOUT_ZONE and moment.tzinfo is not None:
        raise UsageError(
            f"column {column.name!r}: the model takes no time zone, given {value[:SHOWN_CHARS]!r}",
            why="its rows had times without a zone, which may be local times",
            mend="send the time as the clocks of those rows would show it, without Z or an offset",
        )
    if not zone and moment.utcoffset():
        raise UsageError(
            f"column {column.name!r}: the model takes no offset, given {value[:SHOWN_CHARS]!r}",
            why="its rows are not known to have had a zone, so a conversion to UTC could shift the time",
            mend="send the time as those rows had it, without the offset; if they did have a zone, send it in UTC",
        )
    if zone == WITH_ZONE and moment.tzinfo is None:
        raise _wrong(column, value, "the model was fitted on times with a zone, so add an offset such as +01:00")
    days = count_days(moment)
    if column.refuses_rounding and abs(days - _to_float32(days)) >= MILLISECOND:
        raise _would_round(column, repr(value[:SHOWN_CHARS]), "date", "send only the day")
    return days


def _to_float32(number: float) -> float:
    return array("f", [number])[0]


def _would_round(column: Column, shown: str, exact_type: str, mend: str) -> UsageError:
    return UsageError(
        f"column {column.name!r}: the model would round {shown}",
        why="it takes the column as float32, which has seven digits",
        mend=f'{mend}, or train with types = {{ {toml_key(column.name)} = "{exact_type}" }}',
    )


def _class(column: Column, value: Any) -> int | None:
    if isinstance(value, list | dict):
        return None
    if column.is_exact and isinstance(value, str | None):
        if value and value not in column.exact_numbers and (meant := column.find_near_miss(value)):
            raise UsageError(
                f"column {column.name!r}: the model does not know the category {value[:SHOWN_CHARS]!r}",
                why="another letter case, blank, accent, mark or zero makes another category",
                mend=f"did you mean {meant[:SHOWN_CHARS]!r}?",
            )
        return column.exact_numbers.get(value or "", column.exact_numbers.get(OTHERS))
    if column.is_exact and (codes := column.find_codes(str(value))):
        if len(codes) > 1:
            raise UsageError(
                f"column {column.name!r}: the number {value} has several meanings",
                why=f"the model has the categories {_listed([*codes])}",
                mend="send the category as a text",
            )
        return column.exact_numbers[codes[0]]
    number = column.numbers.number("" if value is None else composed(str(value)))
    has_wrong_type = column.spelling.has_number_classes if isinstance(value, str) else column.spelling.has_word_classes
    if has_wrong_type and value is not None and column.numbers.is_for_others(number):
        return None
    return number if number >= 0 else None


def _image(column: Column, given: Any) -> bytes:
    content = file_in_json(given) or given
    if not isinstance(content, bytes) or not may_be_image(content):
        raise _wrong(column, content)
    return content


def _wrong(column: Column, given: Any, why: str = "") -> UsageError:
    classes = [name for name in column.classes if name != OTHERS]
    expected = _EXPECTED.get(column.type) or f"one of {_listed(classes)}"
    if isinstance(given, bytes):
        shown = describe(given)
    elif isinstance(given, list | dict):
        shown = "a list" if isinstance(given, list) else "an object"
    elif isinstance(given, str):
        shown = f"the text {given[:SHOWN_CHARS]!r}"
    else:
        shown = "null" if given is None else str(given).lower()[:SHOWN_CHARS]
    return UsageError(f"column {column.name!r}: expected {expected}, given {shown}", why=why)
