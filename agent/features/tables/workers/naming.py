"""Names a model's columns and classes: as the user says, or else as the model does."""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Final

from agent.features.tables.workers.columns import TableColumn
from agent.features.tables.workers.model_parts import is_kind, library_of, reads_texts, steps_of
from agent.foundation.errors import UsageError
from agent.logic.bundles.column_kinds import column_name, listed_columns

GIVE_ROWS: Final = "give some rows that it takes, with --rows or the client's rows="
TOO_WIDE: Final = "the names of its columns and categories are too long for a model's metadata"


def read_own_columns(model: Any) -> tuple[Sequence[str] | None, int]:
    """Return the model's names for its columns, if it has any, and their number; 0 if it does not say."""
    first = steps_of(model)[0]
    if hasattr(model, "num_features"):  # XGBoost
        return model.feature_names, model.num_features()
    if hasattr(model, "num_feature"):  # LightGBM
        return model.feature_name(), model.num_feature()
    if library_of(first) == "catboost":
        names = first.feature_names_ or []
        is_numbered = names == [str(at) for at in range(len(names))]
        return (None if is_numbered else names), len(names)
    if is_kind(first, "DictVectorizer"):
        names = [*dict.fromkeys(name.partition(first.separator)[0] for name in first.feature_names_)]
        return names, len(names)
    if reads_texts(model):
        return None, 1
    return getattr(model, "feature_names_in_", None), getattr(model, "n_features_in_", 0)


def name_columns(
    model: Any, given: Sequence[str], categories: Mapping[str, Sequence[Any]]
) -> tuple[Sequence[str] | None, list[TableColumn]]:
    """Return the model's own names, if it has any, and its columns."""
    labels, count = read_own_columns(model)
    if reads_texts(model):
        given = given or ["text"]
    count = count or len(given)
    if not count:
        what = f"this {type(model).__name__} is not fitted, or does not say which columns it takes"
        raise UsageError(what, mend=GIVE_ROWS)

    own_names = [f"x{at}" for at in range(count)]
    if labels is not None:
        own_names = [str(label) for label in labels]
    names = rename("columns", own_names, given)
    counts = Counter(map(column_name, names))
    unclear = [name for name in names if counts[column_name(name)] > 1 or not column_name(name)]
    if unclear:
        raise UsageError(
            "columns have no name, or differ only in case or blanks",
            why=f"{unclear!r:.200}",
            mend="rename them with --columns",
        )
    columns = [TableColumn(name) for name in names]
    for name, stated in categories.items():
        find_column(columns, name).stated = stated
    return labels, columns


def find_column(columns: Sequence[TableColumn], name: str) -> TableColumn:
    """Return the column that an option names."""
    for column in columns:
        if spell_column(column.name) == spell_column(name):
            return column
    known = listed_columns([column.name for column in columns])
    raise UsageError(f"there is no column {name!r}", mend=f"give --categories and --types one of {known}")


def spell_column(name: str) -> str:
    """Return what all spellings of a column's name have in common."""
    return column_name(name).replace(" ", "_")


def rename(what: str, own: Sequence[str], given: Sequence[str]) -> Sequence[str]:
    """Return the names of the option ``what``, or else the model's own."""
    names = given or own
    places = {name: at for at, name in enumerate(own)}
    mend = f"give --{what} a name for each, in this order: {','.join(own):.200}" if own else f"leave out --{what}"
    if not len(own) == len(names) == len({*names}):
        raise UsageError(f"the model has {len(own)} {what}, but there are {len({*names})} different names", mend=mend)
    # Numbers may move, as when the classes 0, 1, 2 stand for 1, 2, 3.
    if any(places.get(name, at) != at and not re.fullmatch(r"x?\d+", name) for at, name in enumerate(given)):
        raise UsageError(f"--{what} has the model's own names in another order", mend=mend)
    return names
