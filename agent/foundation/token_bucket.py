"""Rate limits as token buckets."""

from collections import OrderedDict
from collections.abc import Hashable


class TokenBucket:
    """Allows ``burst`` events at once, and ``rate_per_s`` in the long run."""

    def __init__(self, burst: float, rate_per_s: float) -> None:
        self._burst, self._rate_per_s = burst, rate_per_s
        self._tokens, self._at = burst, 0.0

    def take(self, now: float) -> bool:
        """Take a token; False if there is none."""
        self._tokens = min(self._burst, self._tokens + (now - self._at) * self._rate_per_s)
        self._at = now
        if self._tokens < 1.0:
            return False
        self._tokens -= 1.0
        return True

    @property
    def wait_s(self) -> float:
        """Time from a refused ``take`` until the next token."""
        return (1.0 - self._tokens) / self._rate_per_s


class SenderBuckets:
    """A bucket for each sender; beyond ``senders_max`` the least recently active one is dropped."""

    def __init__(self, burst: float, rate_per_s: float, senders_max: int) -> None:
        self._burst, self._rate_per_s, self._senders_max = burst, rate_per_s, senders_max
        self._buckets: OrderedDict[Hashable, TokenBucket] = OrderedDict()

    def take(self, sender: Hashable, now: float) -> bool:
        """Take a token of ``sender``; False if it has none."""
        if sender not in self._buckets:
            if len(self._buckets) >= self._senders_max:
                self._buckets.popitem(last=False)
            self._buckets[sender] = TokenBucket(self._burst, self._rate_per_s)
        self._buckets.move_to_end(sender)
        return self._buckets[sender].take(now)
