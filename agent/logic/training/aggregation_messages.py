"""Messages between the control process and ``agent.workers.aggregation``, like those of ``trainer_messages``."""

from typing import Annotated

from agent.foundation.frozen_struct import Struct
from agent.logic.training.masking_messages import AddWords, UnmaskSum
from agent.logic.training.trainer_messages import RequestFailed, Samples, Text, TrainerReady
from agent.wire.catalog_documents import RANGES_MAX, Job
from agent.wire.membership_records import Counter
from agent.wire.messagepack_codec import AtMost, Range, Tagged

UPDATES_MAX = 10_000
"""The most updates in a mean: one for each member of the largest mesh."""


# --- control -> aggregation ----------------------------------------------------------------------
class BeginMean(Struct):
    """Begin a mean. Optional descriptor: the parameters whose layout all updates must have."""

    job: Job
    """Names the rules and has their settings."""
    part: Annotated[int, Range(0, RANGES_MAX - 1)] = 0
    parts: Annotated[int, Range(0, RANGES_MAX)] = 0
    """If not 0, the file is cut into this many parts, and mean and updates are this part only."""
    round: Counter = 0
    """The round that the mean is for."""


class IncludeUpdate(Struct):
    """Include the update in the descriptor; answered by ``Included`` or ``RequestFailed`` (not included).

    Second descriptor: the parameters from which it was trained, if not the round's own.
    """

    samples: Samples


class FinishMean(Struct):
    """Write the mean to the descriptor; answered by ``Averaged``.

    The job's ``outer`` is applied to the parameters given in ``BeginMean``. With an optimizer or control variates, the
    second descriptor receives the new state, and the third contains the previous one (missing in the first round).
    If the job ``has_small_results``, only the quantized mean change is written, as one range.
    """


class FinishRange(Struct):
    """Write this part of the mean to the descriptor; answered by ``Averaged``.

    If the job ``has_small_results`` and cuts its updates, it is a range of the quantized mean change.
    """


class JoinRanges(Struct):
    """As ``FinishMean``, for a mean whose ranges were sent as ``IncludeRange`` before."""


class ApplyRanges(Struct):
    """Compute the parameters from the quantized mean change, whose ranges were sent as ``IncludeRange`` before.

    The descriptors and the answer are those of ``FinishMean`` without small results.
    """


class IncludeRange(Struct):
    """The next range of the mean, written by ``FinishRange``, as descriptor; answered by ``Included``."""


# --- aggregation -> control ----------------------------------------------------------------------
class Included(Struct):
    """The request succeeded."""


class Averaged(Struct):
    """The mean is written, or some updates are invalid."""

    bytes: Counter
    spoiled: Annotated[tuple[Counter, ...], AtMost(UPDATES_MAX)] = ()
    """Indices of invalid updates, in the order of inclusion; then nothing was written."""
    reason: Text = ""
    outliers: Annotated[tuple[Counter, ...], AtMost(UPDATES_MAX)] = ()
    """Indices of the updates that a robust rule found far from most others."""


TO_AGGREGATION = Tagged(
    {
        1: BeginMean,
        2: IncludeUpdate,
        3: FinishMean,
        4: FinishRange,
        5: IncludeRange,
        6: JoinRanges,
        7: ApplyRanges,
        10: AddWords,
        11: UnmaskSum,
    }
)
FROM_AGGREGATION = Tagged({1: TrainerReady, 2: Included, 3: Averaged, 4: RequestFailed})
