"""What the site's trainers need of a launcher, which trains rounds on other hosts than the agent's machine."""

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Protocol

from agent.drivers.training.trainer_client import JobTrainer
from agent.logic.training.trainer_messages import TrainProgress, TrainReply, TrainRequest


class StartedRound(Protocol):
    """A round whose ranks all run."""

    async def train(self, request: TrainRequest) -> TrainReply:
        """Let the ranks train, and copy the update into the trainer's folder."""


class RoundLauncher(Protocol):
    """The launcher of one run of the agent."""

    def launch(
        self,
        job_id: str,
        trainer: JobTrainer,
        request: TrainRequest,
        parameters: tuple[Path, Path | None],
        advanced: Callable[[TrainProgress], object],
    ) -> AbstractAsyncContextManager[StartedRound]:
        """Enter the block once all ranks run, and cancel them when it is left.

        ``parameters``: the round's, and the state that SCAFFOLD carries.

        Raises:
            AttemptFailed: with a ``summary`` that other sites may see.
        """

    def locate_copies(self, job_id: str) -> str:
        """Return where the hosts have their copies of the job's files, for an operator who must delete them."""

    async def wait_until_deleted(self, job_id: str) -> None:
        """Return when those copies are gone. The caller has ended the job's round, and limits the time."""

    def tidy(self) -> None:
        """Begin to delete what earlier runs of the agent have left."""
