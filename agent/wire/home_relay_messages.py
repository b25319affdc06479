"""What a home tells a guest on their WebSocket, besides gossip packets."""

from typing import Final

from agent.foundation.frozen_struct import Struct
from agent.wire.membership_records import Address, Counter, Site
from agent.wire.messagepack_codec import Tagged

MESSAGE_MARK: Final = b"\0"
"""Precedes these messages; no gossip packet starts with it."""


class CallBack(Struct):
    """A member wants a connection: connect to ``to`` and name ``number``."""

    number: Counter
    to: Site
    caller: Site
    """The member that wants the connection. If that is not ``to``, then ``to`` is the relay."""
    punch: Address | None = None
    """The caller's address as the home sees it. The guest connects there afterwards, from the same local port."""


HOME_MESSAGES = Tagged({1: CallBack})
