"""What the trainer needs of a recipe that a feature brings. Such a recipe has no PyTorch model."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from agent.logic.bundles.code_bundle import CodeBundle
from agent.wire.catalog_documents import Job
from agent.wire.internal.learning_messages import TaughtAlarm
from agent.workers.data.column_table import ColumnTable


class RecipeTrainer(Protocol):
    """One job at one site."""

    def answer(self, message: object, descriptors: list[int]) -> object:
        """As ``Trainer.answer``, for the requests after ``PrepareRequest``."""


@dataclass(frozen=True, slots=True)
class RecipeTraining:
    """A recipe's part of the trainer."""

    bundle_of: Callable[[Job], CodeBundle]
    """Returns what the reader of the data needs to know."""
    count_rows: Callable[[Job, ColumnTable], int]
    """Returns how many rows of a table the job uses."""
    start: Callable[
        [Job, Sequence[ColumnTable], Callable[[str], Path], Callable[[float], object], Sequence[TaughtAlarm]],
        RecipeTrainer,
    ]
    """Takes the job, its tables, a function that places results, one that takes progress, and the alarms to keep."""
