"""Answers sites that join at the same time together, so that one sync tells each of them about all.

Answered at once, the first would learn of nobody, and each pair of new sites would need another TLS
handshake. So the reply waits until no further site has joined for ``QUIET_S``.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER

Request = TypeVar("Request")

QUIET_S = 0.05
"""Several times a TLS handshake on a slow board; a single new site does not notice the delay."""
WAIT_MAX_S = 0.5
"""Longest wait of the first site, however many follow."""
WAITING_MAX = 256
"""Each waiting request takes about 1 KB; one more ends the wait."""


@dataclass(slots=True)
class JoinBatching(Generic[Request]):
    """Sync requests of new sites that wait for a reply."""

    due_at: float = NEVER
    """When ``take`` is to be called."""
    _latest_at: float = NEVER
    _waiting: list[tuple[int, SiteId, Request]] = field(default_factory=list)

    def add(self, call: int, site: SiteId, request: Request, now: float) -> None:
        """Hold a new site's request."""
        if not self._waiting:
            self._latest_at = now + WAIT_MAX_S
        self._waiting.append((call, site, request))
        is_full = len(self._waiting) >= WAITING_MAX
        self.due_at = now if is_full else min(now + QUIET_S, self._latest_at)

    def take(self, now: float) -> Iterator[tuple[int, SiteId, Request]]:
        """Return all requests once they are due, else none."""
        if now < self.due_at:
            return iter(())
        taken, self._waiting = self._waiting, []
        self.due_at = NEVER
        return iter(taken)
