"""Finds the columns of a booster that have categories, and the order of their codes."""

import json
import math
import re
from collections.abc import Collection, Mapping, Sequence
from itertools import pairwise
from typing import Any, Final

import numpy as np

from agent.features.tables.workers.columns import TableColumn, class_name
from agent.foundation.errors import UsageError
from agent.logic.bundles.column_kinds import column_name

_INTEGERS: Final = dict(enumerate(("int8", "uint8", "int16", "uint16", "int32", "uint32", "int64", "uint64"), 9))
"""The types of categories in XGBoost's files."""
_STATE: Final = (
    "give --rows as Parquet or a DataFrame, or --categories COLUMN=A,B,C for each column of pandas' type category, in"
    " the order of the codes"
)


def find_xgboost_categories(booster: Any, columns: Mapping[int, TableColumn]) -> dict[int, Any]:
    """Return the categories of those ``columns`` that have any; both are by their places in the booster's input."""
    places = [at for at, kind in enumerate(booster.feature_types or ()) if kind == "c" and at in columns]
    if not places:
        return {}
    boosting = json.loads(booster.save_raw("json"))["learner"]["gradient_booster"]
    stored = boosting.get("gbtree", boosting)["model"].get("cats", {}).get("enc")
    return {at: _read_stored(columns[at], stored[at] if stored else {}) for at in places}


def _read_stored(column: TableColumn, stored: Mapping[str, Any]) -> Any:
    values = stored.get("values", ())
    if values and "offsets" not in stored:
        return np.array(values, _INTEGERS[stored["type"]])
    text = bytes(value % 256 for value in values)
    is_named = bool(text) and text.isascii()
    if text and not is_named:
        known, offsets = set(map(str, column.stated or column.seen)), stored["offsets"]
        names = _split_by_bytes(text, offsets, known) or _complete_names(text, offsets, known)
        if names:
            return names
    if column.stated and not (is_named and column.has_categories):  # a few rows may lack some categories
        count = len(stored.get("offsets", ())) - 1
        if column.has_categories and len(column.stated) < count:
            raise UsageError(
                f"the model has {count} categories of {column.name!r}, and the rows only {len(column.stated)}",
                why="XGBoost cuts off names that are not ASCII",
                mend="give rows with all of them, or --categories COLUMN=A,B,C in the order of the codes",
            )
        return column.stated
    if not is_named:
        why = "XGBoost cuts off names that are not ASCII" if values else "only XGBoost 3.1 and later saves them"
        raise UsageError(f"the model does not name the categories of {column.name!r}", why=why, mend=_STATE)
    return [text[start:end].decode() for start, end in pairwise(stored["offsets"])]


def _split_by_bytes(text: bytes, offsets: Sequence[int], known: set[str]) -> list[str]:
    """Return the names if ``known`` shows that the offsets count bytes, as in XGBoost 3.4; the file does not say it."""
    try:
        names = [text[start:end].decode() for start, end in pairwise(offsets)]
    except UnicodeDecodeError:
        return []
    letters = text.decode(errors="ignore")
    by_characters = {letters[start:end] for start, end in pairwise(offsets)}
    return names if len(known.intersection(names)) > len(known & by_characters) else []


def _complete_names(text: bytes, offsets: Sequence[int], known: set[str]) -> list[str]:
    """Find among ``known`` the ends of the last names: XGBoost 3.2 counts characters but saves as many bytes.

    Return nothing if one stays open.
    """
    letters = text.decode(errors="ignore")
    unplaced = set(known)
    names = []
    for start, end in pairwise(offsets):
        name = letters[start:end]
        if len(name) < end - start:
            fitting = [other for other in unplaced if len(other) == end - start and other.startswith(name)]
            if len(fitting) != 1:
                return []
            name = fitting[0]
        unplaced.discard(name)
        names.append(name)
    return names


def read_feature_ranges(booster: Any) -> list[str]:
    """Return what LightGBM has seen of each column: ``[LOW:HIGH]``, codes such as ``-1:2:0``, or ``none``."""
    text: str = booster.model_to_string(num_iteration=1)
    return text.partition("\nfeature_infos=")[2].partition("\n")[0].split()


def find_lightgbm_categories(booster: Any, columns: Mapping[int, TableColumn]) -> dict[int, Any]:
    """As ``find_xgboost_categories``. The file has lists of categories, but not their columns.

    It marks the columns that are split by category. Those may be plain integers, while ordered categories are split as
    numbers.
    """
    stated = {at: column.stated for at, column in columns.items() if column.stated}
    lists = booster.pandas_categorical
    if not lists:
        return stated
    codes = _read_codes(read_feature_ranges(booster))
    declared = re.search(r"^\[categorical_feature: ([\d,]+)\]", booster.model_to_string(num_iteration=1), re.MULTILINE)
    marked = {*map(int, declared[1].split(",") if declared else ()), *codes}
    certain = {at for at, column in columns.items() if column.stated or column.has_categories}
    places = sorted(certain if len(certain) == len(lists) else marked | certain)
    found = dict(zip(places, lists, strict=False))
    if len(places) != len(lists) or any(max(codes.get(at) or [0]) >= len(found[at]) for at in places):
        raise _unknown_columns(lists)

    is_open = not certain.issuperset(found.keys() & columns.keys())
    if is_open and _fit_other_places(booster, places, _find_rivals(booster, found), certain):
        raise _unknown_columns(lists)
    return found


def list_category_candidates(booster: Any, names: Mapping[int, str], listed: Collection[int]) -> tuple[str, ...]:
    """Return ``ModelNames.category_candidates``; the columns are given by their places."""
    if len(listed) != len(booster.pandas_categorical or ()) or not listed or not names.keys() >= {*listed}:
        return ()
    rivals = _find_rivals(booster, listed)
    if not _fit_other_places(booster, sorted(listed), rivals):
        return ()
    return tuple(column_name(names[at]) for at in sorted({*rivals, *listed} & names.keys()))


def _find_rivals(booster: Any, listed: Collection[int]) -> dict[int, int | None]:
    """Return the highest code of each other column that may have had a list; None if the trees ignore the column."""
    ranges = read_feature_ranges(booster)
    longest = max(map(len, booster.pandas_categorical))
    rivals: dict[int, int | None] = {at: None for at, seen in enumerate(ranges) if seen == "none"}
    rivals |= {at: last for at, last in _find_columns_like_codes(booster, ranges).items() if last < longest}
    return {at: last for at, last in rivals.items() if at not in listed}


def _fit_other_places(
    booster: Any, places: Sequence[int], rivals: Mapping[int, int | None], certain: Collection[int] = ()
) -> bool:
    """Whether the lists also fit places with which requests would get other answers.

    The lists keep their order. A rival cannot have had words, since as a column of numbers it would refuse them.
    """
    lists = booster.pandas_categorical
    codes = _read_codes(read_feature_ranges(booster))
    last_codes = {at: last or 0 for at, last in rivals.items()} | {at: max(codes.get(at) or [0]) for at in places}
    # The number of placed lists, and whether that changes an answer.
    reached = {(0, False)}
    for at, last in sorted(last_codes.items()):
        before = reached
        reached = set() if at in certain else set(before)
        for count, differs in before:
            if count == len(lists) or last >= len(lists[count]):
                continue
            if at in rivals and not all(map(_is_number, lists[count])):
                continue
            reached.add((count + 1, differs or (at != places[count] and not _are_codes(lists[count]))))
    return (len(lists), True) in reached


def _read_codes(ranges: Sequence[str]) -> dict[int, set[int]]:
    """Return the codes of each column that is split by category."""
    return {at: {*map(int, seen.split(":"))} - {-1} for at, seen in enumerate(ranges) if seen[0] not in "[n"}


def _are_codes(categories: Sequence[Any]) -> bool:
    return [*categories] == [*range(len(categories))]


def _find_columns_like_codes(booster: Any, ranges: Sequence[str]) -> dict[int, int]:
    """Return the highest value of each column of numbers that may have had the codes of ordered categories."""
    matches = {at: re.fullmatch(r"\[\d+:(\d+)\]", seen) for at, seen in enumerate(ranges)}
    last_codes = {at: int(found[1]) for at, found in matches.items() if found}
    splits = re.findall(r"^split_feature=(.*)\n.*\nthreshold=(.*)", booster.model_to_string(), re.MULTILINE)
    for features, thresholds in splits:
        for at, threshold in zip(map(int, features.split()), map(float, thresholds.split()), strict=True):
            if math.isfinite(threshold) and round(2 * threshold, 6) % 1:  # it is not midway between two integers
                last_codes.pop(at, None)
    return last_codes


def _is_number(category: Any) -> bool:
    """A column of numbers would also take the text "3" in CSV."""
    return not isinstance(category, str) or bool(re.fullmatch(r"-?[\d.]+", category))


def _unknown_columns(lists: Sequence[Sequence[Any]]) -> UsageError:
    why = f"it has {'; '.join(map(_show, lists))}"
    return UsageError("the model does not say which columns have its categories", why=why, mend=_STATE)


def _show(categories: Sequence[Any]) -> str:
    return ",".join(map(class_name, categories))[:60]
