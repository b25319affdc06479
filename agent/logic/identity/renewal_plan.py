"""Decides when a site renews its certificate, and which sites it asks; a pure machine.

The renewal is due after a third of the certificate's lifetime plus a random delay. Then the site
asks one candidate after the other: known issuers first, living ones before others, then a few other
addresses, because every member can name the issuers. If nobody grants it, the next round follows
after a back-off: up to an hour, but at most a minute once the certificate has expired. A site with
an issuer key certifies itself. A certificate of a retired or removed issuer is due at once, and has
the short back-off too.

A certificate may begin in the future. If other sites' certificates are not valid either, this clock
is behind and has to be set. If they are, the certificate was made when a clock was ahead, and is
renewed at once.

``now`` is monotonic and used for delays. The wall clock (``now`` plus an offset that the driver
updates) decides about validity.
"""

from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from random import Random
from typing import assert_never

from agent.foundation.backoff import Backoff
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.foundation.private_addresses import is_private
from agent.foundation.state_machine_interface import NEVER, Woke
from agent.logic.identity.certificates import Identity
from agent.logic.identity.expired_certificate_instructions import is_too_late, token_command
from agent.logic.identity.renewal_protocol import REFERRALS_MAX
from agent.wire.membership_records import Endpoint

JITTER_SHARE = 1 / 12
"""Largest random delay as a share of the lifetime, so that sites installed together do not renew together."""
RETRY = Backoff(first_s=5.0, max_s=3600.0)
RETRY_ENDED_MAX_S = 60.0
"""Short, because without a valid certificate the site is cut off from the mesh."""
LEFT_SHARE = 8
"""The back-off is at most this fraction (1/8) of the remaining lifetime."""
ASKED_MAX = 64
"""Addresses tried in one round, issuers first."""
OTHERS_MAX = 8
"""Non-issuers tried in one round; each member knows the issuers."""


class RenewalAddress(Struct):
    """An address to try."""

    endpoint: Endpoint
    site: SiteId | None
    """The site expected there, if known."""
    is_issuer: bool = False
    """Whether it has an issuer key, according to the trust log."""
    is_alive: bool = False


# --- events --------------------------------------------------------------------------------------
class ClockMoved(Struct):
    """Unix time is ``now + offset_s``."""

    offset_s: float


class RenewalRequested(Struct):
    """The operator asks for a renewal now."""


class Granted(Struct):
    """The new certificate is verified and on disk."""

    identity: Identity


class RenewalRefused(Struct):
    """A site did not renew the certificate, but may name issuers."""

    candidate: RenewalAddress | None
    """None: this site itself."""
    reason: str
    issuers: tuple[RenewalAddress, ...] = ()


PlanEvent = ClockMoved | RenewalRequested | Granted | RenewalRefused | Woke


# --- effects -------------------------------------------------------------------------------------
class AskIssuer(Struct):
    """Send a renewal request; ``Granted`` or ``RenewalRefused`` follows."""

    candidate: RenewalAddress


class CertifyMyself(Struct):
    """Renew with this site's own issuer key; ``Granted`` or ``RenewalRefused`` follows."""


class RoundEnded(Struct):
    """All candidates refused, or one granted it (``error`` is empty)."""

    error: str


PlanEffect = AskIssuer | CertifyMyself | RoundEnded


class RenewalPlan:
    """``Machine[PlanEvent, PlanEffect]``."""

    def __init__(
        self,
        identity: Identity,
        *,
        candidates: Callable[[], Sequence[RenewalAddress]],
        may_certify: Callable[[], bool],
        rng: Random,
        now: float,
        wall_offset_s: float,
        are_others_valid: Callable[[], bool] = lambda: False,
        join_commands: str = "atoll join TOKEN",
        is_retired: Callable[[bytes], bool] = lambda _: False,
    ) -> None:
        """Plan the renewal of ``identity``.

        Args:
            identity: from the present certificate, which may have expired.
            candidates: returns the addresses to try; called for each round.
            may_certify: whether this site has a valid issuer key.
            rng: for delays and order.
            now: monotonic seconds.
            wall_offset_s: see ``ClockMoved``.
            are_others_valid: whether most other sites' certificates are valid by this clock.
            join_commands: shown to the operator when a new token is needed.
            is_retired: whether the issuer with this id is retired or removed.
        """
        self._join_commands, self._is_retired = join_commands, is_retired
        self._are_others_valid = are_others_valid
        self._candidates, self._may_certify, self._rng = candidates, may_certify, rng
        self._offset_s = wall_offset_s
        self._identity = identity
        self.due_at = self._due_time()
        """Unix time of the planned renewal."""
        self._queue: list[RenewalAddress] | None = None  # None: no round is under way
        self._asked: set[tuple[str, int]] = set()
        self._failures = 0
        self._retry_at = now
        self.attempts: list[str] = []
        """Who refused in the current or last round, and why; empty after a success."""

    # --- what others may read --------------------------------------------------------------------
    def needs_token(self, now: float) -> bool:
        """Whether the certificate expired so long ago that no issuer renews it."""
        wall = datetime.fromtimestamp(now + self._offset_s, UTC)
        return is_too_late(self._identity, wall) and not self._may_certify()

    def problem(self, now: float) -> str:
        """What is wrong with the certificate, for a person; empty if nothing."""
        wall, identity = now + self._offset_s, self._identity
        clock = f"the clock here says {_shown(wall)}"
        last = f"; last asked: {self.attempts[-1]}" if self.attempts else ""
        if wall < identity.not_before.timestamp():
            return (
                f"this site's certificate begins {_shown(identity.not_before.timestamp())} and {clock}:"
                " set the clock; until then other sites are not called"
            )
        if self.needs_token(now):
            return (
                f"this site's certificate ended {_shown(identity.not_after.timestamp())} and {clock}: nobody"
                f" renews it so late. If the clock is right, make a new token at a site that admits others"
                f" ({token_command(identity.claims)}), then join again here ({self._join_commands})"
            )
        if wall > identity.not_after.timestamp():
            return (
                f"this site's certificate ended {_shown(identity.not_after.timestamp())}, {clock}:"
                f" other sites refuse this one until an issuer has renewed it{last}"
            )
        if self._failures and self._left_s(now) < self._life_s() / 2:
            return (
                f"this site's certificate ends {_shown(identity.not_after.timestamp())} and"
                f" {self._failures} attempts to renew it have failed{last}"
            )
        return ""

    # --- the machine -----------------------------------------------------------------------------
    def step(self, event: PlanEvent, now: float) -> list[PlanEffect]:
        """Handle one event and return the effects in order."""
        match event:
            case Woke():
                return self._begin(now) if now >= self.wake_at() else []
            case ClockMoved(offset_s):
                self._offset_s = offset_s
                return []
            case RenewalRequested():
                return self._begin(now) if self._queue is None else []
            case Granted(identity):
                return self._granted(identity, now)
            case RenewalRefused(candidate, reason, issuers):
                return self._refused(candidate, reason, issuers, now)
            case _:
                assert_never(event)

    def wake_at(self) -> float:
        """When ``Woke`` is due; changes with the wall clock."""
        if self._queue is not None:
            return NEVER
        if self._is_retired(self._identity.issuer):
            return self._retry_at
        begins_at = self._identity.not_before.timestamp() - self._offset_s
        if self._retry_at < begins_at and self._are_others_valid():
            return self._retry_at
        return max(self._retry_at, self.due_at - self._offset_s)

    def _begin(self, now: float) -> list[PlanEffect]:
        self.attempts, self._asked = [], set()
        if self._may_certify():
            self._queue = []
            return [CertifyMyself()]
        found = list(self._candidates())
        self._rng.shuffle(found)
        found.sort(key=lambda address: (not address.is_issuer, not address.is_alive, is_private(address.endpoint.host)))
        issuers = [address for address in found if address.is_issuer]
        others = [address for address in found if not address.is_issuer]
        self._queue = [*issuers, *others[:OTHERS_MAX]]
        return self._next(now)

    def _next(self, now: float) -> list[PlanEffect]:
        queue = self._queue
        assert queue is not None, "a round is under way"
        while queue and len(self._asked) < ASKED_MAX:
            candidate = queue.pop(0)
            key = _address(candidate)
            if key not in self._asked:
                self._asked.add(key)
                return [AskIssuer(candidate)]
        return self._failed(now)

    def _granted(self, identity: Identity, now: float) -> list[PlanEffect]:
        self._identity = identity
        self.due_at = self._due_time()
        self._retry_at = now + RETRY.first_s  # an issuer may grant one that is due again at once
        self._queue, self._failures, self.attempts = None, 0, []
        return [RoundEnded("")]

    def _refused(
        self, candidate: RenewalAddress | None, reason: str, issuers: Sequence[RenewalAddress], now: float
    ) -> list[PlanEffect]:
        if self._queue is None:
            return []
        where = "this site itself" if candidate is None else "{}:{}".format(*_address(candidate))
        self.attempts.append(f"{where}: {reason}")
        if candidate is None:
            return self._failed(now)
        self._queue[:0] = issuers[:REFERRALS_MAX]
        return self._next(now)

    def _failed(self, now: float) -> list[PlanEffect]:
        self._queue = None
        self._failures += 1
        wait_s = RETRY.pause_s(self._failures - 1)
        left_s = self._left_s(now)
        longest_s = left_s / LEFT_SHARE if left_s > 0 else RETRY_ENDED_MAX_S
        if self._is_retired(self._identity.issuer):
            longest_s = min(longest_s, RETRY_ENDED_MAX_S)
        wait_s = min(wait_s, max(longest_s, RETRY.first_s))
        self._retry_at = now + wait_s * self._rng.uniform(0.7, 1.0)
        return [RoundEnded("; ".join(self.attempts) or "no other site is known to ask")]

    # --- time ------------------------------------------------------------------------------------
    def _due_time(self) -> float:
        delay_s = self._life_s() * JITTER_SHARE * self._rng.random()
        return self._identity.renew_at().timestamp() + delay_s

    def _life_s(self) -> float:
        return (self._identity.not_after - self._identity.begins_at).total_seconds()

    def _left_s(self, now: float) -> float:
        return self._identity.not_after.timestamp() - (now + self._offset_s)


def _address(candidate: RenewalAddress) -> tuple[str, int]:
    return candidate.endpoint.host, candidate.endpoint.mesh_port


def _shown(at: float) -> str:
    return f"{datetime.fromtimestamp(at, UTC):%Y-%m-%d %H:%M} UTC"
