"""Tries dead and departed members again, for ever, so that any partition can heal.

One is tried every few seconds, each with its own capped back-off. When one comes back, the others
are tried faster for a short time, because those that were lost together probably return together.
"""

from collections.abc import Callable

from agent.foundation.backoff import Backoff
from agent.foundation.randomness import Rng
from agent.foundation.state_machine_interface import NEVER
from agent.logic.membership.member import Peer
from agent.logic.membership.roster import Roster
from agent.logic.membership.settings import DISTANT_SYNC_S, Settings

LONG_LOST_S = 120.0
"""A distant member that is gone for longer is tried seldom. It calls by itself when it starts or is isolated."""
DISTANT_PING_S = 30.0
"""Least time between two pings to such members, each of which carries this site's record and an accusation."""


class LostMemberRetry:
    """Chooses which lost member to try, and when."""

    def __init__(
        self, roster: Roster, settings: Settings, rng: Rng, attempt: Callable[[Peer, bool, float], None]
    ) -> None:
        """``attempt(peer, with_sync, now)`` pings the member and can also start a state sync."""
        self._roster, self._settings, self._rng, self._attempt = roster, settings, rng, attempt
        self.wake_at = NEVER
        """When ``run`` is due."""
        self._fast_until = 0.0
        self._distant_ping_at = self._distant_sync_at = float("-inf")

    def lost(self, now: float) -> None:
        """A member died or left: schedule a try."""
        if self.wake_at == NEVER:
            self.wake_at = now + self._interval_s(now)

    def came_back(self, now: float) -> bool:
        """A lost member is back: try the others faster. True if another came back shortly before."""
        was_fast = now < self._fast_until
        self._fast_until = now + self._settings.recovery_fast_for_s
        self.wake_at = min(self.wake_at, now + self._interval_s(now))
        return was_fast

    def run(self, now: float, *, is_isolated: bool) -> None:
        """Try one lost member if it is due."""
        if self.wake_at > now:
            return
        if self._roster.members < self._roster.sites:  # all are reachable
            self.wake_at = NEVER
            return
        again_s = self._settings.ask_again_s if is_isolated else NEVER
        self.wake_at = now + min(self._interval_s(now), again_s)
        if now < self._fast_until:
            dead = self._roster.dead()
            if dead and (chosen := self._roster.get(self._rng.choice(dead))) is not None:
                self._attempt(chosen, False, now)
            return
        lost = self._roster.lost()
        if not is_isolated and now < self._distant_ping_at:
            lost = [lost_peer for lost_peer in lost if not self._is_tried_seldom(lost_peer, now)]
        peer = min(lost, key=lambda lost_peer: lost_peer.retry_at, default=None)
        if peer is not None and (peer.retry_at <= now or is_isolated):
            settings = self._settings
            cap_s = settings.retry_cap_s(self._roster.sites)
            if peer.state == "left" or peer.record.is_metered:
                cap_s = settings.retry_left_cap_s
            peer.retry_delay_s = Backoff(first_s=1.0, max_s=cap_s).next_s(peer.retry_delay_s)
            peer.retry_at = now + peer.retry_delay_s * self._rng.uniform(0.75, 1.0)
            if is_isolated or not self._is_tried_seldom(peer, now):
                self._attempt(peer, True, now)
            else:
                self._try_distant(peer, now)

    def _is_tried_seldom(self, peer: Peer, now: float) -> bool:
        is_distant = peer.is_distant or (not peer.link_samples and self._roster.has_distant)
        return is_distant and now > peer.changed_at + LONG_LOST_S

    def _try_distant(self, peer: Peer, now: float) -> None:
        self._distant_ping_at = now + DISTANT_PING_S
        with_sync = now >= self._distant_sync_at
        if with_sync:
            self._distant_sync_at = now + DISTANT_SYNC_S
        self._attempt(peer, with_sync, now)

    def _interval_s(self, now: float) -> float:
        fast = now < self._fast_until
        mean_s = self._settings.recovery_fast_s if fast else self._settings.recovery_interval_s
        return mean_s * self._rng.uniform(0.75, 1.25)
