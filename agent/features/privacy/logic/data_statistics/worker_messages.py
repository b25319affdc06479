"""The request to the process that computes a data set's statistics, and its replies.

The process is ``agent.features.privacy.workers.dataset_sums``.
"""

from typing import Annotated

from agent.foundation.frozen_struct import Struct
from agent.logic.training.trainer_messages import LocalData, Text
from agent.wire.membership_records import Counter
from agent.wire.messagepack_codec import AtMost, Tagged
from agent.wire.statistics_messages import REQUEST_CHARS_MAX, DataSums


class SumsRequest(Struct):
    """Read the data, and add up its columns."""

    data: LocalData
    allowed: tuple[str, ...]
    """The columns that the operator allows; ``*``: all."""
    request: Annotated[str, AtMost(REQUEST_CHARS_MAX)]
    """As in ``StatisticsOfferRequest``."""
    memory_bytes: Counter = 0
    """Limit of the process's private memory; 0: none."""


class SumsFailed(Struct):
    """There are no sums."""

    reason: Text
    """The message for this site's operator; it may contain cells of the data."""
    summary: Text
    """The message for other sites."""


FROM_SUMS = Tagged({1: DataSums, 2: SumsFailed})
