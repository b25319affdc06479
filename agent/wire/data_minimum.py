"""The least data that a result may come from, as a data set's floor demands it."""

from typing import Annotated

from agent.foundation.frozen_struct import Struct
from agent.wire.membership_records import Counter
from agent.wire.messagepack_codec import AtMost


class Minimum(Struct):
    """``rows_min`` and ``persons_min``, for the processes that read the data."""

    rows: Counter = 0
    persons: Counter = 0
    person: Annotated[str, AtMost(200)] = ""
    """The dataset's ``person``: the column by which persons are counted, and held out."""


NO_MINIMUM = Minimum()
