"""Finds the form of a model's input, from what the model says and what the user's rows show."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from numbers import Real
from typing import Any, Final

import numpy as np
import pandas as pd

from agent.features.tables.workers.cell_spelling import are_words, describe_numbers, describe_texts, describe_times
from agent.features.tables.workers.column_uses import ColumnUse, name_gap, trace_columns
from agent.features.tables.workers.columns import MISSING_CODE, TableColumn, build_input, class_name
from agent.features.tables.workers.layout import (
    ARRAY,
    CATEGORY,
    CODES,
    DAYS,
    FRAME,
    RECORDS,
    SERIES,
    SPARSE,
    UNREAD,
    InputColumn,
    InputForm,
    has_truth_words,
)
from agent.features.tables.workers.model_parts import is_kind, reads_texts, steps_of
from agent.features.tables.workers.naming import find_column, name_columns, read_own_columns, spell_column
from agent.features.tables.workers.options import TableOptions
from agent.features.tables.workers.predictor import Predictor
from agent.features.tables.workers.samples import Sample, name_dtype, name_type
from agent.foundation.errors import UsageError
from agent.logic.bundles.cell_values import OTHERS
from agent.logic.bundles.column_kinds import listed_columns
from agent.logic.serving.named.model_names import CLASS, DATE, NUMBER, TEXT, fits, packed
from agent.logic.serving.named.rows import RowReader
from agent.logic.serving.named.spelling import Spelling

Record = dict[str, Any]
"""A row as a request has it."""
TRIED_COLUMNS_MAX: Final = 100
"""Each costs a call of the model. In further columns, the library itself refuses what it cannot take."""
_FLOATS: Final = ("float16", "float32", "float64")


def find_inputs(model: Any, sample: Sample | None, options: TableOptions) -> tuple[InputForm, Any]:
    """Return the form, and the sample's DataFrame with the model's columns; None without a sample."""
    columns, labels, sample = _match_columns(model, sample, options)
    types = _read_types(options.types, columns)
    if sample is not None:
        for column, label in zip(columns, labels, strict=True):
            _note_categories(column, sample.frame[label])
    uses = [ColumnUse(column) for column in columns]
    trace_columns(model, uses)

    described = []
    typed = {}
    for use, label in zip(uses, labels, strict=True):
        typed[label] = _type_cells(use, sample, label, types)
        described.append(_add_spelling(_describe_column(use, label, typed[label]), typed[label]))
    form = _shorten_note(InputForm(described, _choose_container(model, sample, options, described)), typed)
    return form, None if sample is None else pd.DataFrame(typed)


def _match_columns(
    model: Any, sample: Sample | None, options: TableOptions
) -> tuple[list[TableColumn], list[Any], Sample | None]:
    """Return the columns, the library's names for them, and the sample with just these."""
    own, count = read_own_columns(model)
    if sample is None:
        columns = name_columns(model, options.columns, options.categories)[1]
        return columns, [*range(len(columns))] if own is None else [*map(str, own)], None

    headings = sample.frame.columns.tolist()
    has_headings = [*map(str, headings)] != [*map(str, range(len(headings)))]
    if own is not None and all(re.fullmatch(r"(Column_)?\d+", name) for name in own):  # LightGBM makes these up
        own = None
    if has_headings and (own is not None or options.columns):
        headings = _find_headings(headings, own, options.columns)
    if count and len(headings) != count:
        what = f"the model takes {count} columns, and the rows have {len(headings)}"
        raise UsageError(what, mend="give only the columns that it was fitted with, in the same order")
    given = options.columns
    if not given and has_headings:
        given = [*map(str, headings)]
    elif not given and not count:
        is_text = sample.container == SERIES and _has_texts(sample.frame.iloc[:, 0])
        given = ["text"] if is_text else [f"x{at}" for at in range(len(headings))]
    columns = name_columns(model, given, options.categories)[1]

    labels = headings if own is None else [*map(str, own)]
    texts = None if sample.texts is None else sample.texts[headings].set_axis(labels, axis=1)
    return columns, labels, replace(sample, frame=sample.frame[headings].set_axis(labels, axis=1), texts=texts)


def _find_headings(headings: list[Any], own: Sequence[str] | None, given: Sequence[str]) -> list[Any]:
    """Return the rows' names for the model's columns, in its order."""
    if own is not None and {*own} <= {*headings}:
        return [*map(str, own)]
    by_spelling = {spell_column(str(heading)): heading for heading in headings}
    for names in (own, given):
        if names is not None and len(names) and all(spell_column(name) in by_spelling for name in names):
            return [by_spelling[spell_column(name)] for name in names]
    if own is None:
        return headings
    lacking = [str(name) for name in own if spell_column(name) not in by_spelling]
    raise UsageError(f"the rows lack {listed_columns(lacking)}", mend="give the columns that the model was fitted with")


def _read_types(given: Sequence[str], columns: Sequence[TableColumn]) -> dict[str, str]:
    """Return ``--types`` by column; the type of all numbers has an empty name."""
    types = {}
    for entry in given:
        name, _, dtype = entry.rpartition("=")
        if name:
            types[find_column(columns, name).name] = dtype
        elif dtype in _FLOATS:
            types[""] = dtype
        elif dtype != SPARSE:
            raise UsageError(f"--types has {entry!r}", mend="give float32, sparse or COLUMN=TYPE")
    return types


def _note_categories(column: TableColumn, cells: Any) -> None:
    if column.stated:
        return
    if cells.dtype == CATEGORY:
        column.stated = cells.cat.categories.tolist()
    column.has_categories = cells.dtype == CATEGORY or _has_texts(cells)
    column.seen = {cell for cell in cells if isinstance(cell, str)}


def _has_texts(cells: Any) -> bool:
    return any(not isinstance(cell, Real | np.bool_) and pd.isna(cell) is not True for cell in cells)


def _type_cells(use: ColumnUse, sample: Sample | None, label: Any, types: Mapping[str, str]) -> Any:
    """Return a column of the sample with its stated type; without a sample it is empty."""
    dtype = types.get(use.column.name, "")
    is_text = use.is_text or _has_texts(use.categories) or dtype in ("str", "string", "object")
    if sample is None:
        cells = pd.Series(dtype=object if is_text else float)
    elif use.is_hashed and not dtype and {*map(type, sample.frame[label].tolist())} == {bool}:
        cells = sample.frame[label].astype(bool)
    elif sample.texts is not None and is_text:
        gap = "" if use.is_prose or use.is_hashed else np.nan
        cells = pd.Series([cell or gap for cell in sample.texts[label]], dtype=object)
    else:
        cells = sample.frame[label]
    if not dtype and cells.dtype.kind in "fiub" and not use.dtype and not is_text:
        dtype = types.get("", "")
    try:
        if dtype == "str":
            return cells.astype(object).map(class_name, na_action="ignore").astype(object)
        return cells.astype(dtype) if dtype else cells
    except (TypeError, ValueError) as error:
        what = f"column {use.column.name!r} cannot have the type {dtype}"
        raise UsageError(what, why=str(error)[:200], mend="correct --types") from None


def _describe_column(use: ColumnUse, label: Any, cells: Any) -> InputColumn:
    column = InputColumn(use.column.name, label, dtype=name_type(cells), gap=_find_gap(use, cells))
    if not use.categories and not use.is_open:
        return replace(column, type=UNREAD, dtype="float64")
    if cells.dtype.kind == "M" or column.dtype == DAYS:
        return replace(column, type=DATE)
    if use.is_hashed:
        return _describe_hashed(column, cells)
    if use.is_text:
        return replace(column, type=TEXT, dtype="object", is_prose=use.is_prose)
    column = _add_categories(column, use, cells)
    values = [value for value in column.categories if value is not None]
    _require_nameable(column.name, values)
    if values and not use.is_open and _can_be_classes(column, values):
        return replace(column, type=CLASS)
    is_empty_text = cells.dtype.kind == "O" and not values and not cells.count()
    is_text = _has_texts(values) or _has_texts(cells) or is_empty_text
    return replace(column, type=TEXT if is_text else NUMBER)


def _require_nameable(name: str, categories: Sequence[Any]) -> None:
    """Refuse categories that a request could not spell."""
    if not all(isinstance(value, str | int | float) for value in categories):
        why = f"they are of the type {type(categories[0]).__name__}"
    elif any(isinstance(value, int) and abs(value) >= -MISSING_CODE for value in categories):
        why = "integers of 2^53 or more lose digits"
    else:
        return
    raise UsageError(f"requests cannot name the categories of {name!r}", why=why, mend="make them texts")


def _can_be_classes(column: InputColumn, categories: Sequence[Any]) -> bool:
    # A fraction has too many spellings to be the name of a class.
    has_fractions = any(isinstance(value, float) and not value.is_integer() for value in categories)
    has_clash = OTHERS in categories or ("" in categories and None in column.categories)
    return not (has_fractions or has_clash)


def _describe_hashed(column: InputColumn, cells: Any) -> InputColumn:
    if cells.dtype == bool:
        return column
    return replace(column, type=TEXT, dtype="object", may_be_missing=False, refuses_truth=not has_truth_words(cells))


def _add_spelling(column: InputColumn, cells: Any) -> InputColumn:
    if column.type == TEXT and not column.is_prose:
        return replace(column, spelling=describe_texts(cells, column.categories))
    if column.type == CLASS and not _has_texts(column.categories):
        notation = describe_numbers(pd.Series(column.categories))
        return replace(column, notation=notation, spelling=Spelling(has_number_classes=True))
    if column.type == CLASS and are_words(column.categories):
        return replace(column, spelling=Spelling(has_word_classes=True))
    if column.type == DATE:
        return replace(column, spelling=describe_times(cells))
    if column.type == NUMBER and cells.dtype.kind in "fiu":
        return replace(column, notation=describe_numbers(cells))
    return column


def _add_categories(column: InputColumn, use: ColumnUse, cells: Any) -> InputColumn:
    column = replace(column, categories=use.categories, may_be_unseen=use.takes_unseen)
    is_categorical = cells.dtype == CATEGORY
    if use.dtype:
        known = [value for value in use.categories if value is not None]
        return replace(column, dtype=use.dtype, categories=known, categories_dtype=use.categories_dtype)
    if use.is_open and is_categorical:  # a later step may read their codes
        own = cells.cat.categories
        categories = [*use.column.stated] or own.tolist()
        dtype = None if _has_texts(categories) else name_dtype(own.dtype)
        return replace(column, categories=categories, categories_dtype=dtype, is_ordered=bool(cells.cat.ordered))
    if use.is_open and use.column.stated:
        return replace(column, dtype=CATEGORY, categories=use.column.stated)
    if _has_texts(use.categories) and column.dtype != "string":
        return replace(column, dtype="object")
    if is_categorical:
        return replace(column, dtype=name_dtype(cells.cat.categories.dtype))
    return column


def _find_gap(use: ColumnUse, cells: Any) -> str:
    gaps = cells[cells.isna()]
    if use.is_prose or use.is_hashed:
        return "empty"
    if len(gaps):
        return name_gap(gaps.iloc[0])
    if "" in use.categories or (cells.dtype.kind == "O" and (cells == "").any()):
        return "empty"
    return use.gap or "nan"


def _choose_container(model: Any, sample: Sample | None, options: TableOptions, columns: Sequence[InputColumn]) -> str:
    if SPARSE in options.types:
        return SPARSE
    if reads_texts(model):
        return SERIES
    if is_kind(steps_of(model)[0], "DictVectorizer"):
        return RECORDS
    if any(column.dtype == CATEGORY for column in columns):
        return FRAME
    if sample is not None and sample.texts is None:
        return sample.container
    own, count = read_own_columns(model)
    return ARRAY if own is None and count else FRAME


def _shorten_note(form: InputForm, cells: Mapping[Any, Any]) -> InputForm:
    """Pass on categories as they are, the longest lists first, until the others fit into the model's metadata."""
    columns = [*form.columns]
    places = [at for at, column in enumerate(columns) if column.type == CLASS]
    for at in sorted(places, key=lambda at: len(columns[at].categories), reverse=True):
        if fits(packed(replace(form, columns=columns).name_inputs().written())):
            break
        column = replace(columns[at], type=TEXT if _has_texts(columns[at].categories) else NUMBER)
        columns[at] = _add_spelling(column, cells[column.label])
    return replace(form, columns=columns)


def list_records(form: InputForm, frame: Any) -> list[Record]:
    """Return the rows as a client sends them; without any, make one up."""
    columns = [column for column in form.columns if column.type != UNREAD]
    if frame is None:
        return [{column.name: _make_up_cell(column) for column in columns}]
    cells = [[_write_cell(column, cell) for cell in frame[column.label].tolist()] for column in columns]
    names = [column.name for column in columns]
    return [dict(zip(names, row, strict=True)) for row in zip(*cells, strict=True)]


def _make_up_cell(column: InputColumn) -> Any:
    usual = {TEXT: "text", DATE: column.spelling.write_day("2024-01-15")}
    return next(iter(column.categories), usual.get(column.type, 1.0))


def _write_cell(column: InputColumn, cell: Any) -> Any:
    if pd.isna(cell) is True:
        return None
    if column.dtype == CODES and not isinstance(cell, str) and 0 <= cell < len(column.categories):
        return column.categories[int(cell)]
    if hasattr(cell, "isoformat"):
        return cell.isoformat()
    return cell.item() if isinstance(cell, np.generic) else cell


def decode_records(form: InputForm, records: Sequence[Record]) -> Any:
    """Return what the library gets at a site for a request with these rows."""
    names = form.name_inputs()
    reader = RowReader(names)
    rows = [reader.read(record) for record in records]
    return form.decode({name: build_input(terms, rows) for name, terms in names.terms.items()})


def try_odd_cells(form: InputForm, predictor: Predictor, records: Sequence[Record]) -> InputForm:
    """Find the columns in which the library refuses gaps or unseen categories, so that errors can name the cell."""

    def accepts(changes: Record) -> bool:
        try:
            return bool(np.isfinite(predictor.answer(decode_records(form, [records[0] | changes])).numbers).all())
        except Exception:  # noqa: BLE001 - the libraries raise many kinds
            return False

    columns = [*form.columns]
    takes_all_gaps = accepts(dict.fromkeys(records[0]))
    for at, column in enumerate(columns[:TRIED_COLUMNS_MAX]):
        name = column.name
        if column.type == UNREAD:
            continue
        has_gap = takes_all_gaps or any(record[name] in (None, "") for record in records)
        may_be_missing = not column.is_prose and (has_gap or accepts({name: None}))
        may_be_unseen = column.may_be_unseen and (
            column.type != CLASS or accepts({name: column.name_classes()[OTHERS]})
        )
        columns[at] = replace(column, may_be_missing=may_be_missing, may_be_unseen=may_be_unseen)
    return replace(form, columns=columns)
