"""The part of ``EffectRunner`` for jobs with secure sums."""

from collections.abc import Awaitable, Callable
from pathlib import Path

from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.training.processes import Trainers, TrainingResult
from agent.foundation.ids import Digest
from agent.logic.federation.state import events as job
from agent.logic.training.missing_protection import NO_PRIVACY_FEATURE, ProtectionMissing
from agent.wire.data_report import DataReport

Step = job.Mask | job.SumWork | job.OpenShares | job.Unmask


class SumEffects:
    """A feature declares a subclass under ``parts``; without one, every step fails, and nothing leaves."""

    def __init__(
        self,
        trainers: Trainers,
        blobs: BlobStore,
        verified: Callable[[Digest], Awaitable[Path]],
        stored: Callable[..., None],
    ) -> None:
        """``verified`` returns the path of a blob; ``stored`` tells the site of new ones."""
        self._trainers, self._blobs = trainers, blobs
        self._verified, self._stored = verified, stored

    async def kept_update(
        self, _effect: job.Train, _trained: TrainingResult, _report: DataReport | None, /
    ) -> job.Trained:
        """Store the update and its metrics as a secret; the job's machine gets only a key."""
        raise ProtectionMissing

    async def kept_metrics(self, _effect: job.Evaluate, _found: job.Evaluated, /) -> job.Evaluated:
        """As ``kept_update``, for an evaluation."""
        raise ProtectionMissing

    async def forget(self, effect: job.ForgetSecrets) -> None:
        """Delete the secrets of rounds that are over."""

    async def result(self, effect: Step) -> job.JobEvent:
        """Return the event in which ``effect`` ends. Feed it without an ``await``, as after ``stored``."""
        return job.WorkFailed(effect.token, NO_PRIVACY_FEATURE, (), "site", NO_PRIVACY_FEATURE)
