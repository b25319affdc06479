"""What a source knows about its session at the broker: which messages it has got, and which it cannot have got.

MQTT tells neither when a message was published, nor that a broker has dropped one. So this draws on what a broker does
tell: whether it has kept the session, each message's QoS, and the packet ids. Mosquitto numbers the messages of a
session before it drops them, so a jump in ids that were consecutive is a loss. After a crash, it goes on from the id
that it has last stored.

Source: OASIS MQTT 5.0, sections 2.2.1 (packet identifier), 3.2.2.1.1 (session present) and 4.4 (delivery retry).
"""

from dataclasses import dataclass, field
from typing import Final
from zlib import crc32

from agent.features.streams.logic.losses import SHOWN_S, Losses

RECEIPTS_MAX: Final = 1000
"""As many messages as may be unacknowledged."""
RECEIPT_S: Final = 120.0
"""A connection that has outlasted several keepalives has delivered the acknowledgements from before them."""
PACKET_IDS: Final = 65_535
CONSECUTIVE_MIN: Final = 3
CONSECUTIVE_AFTER_REUSE: Final = 2000
"""A broker whose ids have gone back may reuse free ones, so its jumps count only after this many consecutive ids."""
USUAL_QUEUE: Final = range(1000, 1101)
"""Mosquitto keeps 1,000 messages by default. Those in flight and a few new ones come on top."""
QOS_0_TOPICS_MAX: Final = 100
"""One is enough for the finding. The others stand in when that one changes to QoS 1."""
QOS_0_S: Final = 7 * 86_400.0
"""A device that has been silent for so long was probably removed."""


@dataclass(slots=True)
class BrokerSession:
    """It is stored as JSON. All times are Unix times."""

    login: dict[str, str] = field(default_factory=dict)
    """The fields of ``SourceSpec`` with which it was last connected. They also end it once the source is gone."""
    own_id: str = ""
    """The client id, if the source names none."""
    topics: list[str] = field(default_factory=list)
    """All that the broker may have a subscription to."""
    is_persistent: bool = False
    """The broker has accepted a persistent session."""
    complete_until: float = 0.0
    """All messages that the broker has yet to send were published later. 0: it has never subscribed."""
    epoch: int = 0
    """Grows with each break in which messages may have been lost."""
    packet_id: int = 0
    numbered_since: float = 0.0
    """The message with that id was not published before this time."""
    consecutive: int = 0
    is_resuming: bool = False
    """No new message with an id has come since the session was resumed."""
    receipts: dict[str, float] = field(default_factory=dict)
    """When recent messages arrived, by packet id and checksum. The broker repeats those that lack acknowledgement."""
    qos_0_topics: dict[str, float] = field(default_factory=dict)
    """When a message last came with QoS 0, by the checksum of its topic."""
    absence: list[float] = field(default_factory=list)
    """The start and end of the last one, if it is not known as a loss. A device may yet turn out to use QoS 0."""
    backlog: int | None = None
    """The number of messages since the connection was resumed; None once the broker has sent all that waited."""

    def connected(self, now: float, losses: Losses, *, is_resumed: bool, is_same: bool = True) -> None:
        """Note a new connection. ``is_same``: it has the client id of the one before."""
        is_continued = is_resumed and is_same
        self.qos_0_topics = {topic: at for topic, at in self.qos_0_topics.items() if self.complete_until - at < QOS_0_S}
        self.absence = [self.complete_until, now] if self.complete_until else []
        if self.absence and (self.qos_0_topics or not is_continued):
            self.absence = []
            losses.note("qos" if is_continued else "session", self.complete_until, now, now)
            self.epoch += 1
        self.backlog = 0 if is_resumed else None
        self.is_resuming = is_continued
        if not is_continued:
            self.topics = []
            self.receipts = {}
            self.packet_id = self.consecutive = 0

    def caught_up(self, now: float, losses: Losses) -> None:
        """Note that the source is subscribed, and that no older message waits at the broker."""
        if self.backlog in USUAL_QUEUE:
            losses.note("queue", self.complete_until, now, now)
        self.backlog = None
        self.complete_until = now

    def is_repetition(self, packet_id: int, topic: str, payload: bytes, now: float, *, is_marked: bool) -> bool:
        """Whether a message with QoS 1 has arrived before. ``is_marked``: it has the flag DUP."""
        receipt = f"{packet_id} {crc32(payload, crc32(topic.encode())):x}"
        is_known = self.receipts.pop(receipt, None) is not None
        self.receipts[receipt] = now
        while len(self.receipts) > RECEIPTS_MAX or (
            self.backlog is None and now - next(iter(self.receipts.values())) > RECEIPT_S
        ):
            del self.receipts[next(iter(self.receipts))]
        return is_known and is_marked

    def take(self, packet_id: int, topic: str, now: float, losses: Losses, *, is_retained: bool) -> float:
        """Note a new message, whose id is 0 with QoS 0. Return the earliest that it was published if it has waited."""
        if packet_id:
            self._follow_ids(packet_id, now, losses)
        if is_retained:
            return 0.0
        key = f"{crc32(topic.encode()):x}"
        self.qos_0_topics.pop(key, None)
        if not packet_id:
            if self.absence and now - self.absence[1] < SHOWN_S:
                losses.note("qos", self.absence[0], self.absence[1], now)
            self.absence = []
            self.qos_0_topics[key] = now
            if len(self.qos_0_topics) > QOS_0_TOPICS_MAX:
                del self.qos_0_topics[next(iter(self.qos_0_topics))]
        if self.backlog is None:
            self.complete_until = now
            return 0.0
        self.backlog += bool(packet_id)
        return self.complete_until or 1.0  # a session that this source does not know may be of any age

    def _follow_ids(self, packet_id: int, now: float, losses: Losses) -> None:
        skipped = (packet_id - self.packet_id - 1) % PACKET_IDS
        is_back = packet_id <= self.packet_id and skipped > PACKET_IDS // 2
        if not (skipped and self.packet_id):
            self.consecutive += 1
        elif is_back:
            # Other brokers begin with 1 on each connection, or take the lowest free id.
            if self.is_resuming and self.consecutive >= CONSECUTIVE_MIN and packet_id > 1:
                losses.note("rollback", self.numbered_since, now, now)
                self.epoch += 1
            self.consecutive = CONSECUTIVE_MIN - CONSECUTIVE_AFTER_REUSE
        elif self.consecutive >= CONSECUTIVE_MIN:
            losses.note("dropped", self.numbered_since, now, now, inputs=skipped)
            self.epoch += 1
        else:
            self.consecutive = min(self.consecutive, 0)
        self.packet_id = packet_id
        self.is_resuming = False
        self.numbered_since = now if self.backlog is None else self.complete_until
