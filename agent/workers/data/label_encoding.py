"""Numbers a column's classes as the job declares them, so that a class has one number at all sites."""

from collections.abc import Sequence

from agent.foundation.errors import ConfigError
from agent.logic.bundles.cell_values import MISSING, OTHERS, ClassNumbers
from agent.logic.bundles.code_bundle import declaration

CLASSES_SHOWN = 20


class ClassUndeclared(ConfigError):
    """The data have a class that the job does not declare."""

    def __init__(self, what: str, *, why: str, mend: str, column: str) -> None:
        """``column``: its name, which other sites may see because the job declares it."""
        super().__init__(what, why=why, mend=mend)
        self.summary = f"column {column!r} has cells that are none of the job's classes"


class LabelEncoder(ClassNumbers):
    """The declared classes of one column."""

    def __init__(self, column: str, names: Sequence[str]) -> None:
        """``names``: in the order of their numbers; none if the job declares none."""
        super().__init__(names)
        self._column, self._names = column, names

    def undeclared(self, where: str, cells: Sequence[str], advice: str = "") -> ClassUndeclared:
        """Return the error for classes that are not declared.

        Its text is for this site only, and ends with ``advice``.
        """
        if cells[0].lower() in MISSING:
            return ClassUndeclared(
                f"{where} has no value in column {self._column!r}",
                why="the job expects one of its classes there",
                mend="fill the cell, delete the row, or have a class for missing values added to the job file:"
                f" {declaration({self._column: ['', *self._names]})}",
                column=self._column,
            )
        names = [*self._names, *cells[:CLASSES_SHOWN]]
        more = len(cells) - CLASSES_SHOWN
        rest = f" with {more} more that are not shown here" if more > 0 else ""
        return ClassUndeclared(
            f"{where} has {cells[0]!r} in column {self._column!r}, which is not a class of the job",
            why="a job declares all classes, because a site does not tell others which values its data have",
            mend="correct the data, or have the class added to the job file:"
            f" {declaration({self._column: names})}{rest},"
            f' or "{OTHERS}" for all others{advice}; then submit the job again, and cancel this one'
            " (docs/train/standing-jobs.md#a-new-class)",
            column=self._column,
        )
