"""Notes in a trained model how its training data wrote numbers and dates."""

from collections.abc import Sequence
from dataclasses import replace

from agent.logic.bundles.notation import Notation, has_mixed_zones
from agent.logic.serving.named.model_names import DATE, INTEGER, NUMBER, ModelNames, fits
from agent.logic.serving.named.spelling import IN_UTC, WITH_ZONE, WITHOUT_ZONE
from agent.wire.data_report import ColumnInfo


def add_notations(names: ModelNames, reported: Sequence[ColumnInfo]) -> ModelNames:
    """Return the note with the reported notations, unless that makes it too long."""
    notations = {column.name: column.notation for column in reported}
    has_notations = any(notations.values())
    columns = []
    for column in names.columns:
        notation = 0
        if has_notations and column.type in (NUMBER, INTEGER, DATE):
            # A report shortens long names, and lists only the first columns of a wide table.
            notation = notations.get(column.name, Notation.UNKNOWN)
        spelling = replace(column.spelling, zone=_choose_zone(notation)) if column.type == DATE else column.spelling
        notation &= ~(Notation.CHECKED | Notation.STATED | Notation.ZONES)
        columns.append(replace(column, notation=int(notation), spelling=spelling))
    noted = replace(names, columns=tuple(columns))
    return noted if fits(noted.written()) else names


def _choose_zone(notation: int) -> str:
    """Training converts only times with a zone to UTC, so requests may have offsets only if the rows had zones."""
    if has_mixed_zones(notation) or not notation & Notation.ZONES:
        return ""
    if notation & Notation.NO_ZONE:
        return WITHOUT_ZONE
    return WITH_ZONE if notation & Notation.OFFSETS else IN_UTC
