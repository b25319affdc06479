"""Finds the rows of each person, and checks that a result comes from as many rows and persons as the floor demands."""

import secrets
from bisect import bisect_left
from collections.abc import Sequence
from itertools import accumulate

from agent.logic.training.code_report_filter import BELOW_MINIMUM
from agent.logic.training.trainer_messages import AttemptFailed
from agent.wire.data_minimum import Minimum
from agent.workers.data.column_table import ColumnTable


def rows_by_person(table: ColumnTable) -> list[list[int]]:
    """Return the rows of each person, without those that name nobody."""
    found: dict[str, list[int]] = {}
    for row, person in enumerate(table.persons):
        found.setdefault(person, []).append(row)
    return [rows for person, rows in found.items() if person]


def count_units(table: ColumnTable) -> int:
    """Return the size that other sites may know. If noise protects persons, their number of rows is private too."""
    return len(set(table.persons)) if table.is_by_person else table.count


def counted_rows(table: ColumnTable) -> Sequence[int]:
    """Return the rows for counts with noise: all, or a random one of each person, who then counts as a row does."""
    return [secrets.choice(rows) for rows in rows_by_person(table)] if table.is_by_person else range(table.count)


def is_enough(minimum: Minimum, rows: Sequence[int], persons: Sequence[str]) -> bool:
    """Whether these rows reach the minimum. ``persons`` has the person of every row of their table."""
    known = {persons[row] for row in rows} - {""} if persons else ()
    return len(rows) >= minimum.rows and len(known) >= minimum.persons


def require_minimum(minimum: Minimum, table: ColumnTable, kept: int | None = None) -> None:
    """Check a table, of which the job uses all rows or only ``kept``.

    Nobody can tell which rows a job's code has kept, so they count as those of the persons with the most rows.

    Raises:
        AttemptFailed: they are too few.
    """
    rows = table.count if kept is None else min(kept, table.count)
    sizes = sorted(map(len, rows_by_person(table)), reverse=True)
    persons = bisect_left([*accumulate(sizes, initial=table.count - sum(sizes))], rows)
    if rows < minimum.rows or persons < minimum.persons:
        whose = f", which may be those of only {persons} persons" if minimum.persons else ""
        raise AttemptFailed(
            f"the job {'trains' if table.is_training else 'is evaluated'} on {rows} rows{whose}",
            why=f"the dataset has rows_min = {minimum.rows} and persons_min = {minimum.persons}",
            mend="bind more data, change the dataset's holdout, or have the job keep more rows",
            summary=BELOW_MINIMUM,
            cause="site",
        )
