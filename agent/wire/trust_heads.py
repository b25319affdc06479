"""The summary of a trust log. It is apart from ``mesh_calls``, because the gateway reads the log but makes no calls."""

from typing import Annotated

from agent.foundation.frozen_struct import Struct
from agent.wire.limits import TRUST_ENTRIES_MAX
from agent.wire.membership_records import Identifier
from agent.wire.messagepack_codec import AtMost, Range


class TrustHeads(Struct):
    """Which trust log entries the sender knows."""

    height: Annotated[int, Range(0, TRUST_ENTRIES_MAX)]
    head: Identifier
    """Hash of the log's last entry."""
    known: Annotated[tuple[Identifier, ...], AtMost(TRUST_ENTRIES_MAX)] = ()
    """Hashes of some known entries; all entries before them are known too. They are the ends of all
    branches and some in between."""
    is_full: bool = False
    """The sender can store no more entries, so send none."""
