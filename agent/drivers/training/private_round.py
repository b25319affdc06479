"""A round of a job with ``epsilon``, as the manager of trainers sees it."""

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path

from agent.drivers.training.trainer_client import JobTrainer
from agent.foundation.frozen_struct import Struct
from agent.logic.training.missing_protection import ProtectionMissing
from agent.logic.training.trainer_messages import LocalData, Plan, TrainProgress, TrainRequest
from agent.wire.catalog_documents import Job

READER = "work.reader"
"""The reader's folder, in which no code of the job may leave a module for it to import. Its log is ``work.log``."""
WEIGHT = 1
"""The weight of each site's update, because the noise is calibrated for equal weights."""


class PrivateRound(Struct):
    """One round at this site. A feature declares a subclass under ``parts``; without one, every step is refused."""

    job: Job
    reader: JobTrainer
    folder: Path
    """The job's folder."""
    start: Callable[[LocalData, str], AbstractAsyncContextManager[JobTrainer]]
    """Gives a new trainer with these data, in the job's subfolder of this name."""
    result: Callable[[str, str], Path]
    """Gives a plain file by its name and subfolder."""
    is_trial: bool = False
    """The data are the author's own, so a failure is raised."""
    note_failed: Callable[[int], object] = lambda _: None
    """Gets the number of parts that have failed, for this site's operator alone."""

    @staticmethod
    def make_plan(_job: Job, _rows: int, /) -> Plan:
        """Return the noise and the cost of a round with so many rows, or persons. This may block."""
        raise ProtectionMissing

    def check_range(self) -> None:
        """Raise ``AttemptFailed`` if a secure sum cannot carry the noise of the gate."""
        raise ProtectionMissing

    async def train(self, _request: TrainRequest, _base: Path, _advanced: Callable[[TrainProgress], object], /) -> Path:
        """Train each part of the rows in a process of its own; return a file for the gate alone."""
        raise ProtectionMissing
