"""Decides which of the things derived from a site's rows may leave the site.

This is the only place that knows the data set's floor, the least protection that its operator demands.

=========================  =========================================  ==============================================
what                       any job                                    under a floor, or in a protected job
=========================  =========================================  ==============================================
an error                   its summary; the text stays (``withhold``)  the same
names of columns           those of a line that is no row             only those that are no cell, each by itself
warnings about formats     yes                                        not with noise
new rows (standing jobs)   their number                               in steps of ten or more, up to what is asked
an update                  as the trainer wrote it                    through the gate
first parameters, exports  made beside the rows                       made by a process that has no row
the check of an export     with the site's figures                    yes or no under secure sums; none with noise
steps, tokens and loss     as the job's code reports them             none under a floor or with ``privacy``
skipped and cut rows       their shares, as the code reports them     none under a floor or with ``privacy``
=========================  =========================================  ==============================================

``agent.drivers.training.processes`` applies it to all that trainers answer, and the statistics to their names.
"""

from collections.abc import Container, Sequence
from typing import Self

from agent.foundation.frozen_struct import Struct
from agent.logic.bundles.column_kinds import DATES, EMPTY, NUMBERS, TEXT
from agent.logic.bundles.error_summary import summary_of
from agent.logic.training.export_verdict import Verdict
from agent.logic.training.trainer_messages import AttemptFailed, LocalData
from agent.wire.catalog_documents import NO_PRIVACY, Job
from agent.wire.data_report import ColumnInfo
from agent.wire.training_work import Work

SEE_LOG = "`atoll job logs` at that site says more"
ROW_STEP_MIN = 10
NUMBERED_MIN = 2
"""A row may well have the cells 0 and 1."""
_FROM_CELLS = (NUMBERS, DATES, TEXT, EMPTY)
"""The kinds of columns whose names may be cells of the data. A column of another kind gets its name from Atoll, as in a
folder of images, or from the job's ``classes``.
"""


class EgressPolicy(Struct):
    """The rules for one use of one data set."""

    is_guarded: bool = True
    """The data set has a floor, or the job is protected."""
    has_noise: bool = False
    """Whether the job adds noise, so that no exact information may depend on a single cell."""
    has_secure_sum: bool = False
    """Whether the job uses secure sums, so that no figure about this site's rows may leave except in a sum."""
    has_privacy: bool = False
    """The data set has a floor, or the job asks for some privacy, not only for a rule or for smaller updates."""

    @classmethod
    def of(cls, job: Job, data: LocalData | None) -> Self:
        """The rules for a job at a site with these data."""
        has_floor = data is not None and data.has_floor
        has_privacy = has_floor or job.privacy != NO_PRIVACY
        return cls(job.is_protected or has_floor, bool(job.privacy.epsilon), job.privacy.secure_sum, has_privacy)

    def told_work(self, work: Work | None) -> Work | None:
        """Return what may leave of a round's work. The job's code chooses these numbers, and could put rows there."""
        return None if self.has_privacy else work

    def told_verdict(self, verdict: Verdict) -> Verdict:
        """Return what may leave of the check of an export on this site's rows."""
        if self.has_secure_sum and verdict.difference and not verdict.rows:  # it names a metric
            return Verdict("other results than the model that was evaluated")
        return verdict

    def told_new_rows(self, rows: int, wanted: int) -> int:
        """Return what may leave of the number of new rows; frequent exact counts would tell when each row came."""
        step = max(ROW_STEP_MIN, wanted // 10)
        return min(rows - rows % step, wanted) if self.is_guarded else rows

    def told_names(
        self, columns: Sequence[ColumnInfo], named: Container[str], *, are_all_allowed: bool = False
    ) -> set[str]:
        """Return the names of columns that may leave.

        A file without a header has its first row as names, also after it was converted to another format. So a name
        leaves only if the asker knows it already, or if it is evidently no cell.

        Args:
            columns: all columns of the data.
            named: names that stand in the job's code, in the request or in the site's settings.
            are_all_allowed: the operator has opened the columns, so the asker need not name one.
        """
        known = {column.name for column in columns if column.name in named or column.kind not in _FROM_CELLS}
        headings = {column.name for column in columns if column.kind in (NUMBERS, DATES) and not column.is_like_cell}
        # A text that the code names proves nothing: it may be a value, such as "male".
        is_confirmed = bool(headings & known) or any(column.kind not in _FROM_CELLS for column in columns)
        has_values = any(column.is_like_cell for column in columns)
        is_header = is_confirmed or (bool(headings) and not has_values)
        digits = {column.name for column in columns if column.name.isdigit()}
        if len(digits) > NUMBERED_MIN and digits == {*map(str, range(len(digits)))}:
            known |= digits  # as pandas numbers columns
        if not self.is_guarded:
            others = headings if are_all_allowed else set()
            return {column.name for column in columns} if is_header else known | others
        return known | headings if is_header and (known or are_all_allowed) else known


PLAIN, GUARDED = EgressPolicy(is_guarded=False), EgressPolicy()


def withhold(error: AttemptFailed) -> None:
    """Reduce the message of an error from a process that has read rows to its summary.

    No caller can then pass on a cell of the data.

    ``mend`` stays, because only the control process writes it. The operator finds the rest in ``full_text``.
    """
    error.summary = summary_of(error)
    if (error.what, error.why) != (error.summary, "") and not error.withheld:
        error.withheld, error.what, error.why = str(error), error.summary, ""
        error.args = ("; ".join(filter(None, (error.what, error.mend, SEE_LOG))),)


def full_text(error: Exception) -> str:
    """Return an error's message with what was withheld; only for the operator, at the admin socket."""
    return getattr(error, "withheld", "") or str(error)
