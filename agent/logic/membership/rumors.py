"""Rumors: the queue of those to send, each a bounded number of times (SWIM section 4.1), and those already heard.

Rumors are grouped in tiers by how often they were sent. The least sent go first, the oldest first
within a tier, so new ones overtake those that have nearly spread and none starves. The cost of each
operation does not depend on the length of the queue.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from agent.foundation.ids import SiteId
from agent.wire.limits import PACKET_BYTES_MAX
from agent.wire.membership_records import Signed

ENVELOPE_BYTES = 37
"""Version, sender, boot epoch, counter and the authentication tag."""
MESSAGE_BYTES = 92
"""The largest message without its rumors: an Ack with tag, number, subject, coordinate and vitals."""
BUDGET_BYTES = PACKET_BYTES_MAX - ENVELOPE_BYTES - MESSAGE_BYTES
PER_PACKET_MAX = 16
"""The wire's bound on rumors in one message."""

STATEMENT_BYTES_MIN = 140
"""The shortest possible statement; with less room left, the packet is full."""
MISFITS_MAX = 8
"""Statements that may not fit before the packet counts as full; bounds the search."""

ACCUSATION_SENT_MAX = 10
"""Accusations are sent no more often than in a cluster of twenty. Among a thousand members a share
of e^-9 then misses one, and those probe for themselves. Saves a third of the packets while many
members fail."""

Key = tuple[SiteId, SiteId]
"""(subject, speaker): a speaker's newest statement about a subject replaces its former one."""


def wire_bytes(signed: Signed) -> int:
    """Size of one statement inside a message: body, signature, array and length bytes."""
    return len(signed.body) + len(signed.signature) + 6


@dataclass(slots=True)
class _Rumor:
    signed: Signed
    size: int
    sent: int = 0


class _Tier:
    """Rumors that were sent equally often, oldest first; records and accusations apart."""

    __slots__ = ("accusations", "records")

    def __init__(self) -> None:
        self.records: dict[Key, _Rumor] = {}
        self.accusations: dict[Key, _Rumor] = {}

    def of(self, key: Key) -> dict[Key, _Rumor]:
        return self.records if key[0] == key[1] else self.accusations


class Rumors:
    """The queue of statements to gossip."""

    def __init__(self, accusations_max: int, records_max: int = 64) -> None:
        """Limits for the queue; when it is full, the rumor sent most often is dropped."""
        self._accusations_max, self._records_max = accusations_max, records_max
        self._records = 0
        self.waiting = 0
        """Number of rumors in the queue."""
        self._by_key: dict[Key, _Rumor] = {}
        self._tiers: list[_Tier] = [_Tier()]

    def put(self, key: Key, signed: Signed) -> bool:
        """Gossip ``signed``, and replace any former statement under ``key``.

        Returns:
            False if the queue was full, so that another rumor was dropped early.
        """
        self.drop(key)
        if key[0] == key[1]:
            is_room = self._records < self._records_max
        else:
            is_room = self.waiting - self._records < self._accusations_max
        if not is_room:
            self._drop_one(key)
        rumor = _Rumor(signed, wire_bytes(signed))
        self._by_key[key] = self._tiers[0].of(key)[key] = rumor
        self._change_count(key, 1)
        return is_room

    def drop(self, key: Key) -> None:
        """Stop gossiping the statement under ``key``."""
        if (rumor := self._by_key.pop(key, None)) is not None:
            del self._tiers[rumor.sent].of(key)[key]
            self._change_count(key, -1)

    def drop_about(self, subject: SiteId, speakers: Iterable[SiteId]) -> None:
        """Stop gossiping the statements of ``speakers`` about ``subject``."""
        for speaker in speakers:
            self.drop((subject, speaker))

    def take(self, first: list[Signed], transmissions: int) -> tuple[Signed, ...]:
        """Fill one packet: ``first`` (always), then the least sent rumors that fit.

        Args:
            first: statements this receiver needs in any case.
            transmissions: a rumor sent this often is dropped from the queue.
        """
        if not self.waiting:
            return tuple(first)
        chosen = list(first)
        room = BUDGET_BYTES - sum([wire_bytes(signed) for signed in first])
        sent = self._choose(chosen, room)
        for key, rumor in sent:
            self._mark_sent(key, rumor, transmissions)
        return tuple(chosen)

    def _choose(self, chosen: list[Signed], room: int) -> list[tuple[Key, _Rumor]]:
        """Append rumors that fit into ``room`` bytes to ``chosen``, and return them."""
        bodies = {signed.body for signed in chosen} if chosen else ()
        sent: list[tuple[Key, _Rumor]] = []
        misfits, left = 0, PER_PACKET_MAX - len(chosen)
        for tier in self._tiers:
            for rumors in (tier.accusations, tier.records):
                for key, rumor in rumors.items():
                    if left <= 0 or room < STATEMENT_BYTES_MIN or misfits >= MISFITS_MAX:
                        return sent
                    size = rumor.size
                    if size > room or (bodies and rumor.signed.body in bodies):
                        misfits += 1
                        continue
                    room -= size
                    left -= 1
                    chosen.append(rumor.signed)
                    sent.append((key, rumor))
        return sent

    def _mark_sent(self, key: Key, rumor: _Rumor, transmissions: int) -> None:
        del self._tiers[rumor.sent].of(key)[key]
        rumor.sent += 1
        is_record = key[0] == key[1]
        if rumor.sent >= (transmissions if is_record else min(transmissions, ACCUSATION_SENT_MAX)):
            del self._by_key[key]
            self._change_count(key, -1)
            return
        while len(self._tiers) <= rumor.sent:
            self._tiers.append(_Tier())
        self._tiers[rumor.sent].of(key)[key] = rumor

    def _change_count(self, key: Key, by: int) -> None:
        self.waiting += by
        if key[0] == key[1]:
            self._records += by

    def _drop_one(self, key: Key) -> None:
        """Drop a rumor of the same kind: the most often sent, or the newest if none was sent."""
        for tier in reversed(self._tiers):
            rumors = tier.of(key)
            if rumors:
                self.drop(next(iter(rumors)) if tier is not self._tiers[0] else next(reversed(rumors)))
                return


class DuplicateFilter:
    """Remembers handled statements, so that a duplicate costs one look-up, no decoding and no signature check.

    It only holds statements that cannot become news again as rumors: accepted ones, and those older than what
    is known. It has two generations, and so holds the last ``most`` to ``2 * most`` entries.
    """

    def __init__(self, most: int) -> None:
        """``most`` entries per generation."""
        self._most = most
        self._young: set[bytes] = set()
        self._old: set[bytes] = set()

    def __contains__(self, body: bytes) -> bool:
        """Whether the statement was handled recently."""
        return body in self._young or body in self._old

    def add(self, body: bytes) -> None:
        """Add a statement."""
        if len(self._young) >= self._most:
            self._old, self._young = self._young, set()
        self._young.add(body)
