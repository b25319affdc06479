"""Which member to probe next, and the probes that are open (SWIM sections 3.1 and 4.3).

Every second probe goes to the ring successor, which is the next SiteId among reachable members. The
others go through a shuffled list, as in SWIM. The ring bounds the time until a dead member is first
noticed to two periods; the shuffled list covers neighbours that fail together.
"""

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal

from agent.foundation.ids import SiteId
from agent.foundation.randomness import Rng
from agent.foundation.state_machine_interface import NEVER


@dataclass(slots=True)
class Probe:
    """An open probe of ``target``."""

    number: int
    target: SiteId
    sent_at: float
    due_at: float
    stage: Literal["direct", "indirect"] = "direct"
    relays: set[SiteId] = field(default_factory=set)
    nacks: set[SiteId] = field(default_factory=set)
    refused_at: float | None = None
    repeat_at: float = NEVER
    """When to ping again after the port was refused once."""
    call_at: float = NEVER
    """When to try a sync over TCP."""
    has_send_failed: bool = False


@dataclass(slots=True)
class Relay:
    """A ping sent for ``asker``, whose own number for it is ``asked_number``."""

    number: int
    asker: SiteId
    asked_number: int
    subject: SiteId
    nack_at: float
    drop_at: float
    is_nacked: bool = False


class ProbeOrder:
    """Chooses the target of each protocol period; all lists of members must be sorted."""

    def __init__(self, me: SiteId, rng: Rng) -> None:
        """``me`` sets this site's position on the ring."""
        self._me, self._rng = me, rng
        self._queue: list[SiteId] = []
        self._successor: SiteId | None = None
        self._beyond: SiteId | None = None
        """The ring member probed last after a series of silent successors."""
        self._is_ring_turn = False

    def next(self, reachable: Sequence[SiteId]) -> SiteId | None:
        """The next target among ``reachable``; None if that is empty."""
        if not reachable:
            return None
        self._is_ring_turn = not self._is_ring_turn
        if self._is_ring_turn:
            self._successor = next_on_ring(self._me, reachable)
            return self._successor
        if not self._queue:
            self._queue = list(reachable)
            self._rng.shuffle(self._queue)
        return self._queue.pop()

    def watched(self, metered: Sequence[SiteId], unmetered: Sequence[SiteId]) -> list[SiteId]:
        """The members on metered links that this site watches: those between it and its ring successor.

        So one site probes each of them, and another one takes over when that site dies.
        """
        if not metered:
            return []
        successor = next_on_ring(self._me, unmetered)
        start, end = bisect_right(metered, self._me), bisect_right(metered, successor)
        if successor > self._me:
            return list(metered[start:end])
        return [*metered[start:], *metered[:end]]

    def beyond(self, silent: SiteId, reachable: Sequence[SiteId]) -> SiteId | None:
        """The ring member after a silent successor, which the silent site should have probed.

        None if this site does not watch ``silent``, or if the search has gone around the whole ring.
        """
        if silent not in (self._successor, self._beyond):
            return None
        following = next_on_ring(silent, reachable)
        self._beyond = None if following in (silent, self._successor) else following
        return self._beyond

    def insert(self, site: SiteId) -> None:
        """Insert a new member at a random place of the current round (SWIM section 4.3)."""
        self._queue.insert(self._rng.randint(0, len(self._queue)), site)


def next_on_ring(site: SiteId, ring: Sequence[SiteId]) -> SiteId:
    """The site of the sorted ``ring`` that follows ``site``; ``site`` itself if the ring is empty."""
    return ring[bisect_right(ring, site) % len(ring)] if ring else site


class OpenProbes:
    """Own probes, and pings for others, that wait for an ack; both are bounded."""

    def __init__(self, most: int) -> None:
        """At most ``most`` of each kind."""
        self._most = most
        self._number = 0
        self._probes: dict[int, Probe] = {}
        self._by_target: dict[SiteId, Probe] = {}
        self._relays: dict[int, Relay] = {}
        self.wake_at = NEVER
        """When to call ``due`` and ``relays_due``: at or before the earliest deadline."""

    def number(self) -> int:
        """The next message number."""
        self._number += 1
        return self._number

    def open(self, target: SiteId, now: float, due_at: float) -> Probe | None:
        """Start a probe; None if the target is being probed or too many are open."""
        if target in self._by_target or len(self._probes) >= self._most:
            return None
        probe = Probe(self.number(), target, now, due_at)
        self._probes[probe.number] = self._by_target[target] = probe
        self.wake_by(due_at)
        return probe

    def relay(self, asker: SiteId, asked: int, subject: SiteId, nack_at: float, drop_at: float) -> Relay | None:
        """Start a ping for another member; None if too many are open."""
        if len(self._relays) >= self._most:
            return None
        relay = Relay(self.number(), asker, asked, subject, nack_at, drop_at)
        self._relays[relay.number] = relay
        self.wake_by(nack_at)
        return relay

    def wake_by(self, at: float) -> None:
        """Wake up at ``at`` at the latest."""
        self.wake_at = min(self.wake_at, at)

    def get(self, number: int) -> Probe | None:
        """The open probe with this number."""
        return self._probes.get(number)

    def probe_of(self, target: SiteId) -> Probe | None:
        """The open probe of this target."""
        return self._by_target.get(target)

    def relay_of(self, number: int) -> Relay | None:
        """The open relay with this number."""
        return self._relays.get(number)

    def close(self, probe: Probe) -> None:
        """Remove a probe."""
        del self._probes[probe.number]
        del self._by_target[probe.target]
        self._stop_if_idle()

    def clear(self) -> None:
        """Remove all own probes."""
        self._probes.clear()
        self._by_target.clear()
        self._stop_if_idle()

    def close_relay(self, relay: Relay) -> None:
        """Remove a relay."""
        del self._relays[relay.number]
        self._stop_if_idle()

    def _stop_if_idle(self) -> None:
        """Cancel the wake-up if nothing is open; an idle mesh should wake up rarely."""
        if not self._probes and not self._relays:
            self.wake_at = NEVER

    def due(self, now: float) -> list[Probe]:
        """Probes with a timeout or a repetition due."""
        return [p for p in self._probes.values() if min(p.due_at, p.repeat_at, p.call_at) <= now]

    def relays_due(self, now: float) -> list[Relay]:
        """Relays that are to send a nack or have timed out."""
        return [
            relay
            for relay in self._relays.values()
            if relay.drop_at <= now or (not relay.is_nacked and relay.nack_at <= now)
        ]

    def hold(self, until: float) -> None:
        """No probe times out before ``until``, because this process was stalled."""
        for probe in self._probes.values():
            probe.due_at = max(probe.due_at, until)

    def update_deadline(self) -> None:
        """Compute the next deadline after everything due was handled."""
        at = NEVER
        for probe in self._probes.values():
            at = min(at, probe.due_at, probe.repeat_at, probe.call_at)
        for relay in self._relays.values():
            at = min(at, relay.drop_at if relay.is_nacked else relay.nack_at)
        self.wake_at = at
