"""The arithmetic with which the gate and the aggregation process protect updates."""

from agent.logic.training.masking_messages import MaskUpdate, UnmaskSum
from agent.logic.training.missing_protection import ProtectionMissing, needs_privacy
from agent.logic.training.privacy_filter_messages import ReleaseUpdate
from agent.wire.catalog_documents import Job
from agent.workers.aggregation.parameter_files import Parameters, Stored


class UpdateProtection:
    """A feature declares a subclass under ``parts``; without one, every step is refused."""

    def require(self, job: Job) -> None:
        """Raise ``ProtectionMissing`` if the job's updates need a protection that this program lacks."""
        if needs_privacy(job):
            raise ProtectionMissing

    def add_noise(self, _request: ReleaseUpdate, _base: Stored, _parts: memoryview, /) -> Parameters:
        """Return the base plus the noisy mean of the clipped changes of a site's parts."""
        raise ProtectionMissing

    def check_range(self, _update: Stored, _base: Stored, _change_max: float, /) -> None:
        """Raise ``AttemptFailed`` if the change is too large for a secure sum."""
        raise ProtectionMissing

    def mask_update(self, _request: MaskUpdate, _descriptors: list[int], /) -> None:
        """See ``MaskUpdate``."""
        raise ProtectionMissing

    def add_words(self, _descriptors: list[int], /) -> None:
        """See ``AddWords``."""
        raise ProtectionMissing

    def unmask_sum(self, _request: UnmaskSum, _descriptors: list[int], /) -> None:
        """See ``UnmaskSum``."""
        raise ProtectionMissing
