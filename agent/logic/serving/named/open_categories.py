"""Handles a model whose file leaves open which columns have its lists of categories.

LightGBM saves the lists, but not their columns. Two different tables can give the same file, so a push without rows
takes the usual assignment, and names the other columns that could have a list. Requests then show which is right.
"""

from agent.foundation.errors import UsageError
from agent.logic.bundles.cell_values import OTHERS
from agent.logic.serving.named.columns import Columns
from agent.logic.serving.named.model_names import Column, ModelNames


def find_listed_columns(names: ModelNames) -> list[Column]:
    """Return the columns to which the push has given the lists, in their order."""
    columns = (names.columns_by_name[name] for name, _ in names.category_candidates)
    return [column for column in columns if column.classes]


def list_categories(column: Column) -> list[str]:
    """Return a column's list, in the order of the codes."""
    return [name for name in column.classes if name not in ("", OTHERS)]


def check_assignment(cells: Columns, names: ModelNames) -> None:
    """Refuse a row that contradicts the push in two cells, and fits another assignment.

    A listed column has an unknown category, and a column of numbers has a category that exceeds all its known values.
    Either alone is an ordinary new value.
    """
    for listed in find_listed_columns(names):
        rows = [row for row, cell in enumerate(cells[listed.name]) if listed.numbers.is_for_others(cell)]
        if not rows:
            continue
        categories = list_categories(listed)
        for name, highest in names.category_candidates:
            if highest is None or highest >= len(categories):
                continue
            numbers = {cells[name][row] for row in rows}
            if any(_is_category(listed, number) for number in numbers if number < 0 or number > highest):
                raise UsageError(
                    f"the categories {','.join(categories):.80} seem to belong to {name!r}, and not to {listed.name!r}",
                    why="the model's file does not say, so its predictions would be wrong",
                    mend="push it again with --rows, or with --categories COLUMN=A,B,C for each column that has any",
                )


def _is_category(column: Column, number: float) -> bool:
    return not column.numbers.is_for_others(column.numbers.number(str(number)))
