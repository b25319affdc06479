"""What a program without the feature ``privacy`` says. It refuses every job that needs that feature."""

from typing import Final

from agent.logic.training.trainer_messages import AttemptFailed
from agent.wire.catalog_documents import Job

NO_PRIVACY_FEATURE: Final = "this program was built without secure aggregation and differential privacy"


class ProtectionMissing(AttemptFailed):
    """Work has asked for a protection that this program lacks."""

    is_final = True

    def __init__(self) -> None:
        """The site's operator has to act."""
        super().__init__(NO_PRIVACY_FEATURE, summary=NO_PRIVACY_FEATURE, cause="site")


def needs_privacy(job: Job) -> bool:
    """Whether only a program with the feature may train, evaluate or aggregate the job."""
    return bool(job.privacy.secure_sum or job.privacy.epsilon)
