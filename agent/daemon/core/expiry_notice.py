"""Decides when to warn of the end of a token or a key."""

from typing import Final

NOTICE_S: Final = 7 * 86_400.0
"""Time for its holder to take the next one. The warning also stays this long after the end."""
NOTICE_PART: Final = 0.25
"""Of its life, at most: a script may replace short-lived ones."""


def is_notice_due(created_at: float, ends_at: float, now: float) -> bool:
    """All three are Unix times."""
    notice_s = min(NOTICE_S, NOTICE_PART * (ends_at - created_at))
    return ends_at - notice_s <= now < ends_at + NOTICE_S
