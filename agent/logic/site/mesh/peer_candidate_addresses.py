"""Addresses at which members may be, each tried again and again with capped back-off.

An address is only a candidate: the TLS handshake shows who is there. Addresses from seeds, the
token and the peer book are *configured*. One announced by multicast DNS is *untrusted* until a
member has answered there, because anyone on the LAN can forge it. Untrusted ones are limited in all
and per announcing host, tried a few at a time, and expire. They never displace an address at which
a member has answered, nor a configured one.
"""

from collections import Counter
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from itertools import takewhile
from random import Random

from agent.foundation.backoff import Backoff
from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.foundation.token_bucket import TokenBucket
from agent.logic.site.unreachable_reason_codes import REACHED, UnreachableReason
from agent.wire.membership_records import Address, Endpoint

UNTRUSTED_MAX, ANSWERED_MAX = 48, 16
"""Addresses from multicast DNS: 64 in all. Members that answered are in the peer book too."""
PER_SENDER_MAX = 8
"""Untrusted addresses per announcing host: eight sites on it, or one with four addresses per
family."""
CONFIGURED_MAX = 160
"""Room for 64 seeds, a token's addresses, and the peer book of a small cluster."""
ATTEMPTS_MAX = 24
"""Untrusted addresses tried at once; one that does not exist holds its place until the timeout."""
BOOK_AT_ONCE, BOOK_PER_S = 8.0, 2.0
"""Burst and rate of attempts at addresses that are known only from the peer book.

One answer tells of all members, and a site that hears nobody because it is overloaded must not call them all.
"""
UNTRUSTED_TIMEOUT_S, TIMEOUT_S = 2.0, 10.0
"""A host on this link answers in milliseconds, a busy one later: each failure doubles the
timeout."""
SLOW_TIMEOUT_S = 40.0
"""The time limit after a call to a configured address has timed out.

All new sites may be calling that address, and an answer that is abandoned has to be computed again. If nothing accepts
the connection, the attempt still fails within seconds.
"""
REPLACED_SHARE = 0.1
"""Chance that a new address replaces an untried one when all places are taken, so that the host
that announces most cannot keep the others out."""
HELLO_RETRY = Backoff(first_s=0.5, max_s=30.0)
AGAIN_MIN_S = 1.0
"""Least time between two attempts when an announcement brings news."""
AGE_MAX_S = 4500.0
"""An announcement is valid for 75 minutes (RFC 6762, section 10); then an untrusted address
expires."""
CONFIGURED = frozenset({"seed", "token", "book"})


@dataclass(slots=True)
class Hint:
    """One address and the result of trying it; times in seconds of the site's clock."""

    endpoint: Endpoint
    mechanisms: set[str] = field(default_factory=set)
    """Where the address came from, such as ``seed`` or ``mdns``."""
    site: SiteId | None = None
    """The site that answered; before that, the one that is announced to be there."""
    sender: str = ""
    """The host that announced it, if any."""
    sequence: int = 0
    """The highest announced sequence number."""
    learned_at: float = 0.0
    """When it was last announced."""
    has_answered: bool = False
    """A member of this cluster has answered there."""
    answered_by: SiteId | None = None
    """The member that answered last, also if later attempts have failed."""
    attempts: int = 0
    failures: int = 0
    """Consecutive failures."""
    next_at: float = 0.0
    last_at: float | None = None
    cause: UnreachableReason = UnreachableReason.WAITING
    detail: str = ""
    """Error text of the last failure."""
    is_being_tried: bool = False

    @property
    def is_configured(self) -> bool:
        """Whether it never expires."""
        return not CONFIGURED.isdisjoint(self.mechanisms)

    @property
    def is_untrusted(self) -> bool:
        """Whether anyone on the LAN may have forged it."""
        return not self.is_configured and not self.has_answered

    @property
    def is_self_announced(self) -> bool:
        """Whether a host announced its own address: the usual, honest case."""
        return self.sender == self.endpoint.host

    @property
    def timeout_s(self) -> float:
        """Timeout of the next attempt."""
        if self.is_untrusted:
            return Backoff(UNTRUSTED_TIMEOUT_S, TIMEOUT_S).pause_s(self.failures)
        is_slow = self.cause is UnreachableReason.TIMED_OUT
        return SLOW_TIMEOUT_S if is_slow else TIMEOUT_S


class Discovery:
    """Addresses to try."""

    def __init__(self, rng: Random) -> None:
        """``rng`` spreads retries."""
        self._rng = rng
        self._hints: dict[tuple[str, int], Hint] = {}
        self._wake_at: float | None = NEVER
        """When the next address is due; None if it must be computed."""
        self._book_rate = TokenBucket(BOOK_AT_ONCE, BOOK_PER_S)
        self.turned_away = 0
        """Announcements dropped for lack of room."""
        self.outcomes: Counter[tuple[str, UnreachableReason]] = Counter()
        """Finished attempts by mechanism and result; for metrics."""

    @property
    def hints(self) -> list[Hint]:
        """All addresses, for ``atoll peers --why``."""
        return list(self._hints.values())

    def found_at(self, site: SiteId) -> list[Address]:
        """The seeds and token addresses at which a member has answered; its record may have only a private address."""
        return [
            Address(hint.endpoint.host, hint.endpoint.mesh_port)
            for hint in self._hints.values()
            if hint.answered_by == site and not hint.mechanisms.isdisjoint(("seed", "token"))
        ]

    def learn(
        self,
        endpoint: Endpoint,
        mechanism: str,
        site: SiteId | None,
        now: float,
        *,
        sender: str = "",
        sequence: int = 0,
    ) -> bool:
        """Add an address, or retry a known one soon if the announcement says something new.

        Returns:
            Whether an address may be due now.
        """
        self._wake_at = None
        key = (endpoint.host, endpoint.mesh_port)
        known = self._hints.get(key)
        if known is None:
            hint = Hint(endpoint, {mechanism}, site, sender, sequence, now, next_at=now)
            if not self._make_room(hint, now):
                self.turned_away += 1
                return False
            self._hints[key] = hint
            return True
        known.mechanisms.add(mechanism)
        known.learned_at = now
        if site is None or (known.site == site and sequence <= known.sequence):
            return False
        if known.has_answered and known.site != site:
            return False  # trust the site that answered; the next attempt shows who is there now
        known.site, known.sequence = site, sequence
        known.sender = sender or known.sender
        known.failures = 0
        known.next_at = now if known.last_at is None else max(now, known.last_at + AGAIN_MIN_S)
        return True

    # --- room ------------------------------------------------------------------------------------
    def _make_room(self, hint: Hint, now: float) -> bool:
        if hint.is_configured:
            return sum(1 for known in self._hints.values() if known.is_configured) < CONFIGURED_MAX
        self._expire(now)
        untrusted = [known for known in self._hints.values() if known.is_untrusted]
        same = [known for known in untrusted if known.sender == hint.sender]
        if len(same) >= PER_SENDER_MAX:
            return self._drop([known for known in same if known.failures])
        if len(untrusted) < UNTRUSTED_MAX:
            return True
        return any(self._drop(among) for among in self._replaceable(hint, untrusted, len(same)))

    def _replaceable(self, hint: Hint, untrusted: list[Hint], same: int) -> Iterator[list[Hint]]:
        """Groups of addresses that ``hint`` may replace, the least valuable first."""
        yield [known for known in untrusted if known.failures]
        busiest, number = Counter(known.sender for known in untrusted).most_common(1)[0]
        if number > same + 1:
            yield [known for known in untrusted if known.sender == busiest]
        if hint.is_self_announced:
            yield [known for known in untrusted if not known.is_self_announced]
        if self._rng.uniform(0.0, 1.0) < REPLACED_SHARE:
            yield untrusted

    def _drop(self, among: list[Hint]) -> bool:
        """Forget the least promising one that is not being tried."""
        idle = [hint for hint in among if not hint.is_being_tried]
        if not idle:
            return False
        self._rng.shuffle(idle)
        worst = max(idle, key=lambda hint: (hint.failures, not hint.is_self_announced))
        del self._hints[worst.endpoint.host, worst.endpoint.mesh_port]
        return True

    def _expire(self, now: float) -> None:
        for key, hint in list(self._hints.items()):
            is_old = now - hint.learned_at > AGE_MAX_S
            if hint.is_untrusted and is_old and not hint.is_being_tried:
                del self._hints[key]

    def _limit_answered(self) -> None:
        answered = [key for key, hint in self._hints.items() if hint.has_answered and not hint.is_configured]
        if len(answered) > ANSWERED_MAX:
            answered.sort(key=lambda key: self._hints[key].learned_at)
            del self._hints[answered[0]]

    # --- trying ----------------------------------------------------------------------------------
    def take_due(self, now: float, met: set[tuple[str, int]], alive: Collection[SiteId] = ()) -> list[Hint]:
        """Return the addresses to try now, and mark them as being tried.

        Args:
            now: the site's clock, seconds.
            met: addresses of living members, and this site's own.
            alive: ids of those members and of this site. Needed for an address that is a host name:
                the last attempt showed who is there.
        """
        self._wake_at = None
        ready: list[Hint] = []
        untrusted: list[Hint] = []
        for key, hint in self._hints.items():
            if key in met or (hint.site in alive and hint.has_answered and hint.cause in REACHED):
                if hint.cause is not UnreachableReason.MYSELF:
                    hint.cause = UnreachableReason.MET
                hint.detail, hint.failures = "", 0
                hint.next_at = max(hint.next_at, now + HELLO_RETRY.max_s)
            elif not hint.is_being_tried and now >= hint.next_at:
                (untrusted if hint.is_untrusted else ready).append(hint)
        ready = self._paced(ready, now)
        untrusted.sort(key=lambda hint: (hint.failures, not hint.is_self_announced))
        ready += untrusted[: max(0, ATTEMPTS_MAX - self._untrusted_attempts())]
        for hint in ready:
            hint.is_being_tried, hint.last_at = True, now
            hint.attempts += 1
        return ready

    def _paced(self, due: list[Hint], now: float) -> list[Hint]:
        """Return the addresses to try now; the peer book's other addresses follow later, least recently tried first."""
        book = [known for known in due if known.mechanisms == {"book"}]
        self._rng.shuffle(book)  # all sites have the same book
        book.sort(key=lambda known: -NEVER if known.last_at is None else known.last_at)
        taken = list(takewhile(lambda _: self._book_rate.take(now), book))
        for hint in book[len(taken) :]:
            hint.next_at = now + 1 / BOOK_PER_S
        return [known for known in due if known.mechanisms != {"book"}] + taken

    def _untrusted_attempts(self) -> int:
        return sum(1 for hint in self._hints.values() if hint.is_untrusted and hint.is_being_tried)

    def attempt_ended(
        self,
        endpoint: Endpoint,
        error: str,
        site: SiteId | None,
        now: float,
        *,
        cause: UnreachableReason = UnreachableReason.OTHER,
        is_me: bool = False,
        is_for_one_site: bool = False,
    ) -> None:
        """An attempt has ended; with an empty ``error``, ``site`` answered.

        ``is_for_one_site``: only a certain member was accepted there. Such calls to a lost member are frequent, and
        must not put off the attempt that would find its successor.
        """
        self._wake_at = None
        hint = self._hints.get((endpoint.host, endpoint.mesh_port))
        if hint is None:
            return
        if not is_for_one_site:
            hint.is_being_tried = False
        hint.failures = hint.failures + 1 if error else 0
        hint.cause = cause if error else UnreachableReason.MYSELF if is_me else UnreachableReason.ANSWERED
        hint.detail = error
        for mechanism in hint.mechanisms:
            self.outcomes[mechanism, hint.cause] += 1
        if error:
            hint.has_answered = False
        elif site is not None:
            hint.site, hint.has_answered, hint.answered_by = site, True, site
            self._limit_answered()
        wait_s = HELLO_RETRY.pause_s(hint.failures)
        next_at = now + (wait_s if error else HELLO_RETRY.max_s) * self._rng.uniform(0.7, 1.0)
        hint.next_at = min(next_at, hint.next_at) if error and is_for_one_site else next_at

    def retry_soon(self, now: float, *, is_alone: bool = False) -> None:
        """Retry failed addresses at once, because the network changed.

        ``is_alone``: no member answers any more, so also try the known members, to learn the
        reason.
        """
        self._wake_at = None
        for hint in self._hints.values():
            if hint.failures or (is_alone and hint.cause in {UnreachableReason.MET, UnreachableReason.ANSWERED}):
                hint.failures, hint.next_at = 0, now

    def wake_at(self) -> float:
        """When the next address is due."""
        if self._wake_at is None:
            is_full = self._untrusted_attempts() >= ATTEMPTS_MAX
            self._wake_at = min(
                (
                    hint.next_at
                    for hint in self._hints.values()
                    if not hint.is_being_tried and not (is_full and hint.is_untrusted)
                ),
                default=NEVER,
            )
        return self._wake_at
