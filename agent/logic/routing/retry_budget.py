"""Retry budget: limits retries and hedged requests to a share of all requests.

Source: Finagle's ``RetryBudget``: each request deposits a share of a token, each retry withdraws a whole one.
Without a budget, retries turn an overload into a storm.
"""

from dataclasses import dataclass
from typing import Final

RETRY_SHARE: Final = 0.2
RETRIES_SAVED_MAX: Final = 10.0
"""Retries per request, and how many may be saved up; Finagle's defaults."""
HEDGE_SHARE: Final = 0.05
HEDGES_SAVED_MAX: Final = 5.0


@dataclass(slots=True)
class Budget:
    """Token bucket: ``share`` extra requests for each request, at most ``saved_max`` at once."""

    share: float
    saved_max: float
    saved: float
    """Tokens available now."""

    @property
    def has_token(self) -> bool:
        """Whether an extra request is allowed now."""
        return self.saved >= 1.0

    def deposit(self) -> None:
        """Count a regular request."""
        self.saved = min(self.saved + self.share, self.saved_max)

    def withdraw(self) -> bool:
        """Take a token for an extra request; False if there is none."""
        if not self.has_token:
            return False
        self.saved -= 1.0
        return True


def new_retry_budget() -> Budget:
    """Return a site's full budget for retries."""
    return Budget(RETRY_SHARE, RETRIES_SAVED_MAX, RETRIES_SAVED_MAX)


def new_hedge_budget() -> Budget:
    """Return a site's full budget for hedges."""
    return Budget(HEDGE_SHARE, HEDGES_SAVED_MAX, HEDGES_SAVED_MAX)
