"""Handles a model whose file leaves open which columns have its lists of categories.

LightGBM saves the lists, but not their columns, and two different tables can give the same file. A push refuses that,
but a version from release 0.6 or before has the usual assignment, and names the other columns that could have a list.
A client that has the types of the columns can then choose.
"""

from agent.logic.bundles.cell_values import OTHERS
from agent.logic.serving.named.model_names import Column, ModelNames


def find_listed_columns(names: ModelNames) -> list[Column]:
    """Return the columns to which the push has given the lists, in their order."""
    columns = (names.columns_by_name[name] for name in names.category_candidates)
    return [column for column in columns if column.classes]


def list_categories(column: Column) -> list[str]:
    """Return a column's list, in the order of the codes."""
    return [name for name in column.classes if name not in ("", OTHERS)]
