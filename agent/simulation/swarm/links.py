"""Virtual time, and access links whose bandwidth all of a site's connections share.

A site's uplink is divided equally among the connections that have something to send, as TCP would divide it. A message
then travels for half a round trip, and passes the receiver's downlink after those that came before it. Packet loss and
TCP's slow start are left out.
"""

import heapq
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import count

Action = Callable[[], object]


class Timeline:
    """Runs actions in the order of their times."""

    def __init__(self) -> None:
        self.now = 0.0
        self._due: list[tuple[float, int, Action]] = []
        self._order = count()

    def at(self, when: float, action: Action) -> None:
        """Run an action then, or now if that has passed."""
        heapq.heappush(self._due, (max(when, self.now), next(self._order), action))

    def after(self, seconds: float, action: Action) -> None:
        """Run an action after so long."""
        self.at(self.now + seconds, action)

    def run(self, until: float) -> None:
        """Run until nothing is left to do, or until that time."""
        while self._due and self._due[0][0] <= until:
            self.now, _, action = heapq.heappop(self._due)
            action()


@dataclass(slots=True, eq=False)
class Connection:
    """Carries messages to one site, in order."""

    receiver: "Link"
    one_way_s: float
    queue: deque[tuple[int, Action]] = field(default_factory=deque)
    """The size of each message, and what happens when it has arrived. The first is being sent."""
    is_closed: bool = False


class Link:
    """The access link of one site; rates are bytes a second."""

    def __init__(self, time: Timeline, up: float, down: float) -> None:
        self._time, self._up, self._down = time, up, down
        self._sending: list[tuple[float, int, Connection]] = []
        """The busy connections, by the value of ``_served`` at which their first message is out."""
        self._served, self._served_at = 0.0, 0.0
        """Bytes that a connection would have sent by that time if it had always been busy."""
        self._order = count()
        self._timer = 0
        self._down_free_at = 0.0
        self._largest = 0
        self.is_cut = False

    def send(self, connection: Connection, size: int, arrived: Action) -> None:
        """Send a message from this site."""
        connection.queue.append((size, arrived))
        if len(connection.queue) == 1:
            self._advance()
            heapq.heappush(self._sending, (self._served + size, next(self._order), connection))
            self._set_timer()

    def _advance(self) -> None:
        if self._sending:
            self._served += (self._time.now - self._served_at) * self._up / len(self._sending)
        self._served_at = self._time.now

    def _set_timer(self) -> None:
        self._timer = timer = next(self._order)
        if self._sending:
            left_s = (self._sending[0][0] - self._served) * len(self._sending) / self._up
            self._time.after(left_s, partial(self._sent, timer))

    def _sent(self, timer: int) -> None:
        if timer != self._timer:
            return
        self._advance()
        connection = heapq.heappop(self._sending)[2]
        size, arrived = connection.queue.popleft()
        if self.is_cut or connection.receiver.is_cut or connection.is_closed:
            connection.queue.clear()
        else:
            self._time.after(connection.one_way_s, lambda: connection.receiver.receive(size, arrived))
        if connection.queue:
            heapq.heappush(self._sending, (self._served + connection.queue[0][0], next(self._order), connection))
        self._set_timer()

    def receive(self, size: int, arrived: Action) -> None:
        """Take a message whose last byte would be here now if the downlink had no limit."""
        self._largest = max(self._largest, size)
        began_at = self._time.now - self._largest / self._down  # its first bytes have come in before
        self._down_free_at = max(began_at, self._down_free_at) + size / self._down
        if self._down_free_at <= self._time.now:
            arrived()
        else:
            self._time.at(self._down_free_at, arrived)
