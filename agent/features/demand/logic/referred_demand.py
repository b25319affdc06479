"""The demand that nearby sites have referred to this one, for one model with one label."""

import math
from typing import Final, NamedTuple

from agent.features.demand.logic.estimates import RequestRate
from agent.foundation.ids import SiteId
from agent.wire.placement_messages import Referral

SENDERS_MAX: Final = 256
"""More than the towers of a hub. The longest silent goes."""
OVERDUE_SPANS: Final = 2.0
OVERDUE_S_MAX: Final = 300.0
"""A site whose next referral is so late has no such demand any more, or has found a copy."""


class _Sender(NamedTuple):
    rate: RequestRate
    saving_s: float
    expires_at: float


class ReferredDemand:
    """Kept for each sender: they report at different intervals, and one sum would rise and fall with their calls."""

    __slots__ = ("_senders", "counted_at")

    def __init__(self) -> None:
        self._senders: dict[SiteId, _Sender] = {}
        self.counted_at = -math.inf

    def add(self, site: SiteId, referral: Referral, now: float) -> None:
        """Take a site's referral."""
        known = self._senders.pop(site, None)
        if len(self._senders) >= SENDERS_MAX:
            del self._senders[next(iter(self._senders))]
        rate = known.rate if known is not None and now < known.expires_at else RequestRate()
        rate.add(referral.requests, referral.span_s, now)
        expires_at = now + referral.span_s + min(OVERDUE_SPANS * referral.span_s, OVERDUE_S_MAX)
        self._senders[site] = _Sender(rate, referral.saving_s, expires_at)
        self.counted_at = now

    def total(self, now: float) -> tuple[float, float]:
        """Return the requests, and the seconds that a copy here would save them, both for each second."""
        requests_per_s = saved_s_per_s = 0.0
        for rate, saving_s, expires_at in self._senders.values():
            if now < expires_at:
                sender_per_s = rate.per_s(rate.counted_at)
                requests_per_s += sender_per_s
                saved_s_per_s += sender_per_s * saving_s
        if not requests_per_s:
            self._senders.clear()
        return requests_per_s, saved_s_per_s
