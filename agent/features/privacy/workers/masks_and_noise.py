"""What the gate and the aggregation process call of this feature."""

from agent.features.privacy.workers import clipped_noise, masked_files, masking
from agent.logic.training.masking_messages import MaskUpdate, UnmaskSum
from agent.logic.training.privacy_filter_messages import ReleaseUpdate
from agent.wire.catalog_documents import Job
from agent.workers.aggregation.parameter_files import Parameters, Stored
from agent.workers.aggregation.update_protection import UpdateProtection


class MasksAndNoise(UpdateProtection):
    """Masks for secure sums, and noise that holds against a job's code."""

    def require(self, job: Job) -> None:
        """No job is refused."""

    def add_noise(self, request: ReleaseUpdate, base: Stored, parts: memoryview) -> Parameters:
        """See ``UpdateProtection``."""
        return clipped_noise.noised(request.job, base, parts, is_noiseless=request.is_noiseless)

    def check_range(self, update: Stored, base: Stored, change_max: float) -> None:
        """See ``UpdateProtection``."""
        masking.check_range(update, base, change_max)

    def mask_update(self, request: MaskUpdate, descriptors: list[int]) -> None:
        """See ``MaskUpdate``."""
        masked_files.mask_update(request, *descriptors)

    def add_words(self, descriptors: list[int]) -> None:
        """See ``AddWords``."""
        masked_files.add_words(*descriptors)

    def unmask_sum(self, request: UnmaskSum, descriptors: list[int]) -> None:
        """See ``UnmaskSum``."""
        masked_files.unmask_sum(request, *descriptors)
