"""Tells whether a broker may still be sending its backlog at a limited rate.

Most brokers send all stored messages at once. AWS IoT sends 10 a second at most, and answers pings in between. Such
messages cannot be told from new ones at a similar rate, so both count as having waited, which is the safe mistake.

Source: AWS IoT Core Developer Guide, "MQTT persistent sessions".
"""

from collections import deque
from typing import Final

PACED_PER_S_MAX: Final = 20
"""Twice the rate of AWS IoT, because new messages come among the stored ones."""
BURST_MAX: Final = 11
"""A broker may send one second's share at once, along with a new message."""
STEADY_MESSAGES: Final = 5
STEADY_S: Final = 1.5
"""With fewer messages in this time, the broker has none left. It spans the pause between two such shares."""


class BacklogPace:
    """Follows the messages with QoS 1 on one connection; brokers store no others."""

    def __init__(self, connected_at: float) -> None:
        self._connected_at = connected_at
        self._count = 0
        self._is_unlimited = False
        self._latest: deque[float] = deque(maxlen=STEADY_MESSAGES)

    def note(self, now: float) -> None:
        """Note that a message has arrived."""
        self._count += 1
        self._latest.append(now)
        if self._count > BURST_MAX + PACED_PER_S_MAX * (now - self._connected_at):
            self._is_unlimited = True

    def may_go_on(self, now: float) -> bool:
        """Whether messages keep coming, and have never come faster than from a broker with a limit."""
        is_steady = len(self._latest) == STEADY_MESSAGES and now - self._latest[0] < STEADY_S
        return is_steady and not self._is_unlimited
