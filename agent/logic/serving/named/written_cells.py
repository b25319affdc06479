"""Turns the texts of a CSV or a form into the values that a request in JSON would have."""

import re
from collections.abc import Sequence
from datetime import datetime
from math import inf
from typing import Any, Final

from agent.foundation.errors import UsageError
from agent.logic.bundles.cell_values import END, EXACT_MAX, OTHERS, TRUTH, composed
from agent.logic.bundles.column_values import TWO_MEANINGS, AmbiguousCell, ValueReader
from agent.logic.bundles.notation import Notation, parse_notation
from agent.logic.bundles.number_and_date_parsing import POINT
from agent.logic.serving.named.model_names import CLASS, DATE, INTEGER, NUMBER, Column

MISSING_IN_PANDAS: Final = frozenset(("NA", "N/A", "n/a", "#N/A", "<NA>", "NaN", "nan", "NULL", "null", "None"))
"""A pushed model was fitted on what pandas had read, where ``?`` or ``-`` is a category like any other."""
_ISO_TIMES: Final = re.compile(rf"(?:\d{{4}}-\d\d-\d\d(?:[T ]\d\d:\d\d(?::\d\d)?Z?)?(?:{END}|\Z))++", re.ASCII)
_FORMULA_ERROR: Final = re.compile(r"#[A-Z/0]{3,9}[!?]")
_ISO_DATE: Final = re.compile(r"\d{4}-\d\d-\d\d")
_SPACED_NUMBER: Final = re.compile(r"[1-9][0-9]{0,2}(?:\s[0-9]{3}){1,5}")
_PADDED_NUMBER: Final = re.compile(r"0{1,17}([1-9][0-9]{0,17}|0)")
_WHOLE_NUMBER: Final = re.compile(r"(0|[1-9][0-9]{0,17})(?:[.,]0)?")
_FLOAT: Final = re.compile(r"-?(?:0|[1-9][0-9]{0,14})(?:,[0-9]{1,15})?")
_SHORTENED: Final = re.compile(r"\s*-?[1-9](?:[.,][0-9]{1,14})?[eE]\+0?(?:1[1-9]|[2-9][0-9])\s*")
"""A spreadsheet shows and saves a number of twelve digits or more in this way."""
_PARAMETER: Final = re.compile(r';\s*(decimal|dates)\s*=\s*"?([^;"\s]*)')


def find_stated_notation(content_type: str) -> int:
    """Return what a type such as ``text/csv; decimal=comma`` says; raise ``UsageError`` for an unknown word."""
    return parse_notation(**dict(_PARAMETER.findall(content_type.lower())))


def read_written(column: Column, cells: Sequence[str], reader: ValueReader) -> Sequence[Any]:
    """Return the values of a column. A cell that does not fit stays a text.

    Raises:
        UsageError: a cell has two meanings.
    """
    if column.type in (INTEGER, CLASS) and "+" in "".join(cells):  # as a number, it would look exact
        for cell in dict.fromkeys(cells):
            refuse_shortened_code(column, cell)
    try:
        if column.type in (NUMBER, INTEGER):
            _check_percent_signs(column, cells)
            return reader.read_numbers(cells, column.notation)
        if column.type == DATE:
            return _read_dates(column, cells, reader)
        if column.type == CLASS:
            return _read_classes(column, cells, reader)
        if column.spelling.time_format:
            cells = _respell_times(column, cells, reader)
    except AmbiguousCell as error:
        where = f"row {error.row + 1}: " if len(cells) > 1 else ""
        words = "dates=dmy or dates=mdy" if error.is_date else "decimal=point or decimal=comma"
        raise UsageError(
            f"{where}column {column.name!r}: {error}",
            why="the other cells and the model's training data do not settle it",
            mend=f"add {words} to the Content-Type after a semicolon, or send JSON",
        ) from None
    if column.is_exact:
        spellings = {cell: _respell_text(column, cell) for cell in set(cells)}
        return [spellings[cell] for cell in cells]
    return cells


def refuse_shortened_code(column: Column, value: Any) -> None:
    """Raise ``UsageError`` for a value such as ``8.94301E+16`` in a column of codes, unless it is a known class."""
    if isinstance(value, str):
        is_shortened = "+" in value and _SHORTENED.fullmatch(value) is not None
    else:
        is_shortened = isinstance(value, float) and EXACT_MAX < abs(value) < inf
    if not is_shortened:
        return
    number = column.numbers.number(str(value))
    if number < 0 or column.numbers.is_for_others(number):
        raise UsageError(
            f"column {column.name!r}: {value!r:.60} has lost digits",
            why="spreadsheets shorten long codes in this way, and so does a conversion to float",
            mend="send all digits; in a spreadsheet, import the column from its source as text",
        )


def _check_percent_signs(column: Column, cells: Sequence[str]) -> None:
    if column.notation & Notation.NO_SHARES and "%" in "".join(cells):
        raise UsageError(
            f"column {column.name!r}: a number with a percent sign has two meanings",
            why="35 % is 0.35, but the model's rows had numbers above 2 there",
            mend="write the number as those rows did, without the sign",
        )


def _respell_times(column: Column, cells: Sequence[str], reader: ValueReader) -> list[str]:
    """A spreadsheet saves the text 2024-12-05 as 05/12/2024, which pandas would take for 12 May."""
    texts = []
    for cell, time in zip(cells, reader.read_times(cells), strict=True):
        if time is None or _ISO_DATE.match(cell):
            texts.append(cell)
        elif isinstance(time, datetime) and time.tzinfo is None:
            texts.append(time.strftime(column.spelling.time_format))
        else:
            raise UsageError(
                f"column {column.name!r}: expected a date such as 2024-12-31, given {cell!r:.60}",
                mend="send any other text as JSON",
            )
    return texts


def _read_dates(column: Column, cells: Sequence[str], reader: ValueReader) -> Sequence[str | None]:
    if cells[-1] and _ISO_TIMES.fullmatch(END.join(cells)):
        return cells
    times = reader.read_times(cells, column.notation)
    return [time.isoformat() if isinstance(time, datetime) else time for time in times]


def _read_classes(column: Column, cells: Sequence[str], reader: ValueReader) -> Sequence[Any]:
    others = set(cells).difference(column.classes)
    if not others:
        return cells
    if column.spelling.has_number_classes:
        return reader.read_numbers(cells, column.notation)
    if column.is_exact:
        spellings = {cell: column.classes_in_csv.get(cell) or _respell_category(column, cell) for cell in others}
        return [spellings.get(cell, cell) for cell in cells]
    doubtful = {cell for cell in others if TWO_MEANINGS.fullmatch(cell.strip())}
    if not doubtful or not all(name == OTHERS or POINT.cell.fullmatch(name) for name in column.classes):
        return cells
    numbers = reader.read_numbers(cells, column.notation)
    return [number if cell in doubtful else cell for cell, number in zip(cells, numbers, strict=True)]


def _respell_category(column: Column, cell: str) -> str | None:
    text = composed(cell).strip()
    if text in column.exact_numbers:
        return text
    if text in MISSING_IN_PANDAS:
        return None
    _check_formula(column, text)
    if text.lower() in TRUTH:
        return _respell_truth(text, column.classes)
    if column.has_mixed_codes or len(column.find_codes(text)) > 1:
        return text
    number = _restore_whole_number(text)
    spellings = [_restore_float(text), str(number), text.replace("\N{NO-BREAK SPACE}", " ")]
    if isinstance(number, int):
        spellings.append(str(number).zfill(column.code_width))
    padded = _PADDED_NUMBER.fullmatch(text)
    if padded and not column.has_padded_codes:  # pandas has read the codes as numbers before they became texts
        spellings += [padded[1], _restore_float(padded[1])]
    return next((spelling for spelling in spellings if spelling in column.exact_numbers), text)


def _respell_text(column: Column, cell: str) -> str | int | None:
    """Read a category that the model's library gets as a text."""
    text = cell.strip() if column.spelling.is_trimmed else cell
    if column.spelling.has_crlf:
        text = re.sub(r"\r?\n", "\r\n", text)
    _check_formula(column, text)
    if column.may_be_missing and text in MISSING_IN_PANDAS and text not in column.spelling.words_like_gaps:
        if column.spelling.doubts_gap_words:
            raise UsageError(
                f"column {column.name!r}: {text!r} may be a category or a missing value",
                mend="leave a missing cell empty; send a category as JSON, or push the model with rows that have it",
            )
        return None
    if text.lower() in TRUTH:
        return _respell_truth(text, column.spelling.truth_words)
    if column.spelling.has_float_texts:
        return _restore_float(text)
    if column.spelling.digits:
        return _restore_whole_number(text)
    return text


def _check_formula(column: Column, text: str) -> None:
    if _FORMULA_ERROR.fullmatch(text):
        raise UsageError(f"column {column.name!r}: {text!r} is a spreadsheet's error", mend="correct or empty the cell")


def _respell_truth(text: str, categories: Sequence[str]) -> str:
    """A spreadsheet saves the category True as TRUE or VRAI."""
    meant = TRUTH[text.lower()]
    alike = [category for category in categories if TRUTH.get(category.lower()) == meant]
    return alike[0] if len(alike) == 1 else text


def _restore_float(text: str) -> str:
    """A spreadsheet saves the categories 12.0 and 4.5 as 12 and perhaps 4,5."""
    if _FLOAT.fullmatch(text) and not TWO_MEANINGS.fullmatch(text):
        return str(float(text.replace(",", ".")))
    return text


def _restore_whole_number(text: str) -> str | int:
    """A spreadsheet saves the postcode 01067 as 1067, and pandas as 1067.0. JSON would have a number for these."""
    if _SPACED_NUMBER.fullmatch(text):
        return int("".join(text.split()))
    found = _WHOLE_NUMBER.fullmatch(text)
    return int(found[1]) if found else text
