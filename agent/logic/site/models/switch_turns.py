"""Decides when a site may stop serving a model to load another version of it, without a coordinator.

A site announces ``switch_key`` while it wants its turn, and while it loads the model without serving it. Those that
want a turn take it in the order of a hash. A site begins only after its turn has seemed free for twice ``NEWS_S``.
By then its wish has reached all others, and it has heard of each site that has begun without knowing of that wish.
"""

import hashlib
from collections.abc import Iterable
from typing import Final, NamedTuple

from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER

NEWS_S: Final = 5.0
NEWS_SITES_PER_S: Final = 50
"""Time for all sites to hear of a change; longer in a large cluster. It is short compared with a load."""
PATIENCE_S: Final = 5400.0
"""A site that has not served for this long has stalled, and is not waited for. It allows for a load that fails after
an hour, and for loading the former version again."""


class Peer(NamedTuple):
    """Another living site that has the model."""

    site: SiteId
    serves: bool
    """It answers with any version."""
    switches: bool
    """It announces ``switch_key``."""
    is_suspect: bool = False


class SwitchTurn:
    """One site's wait for its turn with one model."""

    def __init__(self, me: SiteId, model: str) -> None:
        self._me = me
        self._model = model
        self._away_since: dict[SiteId, float] = {}
        self._free_since = NEVER
        self.awaited: list[SiteId] = []
        """The sites for which it waits."""

    def may_begin(self, peers: Iterable[Peer], members: int, now: float) -> bool:
        """Whether it is this site's turn; ask every few seconds. ``members``: the size of the cluster."""
        peers = list(peers)
        self._away_since = {peer.site: self._away_since.get(peer.site, now) for peer in peers if not peer.serves}
        away = [site for site, since in self._away_since.items() if now - since < PATIENCE_S]
        serving = [peer for peer in peers if peer.serves]
        if not (serving or away):
            self.awaited = []
            return True  # nobody could answer in its place
        ahead = [peer.site for peer in serving if peer.switches and self._rank(peer.site) < self._rank(self._me)]
        is_covered = any(not peer.is_suspect and peer.site not in ahead for peer in serving)
        at_once_max = (len(serving) + len(away) + 1) // 2  # the other half has to take all requests
        if is_covered and len(away) + len(ahead) < at_once_max:
            self.awaited = []
            self._free_since = min(self._free_since, now)
        else:
            self.awaited = [*away, *ahead] or [peer.site for peer in serving]
            self._free_since = NEVER
        return now >= self._free_since + 2 * (NEWS_S + members / NEWS_SITES_PER_S)

    def _rank(self, site: SiteId) -> bytes:
        return hashlib.sha256(site + self._model.encode()).digest()
