"""Tells "the others are dead" from "this site is cut off".

Only answers count (acks, nacks, finished syncs), because a site whose uplink is dead may still hear
others. A site without answers tries several members at once, over UDP and TCP, and then reports
that it is isolated. While nobody answers, it declares nobody dead.
"""

from agent.foundation.link_limits import link_limit_s
from agent.foundation.state_machine_interface import NEVER
from agent.logic.membership.settings import SLOW_ISOLATION_S, SLOW_SILENCE_S, Settings

ANSWER_ROUND_TRIPS = 2
"""Allowed for the members that are tried at once, which may be behind slow links of their own."""


class Isolation:
    """Measures for how long nobody has answered."""

    def __init__(self, settings: Settings, now: float) -> None:
        """Silence counts from the moment when a member could answer."""
        self._silence_s, self._isolation_s = settings.silence_s, settings.isolation_s
        self._settings = settings
        self._heard_at = now
        self._ask_at = NEVER
        self.is_isolated = False
        self._is_expected = False
        self._pause_s = self._answer_s = 0.0

    @property
    def _overdue_at(self) -> float:
        """From when on the distance to the members no longer explains their silence."""
        return self._heard_at + self._pause_s + self._answer_s

    @property
    def wake_at(self) -> float:
        """When ``must_ask`` or ``became_isolated`` is due."""
        if not self._is_expected:
            return NEVER
        isolated_at = NEVER if self.is_isolated else self._overdue_at + self._isolation_s
        return min(self._ask_at, isolated_at)

    def expect(self, now: float, *, somebody: bool, is_slow: bool = False) -> None:
        """Set whether there is a member that could answer; ``is_slow``: all are on metered links."""
        settings = self._settings
        self._silence_s = max(settings.silence_s, SLOW_SILENCE_S if is_slow else 0.0)
        self._isolation_s = max(settings.isolation_s, SLOW_ISOLATION_S if is_slow else 0.0)
        if somebody and not self._is_expected:
            self._heard_at = max(self._heard_at, now)
            self._ask_at = self._heard_at + self._silence_s
        self._is_expected = somebody

    def heard(self, now: float, pause_s: float = 0.0, round_trip_s: float = 0.0) -> None:
        """A member answered over a link with this round trip; the next probe may be ``pause_s`` later than usual."""
        self._heard_at = now
        self._pause_s = link_limit_s(pause_s, round_trip_s, 1)
        self._answer_s = link_limit_s(0.0, round_trip_s, ANSWER_ROUND_TRIPS)
        self._ask_at = now + self._pause_s + self._silence_s
        self.is_isolated = False

    def lagged(self, lag_s: float, now: float) -> None:
        """This process was stalled for ``lag_s`` and could hear no answer, so that time does not count."""
        self._heard_at = min(now, self._heard_at + lag_s)
        self._ask_at = max(self._ask_at, self._heard_at + self._pause_s + self._silence_s)

    def is_silent(self, now: float) -> bool:
        """Whether several members were tried and none answered; then other members cannot be judged."""
        return now >= self._overdue_at + self._silence_s + self._settings.ask_again_s

    def must_ask(self, now: float) -> bool:
        """Whether to probe several members at once now; True at most every ``ask_again_s``."""
        if not self._is_expected or self._ask_at > now:
            return False
        self._ask_at = now + self._settings.ask_again_s
        return True

    def became_isolated(self, now: float) -> bool:
        """Whether this site has just become isolated; True once."""
        if not self._is_expected or self.is_isolated or now < self._overdue_at + self._isolation_s:
            return False
        self.is_isolated = True
        return True
