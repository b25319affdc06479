"""Messages between the control process and ``agent.workers.privacy_filter``, like those of ``trainer_messages``."""

from agent.foundation.frozen_struct import Struct
from agent.logic.training.masking_messages import MaskUpdate
from agent.logic.training.trainer_messages import RequestFailed, TrainerReady
from agent.wire.catalog_documents import Job
from agent.wire.membership_records import Counter
from agent.wire.messagepack_codec import Tagged


class ReleaseUpdate(Struct):
    """Make the update that may leave the site; answered by ``Released``.

    Descriptors: what the trainer has written, the round's parameters, and the file for the update. With ``update_bits``
    also the file for what rounding leaves over, and the same file of the last counted update, if there is one.
    A quantized update that is cut has its parts in a row (``quantized_range_header``).
    """

    job: Job
    round: Counter
    is_noiseless: bool = False
    """As in ``TrainRequest``."""


class Released(Struct):
    """The update is written."""


TO_GATE = Tagged({1: ReleaseUpdate, 10: MaskUpdate})
FROM_GATE = Tagged({1: TrainerReady, 2: Released, 3: RequestFailed})
