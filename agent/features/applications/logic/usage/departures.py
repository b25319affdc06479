"""Decides whether a report may lack requests of a site that was revoked or replaced.

Such a site may have served while it was cut off. Its usage is whole only as far as something proves that: its mark of
a hand-over, or a copy that has changed after the report's last day.

A mark is a gap without any length, so every site copies and lists it, also one that knows no marks. Its time is
``LedgerHead.changed_at``.
"""

import hashlib
import math
from collections.abc import Iterable, Mapping
from typing import Final, Literal

from agent.foundation.ids import SiteId
from agent.wire.usage_records import LEDGER_ID_BYTES, Gap, Ledger, LedgerHead, LedgerPart

Mark = Literal["handed over", "replaced"]
MARK_GAP: Final = Gap(until=0, boot_epoch=0)
FOR_GOOD: Final = 10**11
"""The time of a hand-over after which the site cannot have served again."""
HAND_OVER_LASTS_S: Final = 300
"""The revocation follows within seconds, by another clock. A retirement that is given up must leave no valid mark."""


def make_mark(site: SiteId, mark: Mark, at: int) -> LedgerPart:
    """Return a mark for the store. Of several, the latest hand-over and the earliest replacement are kept."""
    ledger = Ledger(_choose_id(site, mark), site, "", 0, gap=MARK_GAP)
    return LedgerPart(LedgerHead(ledger, at if mark == "handed over" else FOR_GOOD - at, at), after=0)


def _choose_id(site: SiteId, mark: Mark) -> bytes:
    return hashlib.sha256(site + mark.encode()).digest()[:LEDGER_ID_BYTES]


def find_doubtful(
    gone_at: Mapping[SiteId, float], heads: Iterable[LedgerHead], start: float, end: float
) -> dict[SiteId, float]:
    """Return the former sites of which requests between ``start`` and ``end`` may be lost, and when they have left.

    ``gone_at``: the time of each one's revocation; infinite if it was only replaced.
    """
    left_at = dict(gone_at)
    whole_until = dict.fromkeys(gone_at, -math.inf)
    for head in heads:
        site = head.ledger.site
        if site not in left_at:
            continue
        if head.ledger.id == _choose_id(site, "replaced"):
            left_at[site] = min(left_at[site], head.changed_at)
        elif head.ledger.gap in (None, MARK_GAP):
            whole_until[site] = max(whole_until[site], head.changed_at)
    return {site: at for site, at in left_at.items() if start < at and whole_until[site] < min(at, end)}
