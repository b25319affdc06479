"""The file that lists a job's rows at this site (``agent.workers.data.job_rows``).

It lies beside the trainer's work folder. The trainer gets it as a descriptor, which is closed before the job's code
runs.
"""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from agent.drivers.system.state_files import move_into_place
from agent.logic.training.trainer_messages import AttemptFailed


class RowFiles:
    """The row files of one trainer."""

    def __init__(self, folder: Path, *, may_change: bool) -> None:
        """``folder``: the job's folder. ``may_change``: False for a trainer that runs beside the job's main trainer."""
        self._kept = folder / "rows"
        self._new = folder / "rows.new" if may_change else Path(os.devnull)
        self._is_kept = not may_change

    @property
    def newest(self) -> Path:
        """The file with the rows that the trainer has read."""
        return self._kept if self._is_kept else self._new

    @contextmanager
    def opened(self) -> Iterator[tuple[int, ...]]:
        """Open them for ``PrepareRequest.row_files``.

        Raises:
            AttemptFailed: the disk is full or damaged.
        """
        with ExitStack() as stack:
            with _explained():
                files = [stack.enter_context(self._new.open("wb", 0))]
                if self._kept.exists():
                    files.append(stack.enter_context(self._kept.open("rb", 0)))
            yield tuple(file.fileno() for file in files)

    def keep(self) -> None:
        """Store what the trainer has written durably, once. Raises as ``opened``."""
        if self._is_kept:
            return
        with _explained():
            try:
                move_into_place(self._new, self._kept)
            finally:  # the file may have its new name although the folder could not be synced
                self._is_kept = self._kept.exists() and not self._new.exists()


@contextmanager
def _explained() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        what = "cannot keep the list of the job's rows"
        raise AttemptFailed(what, why=str(error), summary=what) from None
