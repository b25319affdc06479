"""Notes in a trained model how its training data wrote numbers and dates."""

from collections.abc import Sequence
from dataclasses import replace

from agent.logic.bundles.notation import Notation
from agent.logic.serving.named.model_names import DATE, INTEGER, NUMBER, ModelNames, fits
from agent.wire.data_report import ColumnInfo


def add_notations(names: ModelNames, reported: Sequence[ColumnInfo]) -> ModelNames:
    """Return the note with the reported notations, unless that makes it too long."""
    if not any(column.notation for column in reported):
        return names
    notations = {column.name: column.notation for column in reported}
    columns = []
    for column in names.columns:
        notation = 0
        if column.type in (NUMBER, INTEGER, DATE):
            # A report shortens long names, and lists only the first columns of a wide table.
            notation = notations.get(column.name, Notation.UNKNOWN)
        notation &= ~(Notation.CHECKED | Notation.STATED)
        columns.append(replace(column, notation=int(notation)))
    noted = replace(names, columns=tuple(columns))
    return noted if fits(noted.written()) else names
