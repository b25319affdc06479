"""Gives a model's lists of categories to the columns that have pandas' type category, as LightGBM does."""

from typing import Any

from agent.client.progress import warn
from agent.logic.serving.named.model_names import Column, ModelNames
from agent.logic.serving.named.open_categories import find_listed_columns, list_categories
from agent.logic.serving.named.rows import RowReader


def follow_category_types(table: Any, names: ModelNames) -> Any:
    """Return rows for which the model computes with the same codes as its library does for ``table``.

    They are ``table`` itself unless its types show that the push has given the lists to other columns.
    """
    if not names.category_candidates:
        return table
    reader = RowReader(names)
    labels = {column.name: label for label in table.columns if (column := reader.find_column(str(label)))}
    candidates = [labels.get(name) for name in names.category_candidates]
    if None in candidates:
        return table  # the site's error names the column
    listed = find_listed_columns(names)
    typed = [label for label in candidates if table[label].dtype == "category"]
    if len(typed) != len(listed) or typed == [labels[column.name] for column in listed]:
        return table
    codes = {label: _find_codes(table[label], column) for label, column in zip(typed, listed, strict=True)}
    plain = {labels[column.name] for column in listed} - {*typed}
    if not all(codes.values()) or any(table[label].dtype.kind not in "biuf" for label in plain):
        return table

    warn(
        f"atoll: WARNING: the model was pushed as if other columns than {', '.join(map(repr, typed))} had its"
        " categories. These predictions are right, but those for other requests are not; push it again with rows="
    )
    moved = table.copy()
    for label, by_category in codes.items():
        moved[label] = table[label].astype(object).map(by_category).astype(float)
    for column in listed:
        label = labels[column.name]
        by_code = dict(enumerate(list_categories(column)))
        moved[label] = moved[label].astype(float).map(lambda code: code // 1 if code > 0 else code).map(by_code)
    return moved


def _find_codes(cells: Any, column: Column) -> dict[Any, int]:
    """Return the place in the column's list for each category of the cells that it has."""
    places = {name: code for code, name in enumerate(list_categories(column))}
    names = {
        value: str(value) if isinstance(value, str) else str(value).removesuffix(".0") for value in cells.cat.categories
    }
    return {value: places[name] for value, name in names.items() if name in places}
