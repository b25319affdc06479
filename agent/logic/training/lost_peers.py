"""Recognizes the errors that the other ranks of a round raise when one of them has died."""

import re
from typing import Final

_LOST_PEER: Final = re.compile(
    r"gloo/transport|Connection (closed|reset) by peer|DistNetworkError|ncclRemoteError|remote process exited"
)


def is_lost_peer(reason: str) -> bool:
    """Whether an error of ``torch.distributed`` only says that another rank is gone."""
    return bool(_LOST_PEER.search(reason))
