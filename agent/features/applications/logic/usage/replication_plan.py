"""Decides which sites get copies of a site's ledgers, and when. A ledger that has not changed causes no call."""

import hashlib
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from agent.foundation.ids import SiteId
from agent.wire.residency_matching import Group, is_within
from agent.wire.usage_records import Ledger, LedgerHead

COPIES: Final = 2
COPY_EVERY_S: Final = 10.0
METERED_EVERY_S: Final = 300.0
FAILED_PAUSE_S: Final = 120.0
"""After a failed call, other sites are preferred for this long."""
AWAY_S_MAX: Final = 3600.0
"""The copies of an absent site count for this long, so that a restart does not send a year of usage elsewhere."""


class ReplicaHolder(NamedTuple):
    """A living member that can keep copies."""

    site: SiteId
    jurisdiction: str
    run: bytes
    """Changes with each start, after which the site may have an older disk."""
    is_metered: bool = False
    is_behind_nat: bool = False


@dataclass(slots=True)
class _Known:
    run: bytes
    seen_at: float = 0.0
    called_at: float = -math.inf
    failed_at: float = -math.inf
    sequences: dict[bytes, int] = field(default_factory=dict)


def may_keep(ledger: Ledger, jurisdiction: str, groups: Sequence[Group]) -> bool:
    """Whether the residency of a ledger allows a place."""
    return all(is_within(jurisdiction, label, groups) for label in ledger.labels)


class ReplicationPlan:
    """Remembers what other sites have confirmed. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._known: dict[SiteId, _Known] = {}

    def choose(
        self, heads: Iterable[LedgerHead], keepers: Sequence[ReplicaHolder], groups: Sequence[Group], now: float
    ) -> dict[ReplicaHolder, list[LedgerHead]]:
        """Return the ledgers that each site should have, and has not confirmed."""
        self._follow(keepers, now)
        lacking = [head for head in heads if not head.ledger.has_floor and self.count_copies(head) < COPIES]
        owners = {head.ledger.site for head in lacking}
        rankings = {owner: sorted(keepers, key=partial(self._rank, owner, now)) for owner in owners}
        due = defaultdict(list)
        for head in lacking:
            ranked = rankings[head.ledger.site]
            allowed = (keeper for keeper in ranked if may_keep(head.ledger, keeper.jurisdiction, groups))
            for place, keeper in enumerate(islice(allowed, COPIES)):
                is_spared = keeper.is_metered and (place > 0 or self.count_copies(head) > 0)
                if not is_spared and (self.get_confirmed(keeper, head) or 0) < head.sequence:
                    due[keeper].append(head)
        return dict(due)

    def may_call(self, keeper: ReplicaHolder, now: float, *, is_metered: bool) -> bool:
        """Whether it is time for the next call; ``is_metered``: this site pays for its traffic."""
        known = self._known.get(keeper.site)
        if known is None or not (is_metered or keeper.is_metered):
            return True
        return now - known.called_at >= METERED_EVERY_S

    def get_confirmed(self, keeper: ReplicaHolder, head: LedgerHead) -> int | None:
        """Return the sequence number up to which a site has the ledger; None if it has not said."""
        known = self._known.get(keeper.site)
        return None if known is None else known.sequences.get(head.ledger.id)

    def count_copies(self, head: LedgerHead) -> int:
        """Return how many other sites have the ledger up to this head."""
        return sum(known.sequences.get(head.ledger.id, 0) >= head.sequence for known in self._known.values())

    def confirm(self, keeper: ReplicaHolder, ledger: bytes, sequence: int, now: float) -> None:
        """Note a site's answer."""
        self._note_call(keeper, now).sequences[ledger] = sequence

    def fail(self, keeper: ReplicaHolder, now: float) -> None:
        """Note that a site has not taken its copies."""
        self._note_call(keeper, now).failed_at = now

    def forget(self, is_gone: Callable[[SiteId], bool]) -> None:
        """Stop counting the copies at these sites."""
        self._known = {site: known for site, known in self._known.items() if not is_gone(site)}

    def _note_call(self, keeper: ReplicaHolder, now: float) -> _Known:
        known = self._known.setdefault(keeper.site, _Known(keeper.run, now))
        known.called_at = now
        return known

    def _follow(self, keepers: Sequence[ReplicaHolder], now: float) -> None:
        runs = {keeper.site: keeper.run for keeper in keepers}
        for site, known in list(self._known.items()):
            if runs.get(site) == known.run:
                known.seen_at = now
            elif site in runs or now - known.seen_at > AWAY_S_MAX:
                del self._known[site]

    def _rank(self, owner: SiteId, now: float, keeper: ReplicaHolder) -> tuple[bool, bool, bool, bytes]:
        """Rendezvous hashing by owner: all who pass on a retired site's ledger choose the same sites."""
        known = self._known.get(keeper.site)
        has_failed = known is not None and now - known.failed_at < FAILED_PAUSE_S
        return has_failed, keeper.is_metered, keeper.is_behind_nat, hashlib.sha256(owner + keeper.site).digest()
